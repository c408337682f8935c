"""The files in examples/launch start nodes, on whatever of it can run here."""

import asyncio
import csv
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from gradientmail_core.hosts.options.settings import parse_hosts
from gradientmail_core.mailbox import DirectoryMailbox
from gradientmail_core.tools.cli.main import _pack_command, build_app
from gradientmail_core.utils.units import parse_seconds
from tests.examples.slurm import can_start, run, slurm
from tests.simulator.stored_run import read_commit_log
from tests.test_packaging import find_python

LAUNCH = Path(__file__).parents[2] / "examples" / "launch"

SMALL_TRAINING = """
import os, time
import gradientmail_core as gm
from tests.simulator.node import ToyModel

settings = gm.DiLoCo(sync_every=20)
mailbox = os.environ["GRADIENTMAIL_MAILBOX"]
with gm.Session(ToyModel(), mailbox=mailbox, algorithm=settings, split_work=False) as session:
    while session.global_step < {steps}:
        time.sleep(0.05)
        session.step(8)
"""


def wait_for(is_done: Callable[[], bool], seconds: float = 60.0) -> None:
    deadline = time.monotonic() + seconds
    while not is_done():
        assert time.monotonic() < deadline
        time.sleep(0.2)


def python_first() -> dict[str, str]:
    """An environment in which ``python`` is the one that runs this test."""
    return {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}


def test_two_terminals(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SMALL_TRAINING.format(steps=60))
    environment = {**python_first(), "GRADIENTMAIL_MAILBOX": str(tmp_path / "run")}
    command = [str(LAUNCH / "two-terminals.sh"), "python", "train.py"]
    first = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)
    assert first.returncode == 0
    for output in (first.stderr, (tmp_path / "second-node.log").read_text()):
        assert "2 machines took part" in output


def test_ctrl_c_ends_both_terminals(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SMALL_TRAINING.format(steps=100_000))
    environment = {**python_first(), "GRADIENTMAIL_MAILBOX": str(tmp_path / "run")}
    log = tmp_path / "first-node.log"
    with log.open("w") as output:
        script = subprocess.Popen(
            [str(LAUNCH / "two-terminals.sh"), "python", "train.py"],
            cwd=tmp_path,
            env=environment,
            stderr=output,
            start_new_session=True,  # a process group of its own, which a terminal would interrupt as a whole
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # the tests may run in the background
        )

    def has_ended() -> bool:
        script.poll()
        try:
            os.killpg(script.pid, 0)
        except ProcessLookupError:
            return True
        return False

    try:
        wait_for(lambda: "2 machines took part" in log.read_text())
        os.killpg(script.pid, signal.SIGINT)
        wait_for(has_ended, 30)
    finally:
        if not has_ended():
            os.killpg(script.pid, signal.SIGKILL)


def write_program(path: Path, text: str) -> None:
    path.write_text(f"#!/usr/bin/env bash\n{text}\n")
    path.chmod(0o755)


@pytest.mark.soak
def test_ssh_script_names_its_hosts(tmp_path: Path) -> None:
    write_program(tmp_path / "gradientmail", 'printf "%s\\n" "$@"')
    environment = {"PATH": f"{tmp_path}{os.pathsep}{os.defpath}", "GRADIENTMAIL_MAILBOX": "s3://bucket/run"}
    words = subprocess.check_output([LAUNCH / "ssh.sh", "gpu-1", "gpu-2"], env=environment, text=True).splitlines()
    given = build_app().parse_args(_pack_command(words), exit_on_error=False)[1].kwargs
    assert parse_hosts(given["on"]) == ["gpu-1", "gpu-2"] and given["no_local"]


