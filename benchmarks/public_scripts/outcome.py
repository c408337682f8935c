"""How an attempt has ended."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Self


@dataclass(frozen=True, slots=True)
class Outcome:
    """The command's ``exit_code``, which is ``None`` if it wasn't started, and the ``result`` in a few words."""

    exit_code: int | None
    result: str

    @property
    def has_passed(self) -> bool:
        return self.exit_code == 0

    @classmethod
    def of_comparison(cls, exit_code: int, rows: Sequence[Mapping[str, str]]) -> Self:
        for verdict in ("differs", "can't judge"):
            if names := [row["name"] for row in rows if row["verdict"] == verdict]:
                return cls(exit_code, f"{verdict}: {', '.join(names)}")
        return cls(exit_code, "stopped" if exit_code else "agrees")
