"""What the benchmark tells the training script, and how machines divide a step."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Literal, TypeAlias

Model: TypeAlias = Literal["lora", "whole"]

BATCH: Final = 12
"""The samples in a step. Each fleet can divide them exactly by its speeds."""
MICRO_BATCH: Final = 3
"""The samples that fit a card at once. So one machine accumulates four micro-batches."""

# Files in the project.
SETTINGS: Final = "settings.json"
REAL_JOB: Final = "job.pt"
RESULT: Final = "model.pt"
# Files in a machine's home.
SPEED: Final = "speed"
TIMELINE: Final = "timeline.txt"


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of one start, which are the same on all machines.

    Attributes:
        layers: The layers of the sleeping model.
        step_seconds: The time of a step on one machine of speed 1.
        speeds: The speed of each machine, by which a peer divides each step.
        is_real: Whether to train the pretrained model in ``REAL_JOB`` instead of the sleeping one.
        min_nodes: The machines for which GradientMail waits before the first step.
    """

    method: str
    model: Model
    layers: int
    steps: int
    step_seconds: float
    speeds: tuple[float, ...]
    is_real: bool = False
    seed: int = 0
    min_nodes: int = 1

    def write(self, project: Path) -> None:
        (project / SETTINGS).write_text(json.dumps(asdict(self)))

    @classmethod
    def read(cls, project: Path) -> "Settings":
        fields = json.loads((project / SETTINGS).read_text())
        return cls(**fields | {"speeds": tuple(fields["speeds"])})


def list_micro_batches(speeds: Sequence[float], machine: int) -> list[range]:
    """Return the samples of a step that one machine trains, in proportion to its speed.

    A smaller micro-batch comes first, because DDP can only send during the backward pass of the last one.
    """
    start = round(BATCH * sum(speeds[:machine]) / sum(speeds))
    stop = round(BATCH * sum(speeds[: machine + 1]) / sum(speeds))
    return [range(max(end - MICRO_BATCH, start), end) for end in reversed(range(stop, start, -MICRO_BATCH))]