def test_docker_gets_the_settings(tmp_path: Path) -> None:
    write_program(tmp_path / "docker", 'printf "%s\\n" "$@"')
    settings = {"GRADIENTMAIL_MAILBOX": "s3://bucket/run", "GRADIENTMAIL_GRACE": "10s", "AWS_ACCESS_KEY_ID": "key"}
    environment = {"PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}", **settings}
    command = [str(LAUNCH / "docker.sh"), "--gpus", "all", "my-training"]
    arguments = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout.split("\n")
    assert {f"--env={name}" for name in settings} <= set(arguments)
    assert arguments[-4:-1] == ["--gpus", "all", "my-training"]


def test_docker_gets_the_files_that_variables_name(tmp_path: Path) -> None:
    write_program(tmp_path / "docker", 'printf "%s\\n" "$@"')
    (tmp_path / ".aws").mkdir()
    files = {
        "GOOGLE_APPLICATION_CREDENTIALS": tmp_path / 'my "key", new.json',
        "GRADIENTMAIL_SECRET": tmp_path / "secret",
        "SSL_CERT_FILE": tmp_path / "ca.pem",
        "AWS_CONFIG_FILE": tmp_path / ".aws" / "config",
        "AWS_SHARED_CREDENTIALS_FILE": tmp_path / ".aws" / "credentials",
    }
    for file in files.values():
        file.touch()
    environment = {"PATH": f"{tmp_path}{os.pathsep}{os.defpath}", "HOME": str(tmp_path), "AWS_PROFILE": "mine"}
    environment |= {"GRADIENTMAIL_MAILBOX": "s3://bucket/run", "GRADIENTMAIL_SECRET": "secret"}
    environment["SSL_CERT_FILE"] = str(files["SSL_CERT_FILE"])
    environment["GOOGLE_APPLICATION_CREDENTIALS"] = str(files["GOOGLE_APPLICATION_CREDENTIALS"])
    command = [str(LAUNCH / "docker.sh"), "my-training"]
    arguments = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True).splitlines()
    mounts = list(csv.reader(each for each in arguments if each.startswith("type=bind")))
    for name, file in files.items():
        assert ["type=bind", f"source={file}", f"target=/credentials/{name}", "readonly"] in mounts
        assert f"--env={name}=/credentials/{name}" in arguments and f"--env={name}" not in arguments


def test_slurm_requeues_only_its_own_task(tmp_path: Path) -> None:
    write_program(tmp_path / "srun", "exit 143")
    write_program(tmp_path / "scontrol", 'echo "$@" >> calls; echo PreemptTime=2026-01-01T00:00:00')
    environment = {"SLURM_JOB_ID": "36", "SLURM_ARRAY_JOB_ID": "36", "SLURM_ARRAY_TASK_ID": "2"}
    environment |= {"PATH": f"{tmp_path}{os.pathsep}{os.defpath}", "GRADIENTMAIL_MAILBOX": "/shared/run"}
    subprocess.run(["bash", str(LAUNCH / "slurm.sh")], cwd=tmp_path, env=environment, check=True)
    assert (tmp_path / "calls").read_text().splitlines() == ["show job 36_2", "requeue 36_2"]


def test_pod_leaves_within_the_time_that_gke_gives() -> None:
    (container,) = yaml.safe_load((LAUNCH / "kubernetes.yaml").read_text())["spec"]["template"]["spec"]["containers"]
    variables = {each["name"]: each["value"] for each in container["env"]}
    assert parse_seconds(variables["GRADIENTMAIL_GRACE"]) < 15 and "AWS_REGION" in variables


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_skypilot_does_not_use_the_python_of_the_image(tmp_path: Path) -> None:
    """Runs the setup with Python 3.10 first on the path, and without the extras, which would download CUDA."""
    old = find_python("python3.10")
    if old is None or find_python("python3.12") is None:
        pytest.skip("needs Python 3.10, and 3.12 so that uv doesn't download it")
    subprocess.run([old, "-m", "venv", str(tmp_path / "image")], check=True)
    archive = ["git", "archive", "--prefix=gradientmail/", "-o", str(tmp_path / "gradientmail.tar.gz"), "HEAD"]
    subprocess.run(archive, cwd=LAUNCH.parents[1], check=True)
    (tmp_path / "train.py").write_text(SMALL_TRAINING.format(steps=20))
    task = yaml.safe_load((LAUNCH / "skypilot.yaml").read_text())
    environment = {**os.environ, "HOME": str(tmp_path), "PYTHONPATH": "", "GRADIENTMAIL_MAILBOX": str(tmp_path / "run")}
    environment["PATH"] = f"{tmp_path / 'image' / 'bin'}{os.pathsep}{os.environ['PATH']}"
    for text in (task["setup"].replace("[lightning,obstore]", ""), task["run"]):
        subprocess.run(["bash", "-c", text], cwd=tmp_path, env=environment, check=True)
    assert asyncio.run(read_commit_log(DirectoryMailbox(tmp_path / "run")))


