"""Times the Trainer with ``on=`` where the host can't help, beside the stock script. The link has 100 Mbit/s."""

import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from benchmarks.by_the_clock.fleet import open_fleet
from benchmarks.features.rows import SCRIPT, Row
from tests.core.hosts.lab import write_program

BITS_PER_SECOND: Final = 100e6
TIMEOUT_SECONDS: Final = 900.0
T5: Final = "google-t5/t5-small"


@dataclass(frozen=True, slots=True)
class Case:
    """A job of the training script, with a host of this ``speed``. With a speed of 0, the host never answers."""

    title: str
    input: str
    model: str
    steps: int
    speed: float = 1.0


CASES: Final = {
    "on-short": Case("a short test", "2M parameters, 20 steps", "medium", 20),
    "on-whole": Case("a slow link", "T5 of 60M, 120 steps", "t5", 120),
    "on-slow": Case("a host that is ten times slower", "100 steps of 0.3 s", "sleeping", 100, speed=0.1),
    "on-absent": Case("a host that never arrives", "T5 of 60M, 60 steps", "t5", 60, speed=0.0),
}


def measure(name: str) -> Iterator[Row]:
    case = CASES[name]
    with open_fleet((1.0, case.speed), has_ssh=case.speed > 0) as fleet:
        shutil.copy(SCRIPT, fleet.project)
        if case.model == "t5":
            from huggingface_hub import snapshot_download

            folder = snapshot_download(T5, allow_patterns=["config.json", "model.safetensors"])
            (fleet.project / "t5.txt").write_text(folder)  # both machines have loaded it before
        command = [sys.executable, SCRIPT.name, "trainer"]
        log = fleet.project.with_name("output.log")
        if case.speed:  # the host gets the project and the library, as after any earlier start
            fleet.run([[*command, "small", "4", "on=gpu-2", "min_nodes=2"]], log, TIMEOUT_SECONDS)
        else:
            (fleet.project.with_name("gpu-2")).mkdir(exist_ok=True)
            write_program(fleet.project.with_name("gpu-2") / "connect", f"exec sleep {TIMEOUT_SECONDS}")
        fleet.network.limit(BITS_PER_SECOND)
        command += [case.model, str(case.steps)]
        stock, ours = (fleet.run([words], log, TIMEOUT_SECONDS).seconds for words in (command, [*command, "on=gpu-2"]))
    yield Row(f"`on=` with {case.title}", case.input, "stock", stock, ours)
