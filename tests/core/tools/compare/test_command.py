"""``gradientmail compare`` harms nothing, ends early with a reason, and finds a real fault."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from gradientmail_core.errors import GradientMailError
from gradientmail_core.tools.cli.main import run_command
from gradientmail_core.tools.compare import project_copy
from gradientmail_core.tools.compare.fleet import run_stock
from gradientmail_core.tools.compare.machine import Machine
from tests.core.launcher.commands import PIPES, finish, make_environment
from tests.generated.examples import fork_command

COPIED_BYTES = 1 << 20
LARGE = "x" * (COPIED_BYTES + 1)
LOOP = """
import torch, gradientmail_core
torch.manual_seed(0)
model, data = torch.nn.Linear(4, 1), list(torch.randn(40, 2, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with gradientmail_core.Session(model, mailbox="../real-run").attach(optimizer) as session:
    for batch in session.split(data, epochs=1):
        model(batch).square().mean().backward()
        optimizer.step(), optimizer.zero_grad()
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    """The user's folder. Nothing in it or beside it may change."""
    (folder := tmp_path / "home" / "project").mkdir(parents=True)
    monkeypatch.chdir(folder)
    monkeypatch.setattr(project_copy, "COPIED_BYTES", COPIED_BYTES)
    files = {folder / "small": "x", folder / "large": LARGE, folder / "weights": LARGE, folder.parent / "data": "x"}
    for path, text in files.items():
        path.write_text(text)
    yield folder
    assert {path: path.read_text() for path in folder.parent.rglob("*") if path != folder} == files


def start(program, *options, **variables):
    words = ["-m", "gradientmail_core.tools.cli.main", "compare", *options, "--", "python", "-c", program]
    return subprocess.Popen([sys.executable, *words], env=make_environment(**variables), text=True, **PIPES)


@pytest.mark.parametrize(
    ("program", "message"),
    [
        ("1 / 0", "(?s)exits with 1.*ZeroDivisionError"),
        ("open('../data').read(); open('large', 'a').write('y'); os.remove('small')", "no whole training"),
        ("open(sys.argv[1], 'w'); open('../data', 'w'); os.system('echo y > small')", "no whole training"),
        ("open('{project}/small', 'w')", "stopped before it changed .*small"),
        ("os.replace('small', '{project}/large')", "stopped before it changed .*large"),
        ("shutil.rmtree('{project}')", "stopped before it changed .*project"),
    ],
)
def test_command_without_a_training_gets_a_reason(project, program, message):
    program = "import os, shutil, sys; " + program.format(project=project)
    with pytest.raises(GradientMailError, match=message):
        run_command(["compare", "--", sys.executable, "-c", program, f"{project}/small"])


def test_command_that_never_begins_is_ended():
    with pytest.raises(GradientMailError, match="hasn't begun to train"):
        run_command(["compare", "--timeout", "0.2s", "--", "sleep", "999"])


def test_long_training_is_ended_after_its_first_steps(project, tmp_path):
    with pytest.raises(GradientMailError, match="40,000,000 steps would take"):
        run_stock(fork_command(LOOP.replace("epochs=1", "epochs=10**6"), project), tmp_path / "stock", 200)


def test_libraries_write_only_to_the_copy_and_upload_nothing(project, tmp_path):
    program = f"""{LOOP}
import huggingface_hub, safetensors.torch, transformers
huggingface_hub.constants.HF_HUB_OFFLINE = True
for name in ("large", "weights"):  # as in a guarded copy
    os.remove(name), os.symlink("{project}/" + name, name)
torch.save(model.state_dict(), "large")
safetensors.torch.save_file(model.state_dict(), "weights")
trainer = transformers.Trainer(model, transformers.TrainingArguments("{project}/out", push_to_hub=True))
trainer.save_model()
huggingface_hub.HfApi().upload_folder(repo_id="a/b", folder_path=".")  # the tests are offline, so it would raise
"""
    record = run_stock(fork_command(program, project), tmp_path / "stock", 200)
    files = {Path(path).name: file.tensors for path, file in record.files.items()}
    assert files["large"] == files["model.safetensors"] == {*record.find("end")[0].weights}


@pytest.mark.parametrize(
    "model",
    [
        "peft.get_peft_model(torch.nn.Sequential(model), peft.LoraConfig(target_modules=['0']))",
        "torch.nn.DataParallel(model)",
        "model.eval()",
    ],
)
def test_each_batch_of_a_loop_is_seen_once(project, tmp_path, model):
    program = LOOP.replace("optimizer =", f"import peft; model = {model}\noptimizer =") + "    model.eval()(batch)"
    record = run_stock(fork_command(program, project), tmp_path / "stock", 200)
    assert [(one.step, len(one.samples)) for one in record.find("batch")] == [(step, 2) for step in range(1, 41)]


def test_evaluations_are_seen_after_a_library_has_rewritten_the_trainer(project, tmp_path):
    program = """import inspect, transformers, tests.generated.script as generated
transformers.Trainer.evaluation_loop = inspect.unwrap(transformers.Trainer.evaluation_loop)
generated.Script("hf", epochs=1, evaluate=5).run()"""
    assert run_stock(fork_command(program, project), tmp_path / "stock", 200).find("evaluation")[0].step == 5


def test_sockets_fit_into_a_long_temporary_folder(project, tmp_path):
    program = f"{LOOP}import os, socket; socket.socket(socket.AF_UNIX).bind(os.environ['TMPDIR'] + '/listener')"
    run_stock(fork_command(program, project), folder := tmp_path / ("x" * 100), 200)
    assert (folder / "stock" / "tmp" / "listener").is_socket()


def test_ctrl_c_leaves_no_process_and_no_folder(tmp_path):
    (temporary := tmp_path / "tmp").mkdir()
    os.mkfifo(pipe := tmp_path / "pipe")
    child = f"import time; file = open('{pipe}'); time.sleep(999)"
    program = f"import subprocess; subprocess.run(['python', '-c', {child!r}], start_new_session=True)"
    process = start(program, TMPDIR=str(temporary))
    with pipe.open("wb", buffering=0) as file, pytest.raises(BrokenPipeError):
        process.send_signal(signal.SIGINT)
        finish(process, code=130)
        file.write(LARGE.encode() * 2)  # waits as long as the child lives
    assert not list(temporary.iterdir())


@pytest.mark.soak
@pytest.mark.parametrize(
    ("batch", "code", "verdict"),
    [("batch", 0, "agrees"), ("next(own)", 1, "differs"), ("batch * os.urandom(1)[0] / 255", 3, "can't judge")],
)
def test_verdict_is_in_the_exit_code_the_table_and_the_file(tmp_path, batch, code, verdict):
    program = LOOP.replace("(batch)", f"({batch})").replace("with ", "import os; own = iter(data)\nwith ")
    (output,) = finish(start(program, "--take-turns", f"--json={tmp_path}/rows.json"), code=code)
    result = json.loads((tmp_path / "rows.json").read_text())
    assert result["verdict"] == verdict == next(row["verdict"] for row in result["rows"] if row["name"] == "gradients")
    assert any(line.startswith("gradients ") and verdict in line for line in output.splitlines())
    assert output.endswith("no merge was tested.\n") == (code != 1)


def test_stock_run_has_no_patch_of_the_launcher(project, tmp_path):
    program = f"{LOOP}import random; print(type(random.sample), random.Random(0).random() != random.random())"
    assert "<class 'method'> True" in run_stock(fork_command(program, project), tmp_path / "stock", 200).output


@pytest.mark.parametrize("where", ['mailbox="../real-run"', 'on="nowhere.invalid"', "split_work=True"])
def test_stock_run_of_a_loop_joins_no_run_and_may_end_with_a_break(project, tmp_path, where):
    program = (
        LOOP.partition("with ")[0]
        + f"""
loader = torch.utils.data.DataLoader(data, None, num_workers=1)
loader = gradientmail_core.Session(model, {where}).attach(optimizer).split(loader, steps=50)
for batch in loader:
    model(batch).square().mean().backward()
    optimizer.step(), optimizer.zero_grad()
    if loader.position == 50:
        break
"""
    )
    record = run_stock(fork_command(program, project), tmp_path / "stock", 200)
    assert [(end.step, end.may_continue) for end in record.find("end")] == [(50, False)]
    assert "This script trains alone" in record.output
    assert not (tmp_path / "stock" / "runs").exists()


def test_loop_without_our_lines_gets_them(project, tmp_path):
    program = LOOP.partition("with ")[0] + "model(data[0]).sum().backward(); optimizer.step()"
    with pytest.raises(GradientMailError, match=r"\+from gradientmail_core import Session"):
        run_stock(fork_command(program, project), tmp_path / "stock", 200)


def test_warnings_of_the_run_are_recorded(project, tmp_path):
    program = LOOP + "\nfrom gradientmail_core.events import logger\nlogger.warning('GradientMail: Mind the gap.')"
    command = fork_command(program, project)
    machine = Machine(
        command, tmp_path / "run/a", command.make_disk(tmp_path / "run/disk", ()), is_shared=True, pause=0
    )
    while machine.poll() is None:
        time.sleep(0.05)
    [warning] = machine.end().find("warning")
    assert "Mind the gap" in warning.text


def test_neighbor_is_copied_on_demand_without_a_guard(project, tmp_path):
    record = run_stock(fork_command("open('../data', 'r+').write('y')" + LOOP, project), tmp_path / "stock", 200)
    assert record.needed_copies == {project.parent / "data"}


@pytest.mark.soak
@pytest.mark.parametrize("trainer", ["hf", "lightning", "mlx"])
def test_trainer_is_observed_when_the_command_imports_it(trainer):
    finish(start(f"from tests.generated.script import Script; Script({trainer!r}, epochs=6, evaluate=10).run()"))


def test_machine_that_is_held_for_minutes_does_not_count_as_hung(project, tmp_path):
    check = """
from gradientmail_core.job import lateness
own = lateness.Holder("a", "0", lateness.NO_STEPS, 1, 0.1)
print("patience", lateness.choose_patience(own, [], 10, 0, lateness.Timeouts()) > 120)
"""
    assert "patience True" in run_stock(fork_command(LOOP + check, project), tmp_path / "stock", 300).output


@pytest.mark.parametrize("is_fused", [False, True])
def test_step_that_overflows_is_no_update(project, tmp_path, is_fused):
    program = LOOP.replace("0.01)", f"0.01, fused={is_fused}); scaler = torch.GradScaler('cpu', 2.0**17)")
    program = program.replace("model(batch).square().mean()", "scaler.scale(model(batch).half().float().sum())")
    program = program.replace("optimizer.step()", "scaler.step(optimizer), scaler.update()")
    record = run_stock(fork_command(program, project), tmp_path / "stock", 200)
    assert [one.step for one in record.find("overflow")] == [1, 2]
    assert [one.step for one in record.find("update")] == list(range(3, 41))
