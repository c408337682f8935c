"""What the user's login scripts set reaches everything on a host, whatever else those scripts do."""

import os
import shutil
import sys

import pytest

from gradientmail_core.hosts.agent import login_shell
from gradientmail_core.hosts.agent.login_variables import (
    merge_paths,
    read_container_variables,
    read_login_variables,
    remove_redirections,
)
from tests.core.hosts.lab import write_program
from tests.core.hosts.user import PYTHON, TRAIN

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="hosts run Linux or macOS")

ONLY_INTERACTIVE = '[ -z "$PS1" ] && return\n'
EXPORT = "export POD='a b\nc'\n"


def log_in(home, shell, files, **variables):
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    for name, text in files.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(text)
    inherited = {"HOME": str(home), "PATH": os.defpath, "SHELL": shutil.which(shell), **variables}
    return read_login_variables(inherited, None, home, lambda: None)


@pytest.mark.parametrize("profile", [". ~/.bashrc\n", "true\n"], ids=["read by the profile", "not read by it"])
@pytest.mark.parametrize(
    "script",
    [
        EXPORT,
        f"echo Welcome; echo Oops >&2; missing-command\n{EXPORT}",
        f"read -p 'Update? ' answer; cat\n{EXPORT}",
        f'if [ -z "$TMUX" ]; then false; exit; fi\n{EXPORT}',
        f"{EXPORT}exit",
        f"{EXPORT}exec false",
        "exec env POD='a b\nc' sh",
        f"export PYTHONHOME=/missing PATH=/missing\n{EXPORT}",
    ],
    ids=["plain", "prints", "asks", "tmux", "exits", "exec", "other shell", "breaks Python"],
)
def test_end_of_bashrc_is_read_once(tmp_path, profile, script):
    login = log_in(tmp_path, "bash", {".profile": profile, ".bashrc": f"{ONLY_INTERACTIVE}echo >> ~/count\n{script}"})

    assert (login.variables["POD"], login.warning) == ("a b\nc", "")
    assert not {"TMUX", "TERM", "PS1", "PYTHONHOME"} & {*login.variables}
    assert login.variables["PATH"].endswith(os.defpath) and (tmp_path / "count").read_text() == "\n"


@pytest.mark.parametrize(
    ("shell", "files"),
    [
        ("sh", {".profile": "export A=1 B=2"}),
        ("bash", {".bash_profile": "export A=1; . ~/.bashrc", ".profile": "export A=0", ".bashrc": "export B=2"}),
        ("zsh", {".zprofile": "export A=1", ".zshrc": "export B=2"}),
        ("zsh", {".zprofile": "export A=1 B=2", ".zshrc": "exec false"}),
        ("fish", {".config/fish/config.fish": "status is-login; and set -x A 1\nstatus -i; and set -x B 2"}),
        ("tcsh", {".login": "setenv A 1\n", ".cshrc": "if (! $?prompt) exit\nsetenv B 2\n"}),
    ],
)
def test_each_shell_reads_its_own_files(tmp_path, shell, files):
    variables = log_in(tmp_path, shell, files).variables
    assert (variables["A"], variables["B"]) == ("1", "2")


@pytest.mark.skipif(shutil.which("zsh") is None, reason="zsh is not installed")
def test_shell_that_replaces_bash_reads_its_files(tmp_path):
    files = {".bashrc": f"export A=1; exec {shutil.which('zsh')} -l", ".zshrc": "export B=2"}
    variables = log_in(tmp_path, "bash", files).variables
    assert (variables["A"], variables["B"]) == ("1", "2")


@pytest.mark.parametrize(
    "script",
    [f"sleep 600\n{EXPORT}", f"{EXPORT}while :; do sleep 1; done", f"{EXPORT}exec sleep 600"],
    ids=["command", "loop", "exec"],
)
def test_script_that_hangs_is_ended_and_named(tmp_path, monkeypatch, script):
    def wait(process, seconds, show_life):
        if seconds == login_shell.SCRIPT_SECONDS:  # it has hung as soon as it gets there
            while not (tmp_path / "begun").exists():
                real_wait(process, 0, show_life)
            seconds = 1
        return real_wait(process, seconds, show_life)

    real_wait = login_shell._wait
    monkeypatch.setattr(login_shell, "SIGNAL_SECONDS", 1 if "while" in script else 60)
    monkeypatch.setattr(login_shell, "_wait", wait)
    login = log_in(tmp_path, "bash", {".bashrc": f": > ~/begun\n{script}"})
    assert login.variables["POD"] == "a b\nc" and "login scripts hang" in login.warning


