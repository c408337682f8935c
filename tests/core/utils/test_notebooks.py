"""Only a kernel that runs the code makes a notebook. The cases run in other processes, so no import stays behind."""

import json
import subprocess
import sys

import pytest
from jupyter_client.manager import start_new_kernel

PROBE = """
import json, logging, sys
import ipykernel.kernelapp
from gradientmail_core.session.runtime.signals import sigterm, spot_notices
from gradientmail_core.session.trainings.command_line import read_command
from gradientmail_core.sinks.console_messages import is_logging_configured

spot_notices.find_source = lambda environment: "a source"
watcher = spot_notices.Watcher()
watcher.watch = lambda source: None
watcher.start()
logging.basicConfig()
seen = {
    "handles_sigterm": sigterm.TERMINATION.handle_signal(watcher),
    "watches_notices": watcher._thread is not None,
    "uses_root_handler": is_logging_configured(),
}
"""
AS_SCRIPT = {"handles_sigterm": True, "watches_notices": True, "uses_root_handler": True}


@pytest.mark.parametrize("interpreter", [[], ["-m", "IPython", "--no-term-title"]], ids=["python", "ipython"])
def test_script_that_imports_the_kernels_package_is_no_notebook(interpreter, tmp_path, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    script = tmp_path / "train.py"
    script.write_text(PROBE + "print(json.dumps([seen, read_command()]))")
    output = subprocess.check_output([sys.executable, *interpreter, script], text=True)
    assert json.loads(output) == [AS_SCRIPT, [str(script)]]


@pytest.fixture(scope="module")
def run_cell(tmp_path_factory):
    """Run code in a real kernel, and return the JSON that it has printed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("IPYTHONDIR", str(tmp_path_factory.mktemp("ipython")))
        manager, client = start_new_kernel(startup_timeout=240, kernel_name="python3")

    def run(code):
        messages = []
        reply = client.execute_interactive(code, output_hook=messages.append, timeout=240)
        assert reply["content"]["status"] == "ok", reply["content"]
        printed = [message["content"]["text"] for message in messages if message["content"].get("name") == "stdout"]
        return json.loads("".join(printed) or "null")

    run(PROBE)
    yield run
    client.stop_channels()
    manager.shutdown_kernel(now=True)


def test_notebook_keeps_its_signals_and_shows_the_lines(run_cell):
    assert run_cell("print(json.dumps(seen))") == dict.fromkeys(AS_SCRIPT, False)


@pytest.mark.parametrize(
    ("words", "command"),
    [
        ("started", "notebook"),
        ("['colab_kernel_launcher.py', *started[1:], '--lr', '1']", "notebook --lr 1"),  # a cell has added to them
        ("['train.py', '-f', '3']", "train.py -f 3"),  # under %run
    ],
)
def test_words_of_a_notebooks_kernel_are_no_command(words, command, run_cell):
    cell = f"started = sys.argv; sys.argv = {words}; print(json.dumps(read_command())); sys.argv = started"
    assert run_cell(cell) == command.split()
