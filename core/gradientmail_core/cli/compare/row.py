"""One line of the comparison."""

from dataclasses import dataclass, replace
from typing import Literal, Self


@dataclass(frozen=True, slots=True)
class Row:
    """What was compared, its values in both runs, and unless they agree, why not and from which ``step`` on."""

    name: str
    stock: str
    shared: str
    verdict: Literal["agrees", "differs", "can't judge", "shown"] = "agrees"
    reason: str = ""
    remedy: str = ""
    step: int | None = None

    def reject(self, reason: str, remedy: str, step: int | None = None) -> Self:
        return replace(self, verdict="differs", reason=reason, remedy=remedy, step=step)

    def doubt(self, reason: str, remedy: str, step: int | None = None) -> Self:
        return replace(self, verdict="can't judge", reason=reason, remedy=remedy, step=step)
