"""The ways to run a job that the benchmark compares."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

Kind: TypeAlias = Literal["alone", "ours", "ddp", "fp16", "powersgd", "local", "diloco"]

PLAIN_STEPS: Final = 2
"""The steps before PowerSGD compresses. PyTorch allows no fewer with error feedback."""
FRAGMENTS: Final = 2
"""The parts of the model that DiLoCo averages in turn, as in torchft's example."""


@dataclass(frozen=True, slots=True)
class Method:
    """A way to run a job.

    Attributes:
        rank: The rank to which PowerSGD compresses each gradient.
        period: The steps between two averages of a parameter.
    """

    name: str
    title: str
    kind: Kind
    rank: int = 0
    period: int = 1

    @property
    def is_peer(self) -> bool:
        return self.kind not in ("alone", "ours")

    @property
    def cycle(self) -> int:
        """The steps after which the method's traffic repeats."""
        return self.period // FRAGMENTS if self.kind == "diloco" else self.period


# A peer that trades quality for time has a careful and a bold setting. The faster one counts if its model is as good.
METHODS: Final[Mapping[str, Method]] = {
    method.name: method
    for method in (
        Method("alone", "one machine", "alone"),
        Method("ours", "GradientMail", "ours"),
        Method("ddp", "DDP", "ddp"),
        Method("fp16", "DDP, fp16", "fp16"),
        Method("powersgd-4", "PowerSGD, rank 4", "powersgd", rank=4),
        Method("powersgd-1", "PowerSGD, rank 1", "powersgd", rank=1),
        Method("local-10", "local SGD, 10 steps", "local", period=10),
        Method("local-30", "local SGD, 30 steps", "local", period=30),
        Method("diloco-20", "torchft, 20 steps", "diloco", period=20),
        Method("diloco-60", "torchft, 60 steps", "diloco", period=60),
    )
}
