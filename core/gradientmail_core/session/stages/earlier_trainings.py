"""What this process has trained before, so that a new model never starts from the weights of an earlier one.

Cross-validation, sweeps and notebooks train several models at one mailbox, often each with a new callback or strategy.
So the trainings are remembered for the whole process. Nodes with different fixed names are different nodes.

This concerns scripts with our own line, and runs without ``split_work``. For a job under ``gradientmail run``,
:mod:`same_training` decides.

One new model is no accident: raising ``max_steps`` and changing nothing else is how a finished run is continued.

Integrations begin a new stage for a new model. A plain loop is stopped: joining has replaced its weights with the
run's. A program may also join only to read the merged model, so the error comes with the first step.
"""

import os
import sys
import weakref
from dataclasses import dataclass
from typing import Final

import numpy as np

from gradientmail_core.adapters.description.initial_weights import Samples, sample_module
from gradientmail_core.engine.run_lookup import find_run
from gradientmail_core.engine.same_model import JOIN_ANYWAY
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import suggest_url
from gradientmail_core.mailbox import Mailbox, MemoryMailbox
from gradientmail_core.session.download_without_joining import open_read_only, resolve_mailbox
from gradientmail_core.session.environment_variables import LAUNCHED, read_switch
from gradientmail_core.session.stages.notebook_reruns import find_module
from gradientmail_core.session.stages.stage import FinishedTraining, Stage
from gradientmail_core.tensors.model import Model

RESET_DISTANCE: Final = 0.99
"""Weights are new if they are as far from a training's result as its start was. Its checkpoints are nearer."""

_TRAINED: dict[str, tuple[Samples, Samples]] = {}
"""The weights before and after the finished trainings of this process, by run."""
_EXEMPT: "weakref.WeakSet[Model]" = weakref.WeakSet()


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

    If it ``is_extended``, a new model continues the run because of its :class:`Recipe`. If it ``is_next_job``,
    the same model continues in a new stage.
    """

    stage: Stage
    last_step: int = 0
    is_new: bool = False
    is_extended: bool = False
    is_next_job: bool = False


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
_FIRST_STAGES: dict[tuple[str, str | None], Stage] = {}
"""Where the last training began, also if it never ended."""


def name_mailbox(mailbox: str | os.PathLike[str] | Mailbox) -> str:
    """Return what tells a mailbox from the others of this process."""
    url = os.fspath(mailbox) if isinstance(mailbox, str | os.PathLike) else mailbox.url
    return f"{url}#{id(mailbox)}" if isinstance(mailbox, MemoryMailbox) else url  # names may repeat


class EarlierTrainings:
    """The trainings of a callback or a strategy, and of others with the same ``mailbox`` and fixed ``node`` name."""

    def __init__(
        self, mailbox: str | os.PathLike[str] | Mailbox, node: str | None, secret: str | os.PathLike[str] | None
    ) -> None:
        self._mailbox, self._secret = mailbox, secret
        self._key = name_mailbox(mailbox), node
        self._own: _Training | None = None
        self._first: Samples = {}

    def __getstate__(self) -> dict[str, object]:
        return vars(self) | {"_own": None}  # a weak reference can't be pickled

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
        if LAUNCHED in os.environ:  # the script has no callback that it could use again, and no other mailbox
            own = earlier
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
        return Start(end.stage.next(step), is_new=not is_continued, is_next_job=is_continued)

    def find_interrupted_stage(self) -> Stage:
        """Return where the last training began. If :meth:`choose_start` knows no end of it, it continues there."""
        stage = _FIRST_STAGES.get(self._key, Stage())
        if stage.number and not self._has_run():
            stage = _FIRST_STAGES[self._key] = Stage()
        return stage

    def note_first_stage(self, stage: Stage) -> None:
        """Note where a training begins."""
        _FIRST_STAGES[self._key] = stage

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


def allow_new_model(model: Model) -> None:
    """Note that an integration has chosen the run for ``model``."""
    _EXEMPT.add(model)


class NewModelGuard:
    """Watches a session of ``model``. A fixed ``node`` name says that this node returns to its run on purpose."""

    def __init__(self, model: Model, node: str | None) -> None:
        self._model, self._node = model, node
        self._run = self._spoiled_url = ""
        self._own: Samples = {}
        self._first: Samples = {}

    def before_join(self) -> None:
        """Look at the weights that the program has given the model."""
        self._own = self._sample() if _TRAINED else {}

    def after_join(self, run: str, url: str, *, is_resumed: bool) -> None:
        """Note that the model has got the weights of ``run``."""
        earlier = _TRAINED.get(run)
        self._run, self._first = run, earlier[0] if earlier is not None else self._sample()
        # A mailbox in memory is there to let one process act as several nodes.
        if earlier is not None and is_reset(*earlier, self._own) and not (is_resumed or url.startswith("memory:")):
            self._spoiled_url = "" if read_switch(JOIN_ANYWAY, os.environ) else url

    def check_step(self) -> None:
        """Raise :class:`ConfigurationError` if the step has continued another model's training."""
        if url := self._spoiled_url:
            raise ConfigurationError(
                f"This model is new, but joining gave it the weights that this program has trained before at {url}.",
                f"Give each model its own mailbox, for example {suggest_url(url)}. To continue that training, call "
                f"load_latest(model, mailbox=...) before you join, or set {JOIN_ANYWAY}=1.",
            )

    def finish(self) -> None:
        """Note that the session has ended with the merged model."""
        if self._first:
            _TRAINED[self._run] = self._first, self._sample()

    def _sample(self) -> Samples:
        adapter = getattr(self._model, "mirrored", self._model)
        if self._node is not None or self._model in _EXEMPT:
            return {}
        return sample_module(adapter, find_module(adapter))
