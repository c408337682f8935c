"""Decides which earlier merged models a job keeps in the store, like a script keeps its checkpoints."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gradientmail_core.job.position import Interval
from gradientmail_core.protocol.kept_records import KeptList, KeptModel

DEFAULT_LIMIT = 4
"""How many models are kept if the script sets no limit.

Each takes up to three times the model's size in the store. With four, the way back is about a fifth of the job.
"""
MAX_LIMIT = 100
"""The most models that are kept. Each list names all of them, and a new one is written every few merges."""


@dataclass(frozen=True, slots=True)
class Saving:
    """A script's checkpoint schedule, by which the job keeps merged models in the store.

    Attributes:
        intervals: When the script saves a checkpoint.
        limit: How many of the newest checkpoints it keeps; None if it sets no limit.
    """

    intervals: tuple[Interval, ...] = ()
    limit: int | None = None

    def list_intervals(self, steps: int) -> list[Interval]:
        """Return the intervals at which the script saves before the end of a job of ``steps`` steps."""
        return [interval for interval in self.intervals if interval.every > 0 and interval.last_until(steps - 1) > 0]

    def find_last_step(self, done: int, steps: int) -> int:
        """Return the latest step, at most ``done``, at which the job keeps a model; 0 if there is none.

        If the script doesn't save before the end, a job of ``steps`` steps keeps a model after each fifth of them.
        """
        intervals = self.list_intervals(steps) or [Interval(math.ceil(steps / (DEFAULT_LIMIT + 1)))]
        return max(interval.last_until(done) for interval in intervals)


def find_saved_step(kept: KeptList) -> int:
    """Return the step of the newest model that is kept as a checkpoint, not for an evaluation; 0 if there is none."""
    return max((model.step for model in kept.models if model.is_saved), default=0)


def add_model(kept: KeptList, model: KeptModel, limit: int | None) -> KeptList:
    """Return the list of kept models with ``model`` added, and without the older checkpoints that it displaces.

    A model that is only held for an evaluation displaces none.

    Args:
        limit: How many of the newest checkpoints stay. Without a positive limit, a few stay that are spread out.
    """
    models = (*kept.models, model)
    if not model.is_saved:
        return replace(kept, models=models)
    steps = sorted({entry.step for entry in models if entry.is_saved})
    staying = steps[-min(limit, MAX_LIMIT) :] if limit is not None and limit > 0 else _thin_out(steps)
    return replace(kept, models=tuple(entry for entry in models if not entry.is_saved or entry.step in staying))


def _thin_out(steps: Sequence[int]) -> list[int]:
    """Return at most ``DEFAULT_LIMIT`` of the sorted ``steps``: the newest, and others that are spread out.

    Older ones stay because a divergence may be noticed many saves later.
    """
    staying = [0, *steps]
    while len(staying) > DEFAULT_LIMIT + 1:
        # Drop the step whose neighbors are closest to each other.
        densest = min(range(1, len(staying) - 1), key=lambda index: staying[index + 1] - staying[index - 1])
        del staying[densest]
    return staying[1:]


def release_models(kept: KeptList, scored_step: int, best: Sequence[int]) -> KeptList:
    """Return the list of kept models without those held for evaluations up to ``scored_step``.

    Checkpoints stay, and so do the models whose ids are in ``best``. If the list is already released up to a later
    step, it is returned unchanged.
    """
    if scored_step < kept.scored_step:
        return kept
    models = tuple(model for model in kept.models if model.is_saved or model.step > scored_step or model.id in best)
    return replace(kept, models=models, best=tuple(best), scored_step=scored_step)
