"""Lets a released commit write the runs with which CI checks that later versions continue them.

    python scripts/store_runs.py COMMIT

For each case of ``tests/released/program.py``, two nodes of that commit train and stop. The mailbox goes into
``tests/released/runs/COMMIT/CASE.tar.xz``, and the digest of what that commit exports into ``exports.json`` beside it.
For each trainer of ``job_program.py``, they begin a job. ``job-TRAINER.tar.xz`` has its mailbox and the nodes'
checkpoints, and ``jobs.json`` the digest. ``evaluating-TRAINER.tar.xz`` and ``evaluating.json`` have the mailboxes and
digests of ``evaluating_program.py``. ``hosted.tar.xz``, ``scripted.tar.xz`` and ``hosted.json`` have those of jobs that
the commit's ``gradientmail run --on`` and ``on=`` have begun; that needs OpenSSH's server.
"""

import argparse
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.core.hosts.lab import open_lab
from tests.released import evaluating_program, hosted_jobs
from tests.released.job_program import TRAINERS
from tests.released.stored_runs import hash_export

ROOT = Path(__file__).resolve().parent.parent
PROGRAM = ROOT / "tests" / "released" / "program.py"
JOB_PROGRAM = PROGRAM.with_name("job_program.py")
EVALUATING = {f"evaluating-{trainer}": trainer for trainer in evaluating_program.TRAINERS}
RUNS = ROOT / "tests" / "released" / "runs"
SECONDS_PER_CASE = 120
HOSTED = ("hosted", "scripted")
UNFINISHED_LOOP = 75
"""The exit code of a plain loop that is left before its job ends, as the stored ones are."""

EXPORT = (sys.executable, "-m", "gradientmail_core.tools.cli.main", "export")


def check_out(commit: str, folder: Path) -> dict[str, str]:
    """Write the files of ``commit`` to ``folder``, and return an environment in which Python imports them."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GRADIENTMAIL_")}
    return environment | {"PYTHONPATH": os.pathsep.join([str(folder / "core"), str(folder)]), "OMP_NUM_THREADS": "1"}


def store_run(program: Path, case: str, mailbox: Path, environment: Mapping[str, str], secret: str | None) -> str:
    """Run ``program`` for one case as two nodes, export the mailbox's model, and return the digest of that file."""
    mailbox.parent.mkdir(exist_ok=True)
    command = [sys.executable, str(program), case, mailbox.name]
    nodes = [subprocess.Popen([*command, node], env=environment, cwd=mailbox.parent) for node in "ab"]
    try:
        if any(node.wait(SECONDS_PER_CASE) not in (0, UNFINISHED_LOOP) for node in nodes):
            raise SystemExit(f"A node of the case {case} has failed.")
    finally:
        for node in nodes:
            node.kill()
    exported = mailbox.with_suffix(".safetensors")
    with_secret = {**environment, "GRADIENTMAIL_SECRET": secret} if secret else environment
    subprocess.run([*EXPORT, mailbox, exported], env=with_secret, cwd=mailbox.parent, check=True)
    digest = hash_export(exported, with_metadata=program == PROGRAM)  # early jobs name one node's step there
    exported.unlink()
    return digest


def store_hosted_job(case: str, folder: Path, target: Path, environment: Mapping[str, str]) -> str:
    """Interrupt a job on this computer and a host, pack its mailbox, and return the digest of the exported file."""
    jobs: Any = hosted_jobs  # the helpers of the tests have no types
    with open_lab(folder) as lab:
        user = jobs.make_user(lab, case)
        command = jobs.start(user, case, PATH=lab.path, PYTHONPATH=environment["PYTHONPATH"])
        command.wait_for("gpu: has joined", "First merge")
        command.wait_for("trained", count=12)
        command.process.send_signal(signal.SIGINT)
        command.finish(-signal.SIGINT if case == "scripted" else 128 + signal.SIGINT)
    mailbox = user.project / hosted_jobs.MAILBOX
    for path in mailbox.parent.iterdir():  # logs and notes have this machine's paths
        if path.name not in (mailbox.name, "random"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    pack(user.project / hosted_jobs.PACKED[case], target)
    exported = folder / "hosted.safetensors"
    subprocess.run([*EXPORT, mailbox, exported], env=environment, check=True)
    return hash_export(exported, with_metadata=False)


def pack(mailbox: Path, target: Path) -> None:
    """Write the objects of a mailbox to an archive, without the names of this machine's users."""
    with tarfile.open(target, "w:xz") as archive:
        for path in sorted(path for path in mailbox.rglob("*") if path.is_file()):
            member = tarfile.TarInfo(path.relative_to(mailbox).as_posix())
            member.size = path.stat().st_size
            member.mtime = int(path.stat().st_mtime)
            archive.addfile(member, io.BytesIO(path.read_bytes()))


def main() -> None:
    """Store the runs of the commit on the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", help="ca2b53d0 or a later commit, as protocol/format_versions.py names it")
    parser.add_argument("--to", type=Path, default=RUNS, help="the folder with the runs of all commits")
    parser.add_argument("--only", nargs="+", metavar="CASE", help="these cases and trainers instead of all")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        try:
            environment = check_out(options.commit, folder / "commit")
        except subprocess.CalledProcessError:
            raise SystemExit(f"This repository has no commit {options.commit}.") from None
        listing = subprocess.run([sys.executable, PROGRAM], env=environment, stdout=subprocess.PIPE, check=True)
        secrets_by_case = json.loads(listing.stdout)
        target = options.to / options.commit
        target.mkdir(parents=True, exist_ok=True)

        exports = {}
        jobs = {}
        evaluating = {}
        hosted = {}
        for case in options.only or (*secrets_by_case, *TRAINERS, *EVALUATING, *HOSTED):
            if case in HOSTED:
                hosted[case] = store_hosted_job(case, folder / case, target / f"{case}.tar.xz", environment)
            elif case in TRAINERS:
                jobs[case] = store_run(JOB_PROGRAM, case, folder / case / "run", environment, None)
                pack(folder / case, target / f"job-{case}.tar.xz")
            elif trainer := EVALUATING.get(case):
                mailbox = folder / case / "run"
                evaluating[trainer] = store_run(Path(evaluating_program.__file__), trainer, mailbox, environment, None)
                pack(mailbox, target / f"{case}.tar.xz")
            else:
                exports[case] = store_run(PROGRAM, case, folder / case, environment, secrets_by_case[case])
                pack(folder / case, target / f"{case}.tar.xz")

        files = {"exports.json": exports, "jobs.json": jobs, "evaluating.json": evaluating, "hosted.json": hosted}
        for name, digests in files.items():
            if digests:
                (target / name).write_text(json.dumps(digests, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
