"""What a trainer has decided before the checkpoint at which a job begins, for the machines that lack that."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeAlias

Download: TypeAlias = Callable[[int, Path], bool]
"""Collective. Writes the file with a number to a path on rank 0, and returns whether the store has it."""


class Past:
    """Best models, early stopping and plateaus. This one is for a trainer whose checkpoints have none."""

    def describe(self) -> Mapping[str, object]:
        """Return the trainer's decisions as JSON."""
        return {}

    def list_files(self) -> Sequence[Callable[[Path], Path]]:
        """Return what finds each file of the best models, or writes it to the given path. None may be a pickle."""
        return []

    def adopt(self, decisions: Mapping[str, object]) -> None:
        """Continue from what another machine has described. That comes from the store, and may be anything."""

    def restore_best(self, decisions: Mapping[str, object], download: Download) -> None:
        """At the end, put the models that are still the best where the trainer expects them."""


def copy_numbers(target: object, values: object, names: Sequence[str]) -> None:
    """Set those attributes of ``target`` for which the mapping ``values`` has a number."""
    for name in names:
        if isinstance(values, Mapping) and isinstance(values.get(name), int | float):
            setattr(target, name, values[name])
