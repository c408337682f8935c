"""One row of the table that ``gradientmail compare`` prints, and texts that several rows share."""

from dataclasses import dataclass, replace
from typing import Final, Literal, Self

REPORT: Final = "Don't share this script yet, and report this to GradientMail with the result of --json."
OWN_COUNTER: Final = "Go by the trainer's step or loader.position, not by a counter of your own."
HAND_OVER: Final = (
    "Hand the object that keeps them, such as a moving average, to split(..., state=[average]). "
    'For a best model, name its score: split(..., best="best_loss").'
)
STOPPED: Final = ("Early stopping has ended a run, which depends on its scores.", "Turn it off for the comparison.")
"""The reason and the remedy for a row that early stopping keeps from being judged."""


@dataclass(frozen=True, slots=True)
class Row:
    """The result of one check of a comparison, as a row of its table.

    Attributes:
        name: The compared quantity, such as "optimizer steps".
        stock: Its value in the run without sharing, as text.
        shared: Its value in the shared run.
        reason: Why the row differs or can't be judged. Empty otherwise.
        remedy: What the user can do about that.
        step: The first step with the problem, if it is known.
    """

    name: str
    stock: str
    shared: str
    verdict: Literal["agrees", "differs", "can't judge", "shown", "not tried"] = "agrees"
    reason: str = ""
    remedy: str = ""
    step: int | None = None

    @classmethod
    def skip(cls, name: str, why: str = "none seen") -> Self:
        """Return a row with the verdict "not tried", for a check that had nothing to compare."""
        return cls(name, "", why, "not tried")

    def reject(self, reason: str, remedy: str, step: int | None = None) -> Self:
        """Return a copy of this row with the verdict "differs"."""
        return replace(self, verdict="differs", reason=reason, remedy=remedy, step=step)

    def doubt(self, reason: str, remedy: str, step: int | None = None) -> Self:
        """Return a copy of this row with the verdict "can't judge"."""
        return replace(self, verdict="can't judge", reason=reason, remedy=remedy, step=step)