# Runs with packages that the project doesn't need for anything else.
CHECK_SCHEMAS = """
import kubernetes_validate, sky, sys, yaml

job, task = (yaml.safe_load(open(path)) for path in sys.argv[1:])
kubernetes_validate.validate(job, "1.31", strict=True)
keys = [(name, "value") for name in task["secrets"]]
assert all(machine.use_spot for machine in sky.Task.from_yaml_config(task, secrets_overrides=keys).resources)
"""


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_kubernetes_and_skypilot_accept_their_files(tmp_path: Path) -> None:
    python = str(tmp_path / "venv" / "bin" / "python")
    subprocess.run([sys.executable, "-m", "venv", str(tmp_path / "venv")], check=True)
    subprocess.run([python, "-m", "pip", "install", "-q", "kubernetes-validate", "skypilot"], check=True)
    files = [str(LAUNCH / name) for name in ("kubernetes.yaml", "skypilot.yaml")]
    subprocess.run([python, "-c", CHECK_SCHEMAS, *files], env={**os.environ, "HOME": str(tmp_path)}, check=True)


@pytest.mark.soak
@pytest.mark.skipif(not can_start(), reason="needs root and Slurm: apt install slurm-wlm")
def test_slurm_replaces_a_preempted_node(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    (tmp_path / "train.py").write_text(SMALL_TRAINING.format(steps=1200))
    shutil.copy(LAUNCH / "slurm.sh", tmp_path)
    logs = [tmp_path / f"node-{number}.log" for number in range(3)]

    def count(text: str) -> int:
        return sum(log.read_text().count(text) for log in logs if log.exists())

    with slurm(tmp_path_factory.mktemp("slurm")) as environment:
        environment = {**python_first(), "SLURM_CONF": environment["SLURM_CONF"]}
        options = [f"--chdir={tmp_path}", "--parsable"]
        nodes = {**environment, "GRADIENTMAIL_MAILBOX": str(tmp_path / "run")}
        job = run("sbatch", *options, "--gpus=0", "slurm.sh", environment=nodes).strip()
        wait_for(lambda: count("machines took part") == 3)

        run("sbatch", *options, "--partition=urgent", "--wrap=sleep 2", environment=environment)

        def find_preempted() -> str:
            format = ("--noheader", "--array", "--states=PENDING", "--format=%i", f"--jobs={job}")
            return run("squeue", *format, environment=environment).strip()

        wait_for(lambda: bool(find_preempted()))
        assert count("publishes its last steps") == 1
        run("scontrol", "update", f"JobId={find_preempted()}", "StartTime=now", environment=environment)  # no pause

        wait_for(lambda: count("machines took part") == 4)
        wait_for(lambda: not run("squeue", "--noheader", environment=environment).strip(), 120)
        assert count("GradientMail: Trained") == 4, "three nodes finished, and one was preempted"
    records = asyncio.run(read_commit_log(DirectoryMailbox(tmp_path / "run")))
    assert len({node.node for record in records[-5:] for node in record.participants}) == 3
