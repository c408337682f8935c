"""What this process has trained before, so that a new model never starts from the weights of an earlier one.

Cross-validation, sweeps and notebooks train several models at one mailbox, often each with a new callback or strategy.
So the trainings are remembered for the whole process. Nodes with different fixed names are different nodes.

One new model is no accident: raising ``max_steps`` and changing nothing else is how a finished run is continued.
"""

import os
import sys
import weakref
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.engine.run_lookup import find_run
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import Mailbox, MemoryMailbox
from gradientmail_core.session.download_without_joining import open_read_only, resolve_mailbox
from gradientmail_core.session.unfreezing import FinishedTraining, Stage

Samples: TypeAlias = Mapping[str, NDArray[np.float64]]
"""A few values of each trained tensor, by name."""

RESET_DISTANCE: Final = 0.99
"""Weights are new if they are as far from a training's result as its start was. Its checkpoints are nearer."""


def is_reset(first: Samples, last: Samples, now: Samples) -> bool:
    """Whether the weights ``now`` contain nothing of the training that has led from ``first`` to ``last``."""
    names = [name for name in last if name in now and name in first]
    names = [name for name in names if now[name].shape == first[name].shape == last[name].shape]
    trained, moved = (
        np.sqrt(sum(np.square(values[name] - last[name]).sum() for name in names)) for values in (first, now)
    )
    return bool(0 < RESET_DISTANCE * trained <= moved)


@dataclass(frozen=True, slots=True)
class Start:
    """Where a training begins. Unless it ``is_new``, it may continue one that ended at ``last_step``.

    If it ``is_extended``, a new model continues the run because of its :class:`Recipe`.
    """

    stage: Stage
    last_step: int = 0
    is_new: bool = False
    is_extended: bool = False


@dataclass(frozen=True, slots=True)
class Recipe:
    """The ``max_steps`` that a script names, and a digest of its other settings, its model's kind and its data."""

    digest: str
    max_steps: int

    def extends(self, earlier: "Recipe | None") -> bool:
        """Whether this is the ``earlier`` training with a later end."""
        return earlier is not None and self.digest == earlier.digest and self.max_steps > earlier.max_steps


@dataclass(frozen=True, slots=True)
class _Training:
    """A training that has ended, with the weights at its start and its end."""

    end: FinishedTraining
    model: "weakref.ref[object]"
    first: Samples
    last: Samples
    recipe: Recipe | None = None

    def has_model(self, model: object, now: Samples) -> bool:
        """Whether ``model`` is the trained one, and wasn't initialized again."""
        return self.model() is model and not is_reset(self.first, self.last, now)


_TRAININGS: dict[tuple[str, str | None], _Training] = {}


class EarlierTrainings:
    """The trainings of a callback or a strategy, and of others with the same ``mailbox`` and fixed ``node`` name."""

    def __init__(
        self, mailbox: str | os.PathLike[str] | Mailbox, node: str | None, secret: str | os.PathLike[str] | None
    ) -> None:
        self._mailbox, self._secret = mailbox, secret
        url = os.fspath(mailbox) if isinstance(mailbox, str | os.PathLike) else mailbox.url
        self._key = f"{url}#{id(mailbox)}" if isinstance(mailbox, MemoryMailbox) else url, node  # names may repeat
        self._own: _Training | None = None
        self._first: Samples = {}

    def choose_start(
        self,
        stage: Stage | None,
        model: object,
        weights: Samples,
        step: int,
        *,
        from_checkpoint: bool,
        is_job: bool,
        recipe: Recipe | None = None,
    ) -> Start | None:
        """Return where a training of ``model`` begins; None if no earlier one says so.

        ``stage`` is that of its checkpoint, if any, and ``step`` the trainer's. A run has only one shared job.
        """
        own, self._own = self._own, None
        earlier = _TRAININGS.get(self._key, own)
        if earlier is None or (earlier is not own and not self._has_run()):
            return None
        end, is_same_model = earlier.end, earlier.has_model(model, weights)
        if earlier is not own and (from_checkpoint or is_same_model):
            return Start(stage or end.stage)
        is_rerun = earlier is not own and earlier.model() is not model  # a model that was reset wants its own weights
        if is_rerun and not is_job and recipe is not None and recipe.extends(earlier.recipe):
            return Start(end.stage, is_extended=True)
        is_continued = end.is_continued(step, from_checkpoint=from_checkpoint, is_same_model=is_same_model)
        if is_continued and not is_job:
            return Start(stage or end.stage, end.step)
        return Start(end.stage.next(step), is_new=not is_continued)

    def begin(self, weights: Samples) -> None:
        """Note that a training has joined its run, and has got these ``weights``."""
        self._first = weights
        _TRAININGS.pop(self._key, None)

    def finish(self, stage: Stage, step: int, model: object, weights: Samples, recipe: Recipe | None = None) -> None:
        """Note that the training has ended."""
        self._own = _Training(FinishedTraining(stage, step), weakref.ref(model), self._first, weights, recipe)
        _TRAININGS[self._key] = self._own

    def interrupt(self, stage: Stage, model: object) -> None:
        """Note that a training without other nodes was aborted. If it has failed, no other model continues it.

        After Ctrl-C or SIGTERM, users run the same code again to continue.
        """
        if isinstance(sys.exception(), Exception):
            _TRAININGS[self._key] = _Training(FinishedTraining(stage, 0), weakref.ref(model), {}, {})

    def _has_run(self) -> bool:
        """False if the user has emptied the mailbox meanwhile."""
        try:
            store = resolve_mailbox(self._mailbox)
        except ConfigurationError:  # the session reports it
            return False
        with open_read_only(store, "reader", secret=self._secret) as (loop, host):
            return loop.run(find_run(host)) is not None
