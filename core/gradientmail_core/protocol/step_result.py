"""The loss and gradient of a trial step, by which a machine proves that it computes the same step as another."""

import math
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

SKETCH_SIZE: Final = 256
"""A gradient is folded into this many numbers. They give its distance to another one within about a tenth."""
FLOAT32: Final = 2.0**-23
FLOAT16: Final = 2.0**-10
BFLOAT16: Final = 2.0**-7
"""The relative distance between two neighboring numbers of each precision. TF32 has that of float16."""
LEAST_TOLERANCE: Final = 1e-3
"""Other kernels in float32 stay far below this. A smaller difference in the recipe changes no model."""
ROUNDINGS: Final = 4
"""The least tolerance, in multiples of the coarser precision."""
GRADIENT_NOISES: Final = 2.5
"""The tolerance in multiples of the noise. In ``benchmarks.same_step``, rounding is below 1.5, changes above 2.9."""
LOSS_NOISES: Final = 2
"""The same for the loss. It is a mean, in which the errors of rounding partly cancel."""


@dataclass(frozen=True, slots=True)
class StepResult:
    """What a script's training step gives for fixed weights and a fixed batch.

    Attributes:
        start: Describes the trained tensors, the batch and the script's step. Only equal starts can be compared.
        loss: The loss of the batch.
        gradient: A linear sketch of the gradient, which keeps distances.
        precision: The coarsest one that the step has used, such as ``BFLOAT16``.
        device: The kind of device. Equal ones draw equal random numbers from one seed.
        pieces: The number of pieces in which the batch was trained.
        noise: The gap between this result and one that was rounded differently; 0 if that wasn't measured.
        obstacle: If the step keeps state that machines can't share, a sentence that says so.
    """

    start: str
    loss: float
    gradient: tuple[float, ...]
    precision: float
    device: str
    pieces: int
    noise: float = 0.0
    obstacle: str = ""

    @classmethod
    def parse(cls, stored: object) -> "StepResult | None":
        """Return the result in a stored JSON object; None if its machine had none, or if it is malformed."""
        match stored:
            case {
                "start": str(start),
                "loss": float(loss),
                "gradient": list(gradient) | tuple(gradient),
                "precision": float(precision),
                "device": str(device),
                "pieces": int(pieces),
                "noise": float(noise),
                "obstacle": str(obstacle),
            } if len(gradient) == SKETCH_SIZE:
                if all(isinstance(value, float) and math.isfinite(value) for value in (loss, noise, *gradient)):
                    return cls(start, loss, tuple(gradient), precision, device, pieces, noise, obstacle)
        return None


class Gap(NamedTuple):
    """The relative distance between two results, and the largest one that rounding explains."""

    size: float
    tolerance: float

    @property
    def is_real(self) -> bool:
        """Whether rounding doesn't explain it."""
        return self.size > self.tolerance

    def __str__(self) -> str:
        return f"differ by {self.size:.1%}, and rounding explains {self.tolerance:.1%}"


def measure_gap(own: StepResult, other: StepResult) -> Gap:
    """Return the gap between two results' losses or gradients, whichever is larger for its tolerance."""
    least = max(LEAST_TOLERANCE, ROUNDINGS * own.precision, ROUNDINGS * other.precision)
    noise = max(own.noise, other.noise)
    loss, gradient = _measure_distances(own, other)
    gaps = Gap(loss, max(least, LOSS_NOISES * noise)), Gap(gradient, max(least, GRADIENT_NOISES * noise))
    return max(gaps, key=lambda gap: gap.size / gap.tolerance)


def add_noise(own: StepResult, nudged: StepResult) -> StepResult:
    """Return a result with its noise, which is its distance from one that was only rounded differently."""
    return replace(own, noise=max(_measure_distances(own, nudged)))


def _measure_distances(own: StepResult, other: StepResult) -> tuple[float, float]:
    """Return the relative distance between two results' losses, and that between their gradients."""
    # A loss near zero may be the difference of larger terms, so its rounding doesn't shrink with it.
    loss = abs(own.loss - other.loss) / max(abs(own.loss), abs(other.loss), 1.0)
    size = max(math.hypot(*own.gradient), math.hypot(*other.gradient))
    return loss, math.dist(own.gradient, other.gradient) / size if size else 0.0