def test_shell_that_fails_is_named(tmp_path):
    login = log_in(tmp_path, "false", {}, A="1")
    assert login.variables["A"] == "1" and "login scripts fail" in login.warning


def test_active_environment_redirects_nothing():
    kept = {"HF_HOME": "/conda-models", "GRADIENTMAIL_THREADS": "2", "CONDA_EXE": "/conda/bin/conda", "EMPTY": ""}
    paths = {"PATH": "/conda/bin:/usr/bin", "LD_LIBRARY_PATH": "/conda/lib:/cuda/lib", "CC": "/conda/bin/cc"}
    removed = dict.fromkeys(("PYTHONPATH", "PYTHONHOME", "GRADIENTMAIL_SECRET", "UV_PYTHON", "RANK"), "1")
    variables = kept | paths | removed | {"CONDA_PREFIX": "/conda"}

    assert remove_redirections(variables, None) == kept | {
        "PATH": "/usr/bin:/conda/bin",
        "LD_LIBRARY_PATH": "/cuda/lib",
    }
    for python in ("/conda", "/conda/bin/python"):
        assert remove_redirections(variables, python) == kept | paths


def test_libraries_of_the_hosts_own_packages_stay_with_its_own_python():
    folders = "/usr/local/lib/python3.12/dist-packages/torch/lib:/cuda/lib:/own/site-packages/nvidia/cudnn/lib"
    variables = {"LD_LIBRARY_PATH": folders}
    assert remove_redirections(variables, None) == {"LD_LIBRARY_PATH": "/cuda/lib"}
    assert remove_redirections(variables, "/usr/bin/python3") == variables


def test_path_keeps_its_folders_and_the_order_of_the_login():
    assert merge_paths("/tools:/usr/bin", "/cuda:/sbin:/usr/bin:/snap") == "/cuda:/tools:/usr/bin:/snap"
    assert merge_paths("/usr/bin", "") == "/usr/bin"


@pytest.mark.parametrize(
    ("parents", "mark", "is_read"),
    [
        (["bash", "sshd-session", "sshd"], ".dockerenv", True),
        (["sshd", "sshd"], "other", False),
        (["sshd", "python", "sshd"], ".dockerenv", False),
        (["sh", "python"], ".dockerenv", False),
    ],
)
def test_container_variables_need_its_own_server(tmp_path, parents, mark, is_read):
    (tmp_path / mark).touch()
    for number, name in enumerate(["init", *reversed(parents)], 1):
        (tmp_path / f"proc/{number}").mkdir(parents=True)
        (tmp_path / f"proc/{number}/stat").write_text(f"{number} ({name}) S {number - 1} 0")
    (tmp_path / "proc/1/environ").write_text("POD=a=b\0a title\0")

    assert read_container_variables(tmp_path, len(parents) + 1) == ({"POD": "a=b"} if is_read else {})


@pytest.mark.long
def test_variables_reach_preparation_script_and_when_done(lab, user):
    host = lab.add("gpu")
    host.configure(SHELL=shutil.which("bash"))
    exports = "export POD=own NAMED=own PYTHONHOME=/missing GRADIENTMAIL_SECRET=other PATH=~/provider:$PATH\n"
    (host.home / ".bashrc").write_text(ONLY_INTERACTIVE + exports)
    (host.home / "provider").mkdir()
    write_program(host.home / "provider" / "stop-pod", 'echo "$@" > ~/stopped')
    write_program(host.tools / "caffeinate", 'echo "$@" > ~/awake; cat /proc/$3/cmdline >> ~/awake')
    write_program(host.home / "python", f'echo "$POD $NAMED" >> ~/seen; exec {PYTHON[1]}/bin/python "$@"')
    flags = ["--python", host.home / "python", "--env", "NAMED=given", "--when-done", "stop-pod $POD $NAMED"]

    user.run("--on", "gpu", "--no-local", *flags, *TRAIN).finish()

    assert {*(host.home / "seen").read_text().splitlines()} == {"own given"}
    assert (host.home / "stopped").read_text() == "own given\n"
    assert (host.home / "awake").read_text().startswith("-i -w ") and "python3" in (host.home / "awake").read_text()
    assert not lab.find_leftovers()
