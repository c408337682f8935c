"""Decides which merged models a job keeps."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gradientmail_core.job.position import Interval
from gradientmail_core.protocol.kept_records import KeptList, KeptModel

DEFAULT_LIMIT = 4
"""Each takes up to three times the model's size in the store. With four, the way back is about a fifth of the job."""
MAX_LIMIT = 100
"""Each list names all kept models, and a new one is written every few merges."""


@dataclass(frozen=True, slots=True)
class Saving:
    """When the script saves a checkpoint, and how many of the newest it keeps; None if it sets no ``limit``."""

    intervals: tuple[Interval, ...] = ()
    limit: int | None = None

    def find_last_step(self, done: int, steps: int) -> int:
        """Return the last step up to ``done`` for which a job of so many ``steps`` keeps a model; 0 if none."""
        inside = [one for one in self.intervals if one.every > 0 and one.last_until(steps - 1) > 0]
        return max(one.last_until(done) for one in inside or [Interval(math.ceil(steps / (DEFAULT_LIMIT + 1)))])


def find_saved_step(kept: KeptList) -> int:
    """Return the step of the newest saved model; 0 if there is none."""
    return max((model.step for model in kept.models if model.is_saved), default=0)


def add_model(kept: KeptList, model: KeptModel, limit: int | None) -> KeptList:
    """Return the list with a further model, and without the saved ones that it displaces."""
    models = (*kept.models, model)
    if not model.is_saved:
        return replace(kept, models=models)
    steps = sorted({one.step for one in models if one.is_saved})
    staying = steps[-min(limit, MAX_LIMIT) :] if limit is not None and limit > 0 else _thin_out(steps)
    return replace(kept, models=tuple(one for one in models if not one.is_saved or one.step in staying))


def _thin_out(steps: Sequence[int]) -> list[int]:
    """Return the newest step and a few that are spread out: a divergence may be noticed many saves later."""
    staying = [0, *steps]
    while len(staying) > DEFAULT_LIMIT + 1:
        del staying[min(range(1, len(staying) - 1), key=lambda index: staying[index + 1] - staying[index - 1])]
    return staying[1:]


def release_models(kept: KeptList, scored_step: int, best: Sequence[int]) -> KeptList:
    """Return the list without the models held for evaluations up to ``scored_step``, except for the ``best``."""
    if scored_step < kept.scored_step:
        return kept
    models = tuple(one for one in kept.models if one.is_saved or one.step > scored_step or one.id in best)
    return replace(kept, models=models, best=tuple(best), scored_step=scored_step)
