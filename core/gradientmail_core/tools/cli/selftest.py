"""``gradientmail selftest``: runs the checks of ``tools/selftest/`` in a child process, and prints their results."""

import json
import os
import platform
import shutil
import subprocess
import tempfile
import textwrap
import threading
from collections.abc import Iterator
from importlib.metadata import version
from importlib.util import find_spec
from typing import Final, Literal, NamedTuple

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tools.cli.shared_options import Count, JsonFile
from gradientmail_core.tools.console import console, write_json
from gradientmail_core.tools.selftest import checks
from gradientmail_core.utils import large_arrays

CHECK_SECONDS = 300.0
"""A check that takes longer counts as hung. Compiling for a GPU can take minutes on a slow machine."""

ARRAY_BYTES: Final = 21
"""The most bytes that a node's large arrays take for each trained parameter."""

SMALL_MODEL: Final = 100_000_000
LAUNCHER_VARIABLES: Final = ("RANK", "LOCAL_RANK", "WORLD_SIZE")


class Result(NamedTuple):
    """The result of one check on one device.

    Attributes:
        grade: ``"ok"``, ``"skipped"`` or ``"failed"``.
        seen: The check's observation or error, as text for the user.
    """

    device: str
    check: str
    grade: str
    seen: str


def check_machine(
    *,
    device: Literal["cuda", "mps", "mlx", "cpu"] | None = None,
    parameters: Count = SMALL_MODEL,
    json_file: JsonFile = None,
) -> int:
    """Check whether training works on this machine's device.

    Tests copies of all dtypes, two local nodes, a shared job with your trainer and loader workers, fp16 overflows,
    compilation, all GPUs under torchrun, and the free disk. Needs no bucket and no network. Paste the output into bug
    reports. The exit code is 1 if a check fails.

    Example: `gradientmail selftest --parameters 1.1B`

    Args:
        device: The device to test. By default, the best one of PyTorch, and MLX if that is installed.
        parameters: The trained parameters of your model, for the space that it needs.
    """
    devices = [device] if device is not None else find_devices()
    system = (
        f"gradientmail {version('gradientmail-trainers')}, Python {platform.python_version()}, {platform.platform()}"
    )
    system += ", with compiled loops" if compiled_loops.LIBRARY else ", without compiled loops (merges take longer)"
    console.print(f"{system}\n")

    results = [_print_result(check_disk(parameters))]
    for name in devices:
        console.print()
        results += map(_print_result, run_checks(name))

    failed = [f"{result.check} ({result.device})" for result in results if result.grade == "failed"]
    verdict = f"failed: {', '.join(failed)}. Don't start a run on this machine yet." if failed else "passed."
    console.print(f"\nResult: {verdict}")
    if json_file is not None:
        write_json(
            json_file, {"system": system, "passed": not failed, "checks": [result._asdict() for result in results]}
        )
    return 1 if failed else 0


def find_devices() -> list[str]:
    """Return the devices to test: PyTorch's best one, and ``"mlx"`` if MLX is installed.

    Raises:
        ConfigurationError: If neither framework is installed.
    """
    devices = ["mlx"] if find_spec("mlx") is not None else []
    if find_spec("torch") is not None:
        from gradientmail_core.tools.selftest import torch_models

        devices.insert(0, torch_models.find_devices()[0])
    if not devices:
        raise ConfigurationError("Neither PyTorch nor MLX is installed.", "Install the framework that you train with.")
    return devices


def check_disk(parameters: int) -> Result:
    """Check that the current directory has room for two checkpoints of a model with this many trained parameters.

    The result also says whether a node's large arrays would be stored on a disk or in memory.
    """
    free_bytes = shutil.disk_usage(os.curdir).free
    temp_directory = large_arrays.find_disk_directory()
    checkpoint_bytes = large_arrays.CHECKPOINT_BYTES * parameters
    array_bytes = ARRAY_BYTES * parameters

    is_same_disk = False
    spare_bytes = 0
    if temp_directory is not None:
        is_same_disk = os.stat(temp_directory).st_dev == os.stat(os.curdir).st_dev
        spare_bytes = shutil.disk_usage(temp_directory).free - checkpoint_bytes - large_arrays.MIN_FREE_BYTES
    disk = "this disk" if is_same_disk else temp_directory
    array_place = "memory" if spare_bytes < array_bytes else disk

    seen = (
        f"{free_bytes / 1e9:.1f} GB are free here. {parameters / 1e6:,.0f}M trained parameters need "
        f"{checkpoint_bytes / 1e9:.1f} GB for two checkpoints, and a session up to {array_bytes / 1e9:.1f} GB of "
        f"{array_place}"
    )
    return Result("machine", "disk", "ok" if free_bytes >= checkpoint_bytes else "failed", seen)


def run_checks(device: str) -> Iterator[Result]:
    """Run all checks for a device in a child process, and yield their results.

    If a check kills that process or hangs, a new process runs the rest. If the device itself doesn't work, the other
    checks are left out.
    """
    remaining = list(checks.CHECKS)
    while remaining:
        for result in _run_worker(device, list(remaining)):
            remaining.remove(result.check)
            yield result
            if (result.check, result.grade) == ("device", "failed"):
                return


def _run_worker(device: str, names: list[str]) -> Iterator[Result]:
    """Start one child process for the named checks, and yield each result as the process prints it.

    If the process dies, or is killed after ``CHECK_SECONDS`` in one check, that check fails with the end of the
    process's stderr. No further result follows.
    """
    # The settings of a real run, or of a launcher, would change these small ones.
    variables = {
        name: value
        for name, value in os.environ.items()
        if not name.lstrip("_").startswith("GRADIENTMAIL_") and name not in LAUNCHER_VARIABLES
    }
    variables["PYTHONFAULTHANDLER"] = "1"
    command = [*checks.WORKER, device, *names]
    with (
        tempfile.TemporaryFile("w+", errors="replace") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=variables, errors="replace") as worker,
    ):
        assert worker.stdout is not None
        lines = (line for line in worker.stdout if line.startswith(checks.RESULT_MARK))
        for name in names:
            timer = threading.Timer(CHECK_SECONDS, worker.kill)
            timer.start()
            try:
                line = next(lines, None)
                is_overdue = timer.finished.is_set()  # read before cancel(), which sets it too
            finally:
                timer.cancel()
            if line is None:
                code = worker.wait()
                log.seek(0)
                problem = f"hung for {CHECK_SECONDS:.0f} s" if is_overdue else f"ended with the code {code}"
                yield Result(device, name, "failed", f"The process {problem}.\n{log.read()[-3000:]}".rstrip())
                return
            yield Result(device, name, *json.loads(line.removeprefix(checks.RESULT_MARK)))


def _print_result(result: Result) -> Result:
    """Print a check's result, and return it unchanged."""
    head = f"  {result.grade:<8} {result.check:<12} "
    text = textwrap.indent(result.seen, " " * len(head)).lstrip()
    console.print(head + text, style={"failed": "bold red", "skipped": "dim"}.get(result.grade))
    return result
