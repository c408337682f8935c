"""Installs the lowest versions that ``pyproject.toml`` allows, and trains two nodes through S3 with each plugin.

    make lowest

The environments are kept in ``build/lowest``. PyTorch has its pinned version there, because old releases come with
gigabytes of CUDA libraries. ``--lowest-torch`` installs its lowest version, too.
"""

import argparse
import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
import venv
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from packaging.requirements import Requirement

from scripts.install_environment import torch_pin
from scripts.pin_requirements import extra_requirements, marker_applies
from tests.core.mailbox import servers
from tests.simulator.stored_run import read_commit_log

ROOT = Path(__file__).resolve().parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
TIMEOUT_SECONDS = 900


@dataclass(frozen=True, slots=True)
class Environment:
    """Extras whose lowest versions are installed together, and the programs that train with them."""

    extras: tuple[str, ...]
    trainings: tuple[str, ...]


# There are two, because mlx-lm needs a newer transformers than the plugin for Hugging Face does.
ENVIRONMENTS = {
    "torch": Environment(
        ("torch", "lightning", "hf", "s3", "gcs", "azure", "tensorboard", "otel", "plot"),
        ("examples/lightning_text.py", "tests/lowest/hf_node.py"),
    ),
    "mlx": Environment(("mlx", "s3"), ("examples/mlx_text.py",)),
}


def pin_lowest(extras: Iterable[str]) -> list[str]:
    """The requirements of the project and its ``extras`` on this platform, each pinned to its lower bound."""
    pins = set()
    for requirement in (*map(Requirement, PROJECT["dependencies"]), *extra_requirements(PROJECT, extras)):
        (bound,) = (specifier.version for specifier in requirement.specifier if specifier.operator == ">=")
        if marker_applies(requirement, ()):
            own_extras = f"[{','.join(sorted(requirement.extras))}]" if requirement.extras else ""
            pins.add(f"{requirement.name}{own_extras}=={bound}")
    return sorted(pins)


def install(folder: Path, pins: Sequence[str]) -> None:
    """Install ``pins`` into a new environment, unless it has them already."""
    stamp = folder / ".installed"
    if stamp.exists() and stamp.read_text().split() == list(pins):
        return
    print(f"Installing {' '.join(pins)}", flush=True)
    shutil.rmtree(folder, ignore_errors=True)
    venv.create(folder, with_pip=True, symlinks=True)
    pip = [str(folder / "bin" / "python"), "-m", "pip", "--disable-pip-version-check"]
    if subprocess.run([*pip, "install", "-q", "--no-compile", *pins], check=False).returncode:
        sys.exit("The lowest versions can't be installed together. Raise a bound in pyproject.toml.")
    stamp.write_text("\n".join(pins))


def run(python: Path, arguments: Sequence[str], variables: Mapping[str, str], count: int = 1) -> bool:
    """Run ``count`` copies of a program at once, and return whether all succeeded. A failure's output is printed."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        logs = [stack.enter_context((Path(folder) / f"{number}.log").open("w+")) for number in range(count)]
        command = [str(python), *arguments]
        processes = [subprocess.Popen(command, cwd=folder, env=variables, stdout=log, stderr=log) for log in logs]
        for process in processes:
            stack.callback(process.kill)
        for process, log in zip(processes, logs, strict=True):
            if process.wait(TIMEOUT_SECONDS):
                log.seek(0)
                print(log.read()[-4000:], flush=True)
                return False
    return True


async def have_merged(server: servers.S3Server, prefix: str) -> bool:
    """Return whether any round of the run stored under ``prefix`` has merged exactly two nodes."""
    mailbox = server.mailbox(prefix)
    try:
        return any(len(record.participants) == 2 for record in await read_commit_log(mailbox))
    finally:
        await mailbox.close()


def check(python: Path, environment: Environment, s3: servers.S3Server, azure: servers.AzureServer | None) -> bool:
    """Run ``doctor`` on each store and all trainings with one environment's ``python``.

    Prints each result, and returns whether all passed.
    """
    name = python.parents[1].name
    results = list[bool]()
    variables = {
        **servers.environment(),
        "AWS_EC2_METADATA_DISABLED": "true",
        "AZURE_STORAGE_ACCOUNT_KEY": azure.key if azure else "",
        "CUDA_VISIBLE_DEVICES": "",
        "MLX_DISABLE_COMPILE": "1",  # compiling for a CPU takes longer than the training
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": os.pathsep.join([str(ROOT / "core"), str(ROOT)]),
    }

    def report(what: str, has_passed: bool) -> None:
        print(f"{'ok' if has_passed else 'FAILED':<7}{name}: {what}", flush=True)
        results.append(has_passed)

    stores = {"S3": s3.url(f"{name}-doctor")}
    if azure is not None and "azure" in environment.extras:
        stores["Azure"] = azure.url(f"{name}-doctor")
    for store, url in stores.items():
        doctor = ["-m", "gradientmail_core.tools.cli.main", "doctor", url, "--races", "1"]
        report(f"doctor on {store}", run(python, doctor, variables))
    if "plot" in environment.extras:
        report("sinks and pictures", run(python, [str(ROOT / "tests/lowest/other_extras.py")], variables))
    for training in environment.trainings:
        prefix = f"{name}-{Path(training).stem}"
        shared = {"GRADIENTMAIL_MAILBOX": s3.url(prefix), "GRADIENTMAIL_SPLIT_WORK": "1"}
        has_ended = run(python, [str(ROOT / training)], variables | shared, count=2)
        report(f"two nodes of {training}", has_ended and asyncio.run(have_merged(s3, prefix)))
    return all(results)


def main() -> int:
    """Install and check the environments that the command line selects. Returns 0 if everything has passed."""
    parser = argparse.ArgumentParser(description="Train with the lowest allowed versions of all dependencies.")
    parser.add_argument("--lowest-torch", action="store_true", help="install the lowest version of PyTorch, too")
    parser.add_argument("--only", choices=ENVIRONMENTS, help="check one environment")
    options = parser.parse_args()
    torch = None if options.lowest_torch else torch_pin(ROOT / "requirements" / "dev.txt")
    folders = {name: ROOT / "build" / "lowest" / name for name in ENVIRONMENTS if options.only in (None, name)}
    for name, folder in folders.items():
        pins = pin_lowest(ENVIRONMENTS[name].extras)
        install(folder, [torch if torch and pin.startswith("torch==") else pin for pin in pins])
    with ExitStack() as stack:
        s3 = stack.enter_context(servers.seaweedfs() if servers.WEED else servers.moto())
        azure = stack.enter_context(servers.azurite()) if servers.azurite_program() else None
        results = [check(folder / "bin" / "python", ENVIRONMENTS[name], s3, azure) for name, folder in folders.items()]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
