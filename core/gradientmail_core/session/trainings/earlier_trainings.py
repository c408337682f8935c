"""Remembers this process's trainings, so that a new model never starts from the weights of an earlier one.

Cross-validation, sweeps and notebooks train several models at one mailbox, often each with a new callback or strategy.
So the trainings are remembered for the whole process.

Without ``split_work``, the rule is that only the trained model continues a run. For a new model, a trainer begins a new
stage, and a plain loop is stopped. A shared job follows ``training_choice.py`` instead.

What a program does next decides its run:

* It trains the same model again, with the same strategy or callback: it continues the run.
* It does so with a new strategy or callback: it continues the finished run if it is longer and has the same data. With
  other settings or data, a further run begins.
* It trains a new or reset model under the same ``node``: a further run from these weights. With remote checkpoints, it
  needs another mailbox.
* It resumes the same strategy or callback from before the end of its first training: a further run.
* It trains again after Ctrl-C: it continues the run, also with a newly created model.
* It opens a ``Session`` with new weights where it has finished a training: an error, except under ``gradientmail run``.
  A sharded model or a fixed ``node`` name continues the run unchecked.
"""

import math
import os
import weakref
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from gradientmail_core.adapters.description.initial_weights import Samples, sample_module
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import suggest_url
from gradientmail_core.mailbox import Mailbox, MemoryMailbox
from gradientmail_core.membership.same_model import JOIN_ANYWAY
from gradientmail_core.session.runtime.environment_variables import read_switch
from gradientmail_core.session.runtime.notebook_reruns import find_module
from gradientmail_core.session.trainings.stage import Stage
from gradientmail_core.tensors.model import Model

RESET_DISTANCE: Final = 0.99
"""Weights are new if they are as far from a training's result as its start was. Its checkpoints are nearer."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """A summary of a training, by which a process recognizes that it repeats its last one with more steps.

    Attributes:
        digest: A digest of the training's settings except ``max_steps``, its kind of model, and its data.
        max_steps: The last step that the script names.
    """

    digest: str
    max_steps: int

    def extends(self, earlier: "Recipe | None") -> bool:
        """Return whether this training equals the ``earlier`` one, except for a higher ``max_steps``."""
        return earlier is not None and self.digest == earlier.digest and self.max_steps > earlier.max_steps


@dataclass(frozen=True, slots=True)
class EarlierTraining:
    """A training of this process, remembered to decide whether a later one continues it.

    Attributes:
        stage: The stage in which it ended, or began if it hasn't ended.
        step: The trainer's step at its end.
        first: A few values of each trained tensor at its start.
        last: The same values at its end.
        model: A weak reference to its model. With None, any object may hold its weights.
        recipe: A summary of its settings, if known.
        has_ended: False while it is under way.
    """

    stage: Stage = field(default_factory=Stage)
    step: int = 0
    first: Samples = field(default_factory=dict)
    last: Samples = field(default_factory=dict)
    model: "weakref.ref[object] | None" = None
    recipe: Recipe | None = None
    has_ended: bool = True

    def is_other_object(self, model: object) -> bool:
        """Return whether ``model`` is known to be another object than the one that this training has trained."""
        return self.model is not None and self.model() is not model

    def has_trained(self, model: object, now: Samples) -> bool:
        """Return whether ``model`` is this training's model, and its weights weren't reset since.

        Args:
            model: The model of a new training.
            now: A few values of each of its trained tensors.
        """
        names = self.first.keys() & self.last.keys() & now.keys()
        names = {name for name in names if now[name].shape == self.first[name].shape == self.last[name].shape}

        def distance_from_result(weights: Samples) -> float:
            return math.sqrt(sum(np.square(weights[name] - self.last[name]).sum() for name in names))

        is_reset = 0 < RESET_DISTANCE * distance_from_result(self.first) <= distance_from_result(now)
        return not is_reset and not self.is_other_object(model)


TRAININGS: dict[str | tuple[str, str | None], EarlierTraining] = {}
"""The last training of plain loops by its run, and that of trainers by their mailbox and fixed node name."""
_EXEMPT: "weakref.WeakSet[Model]" = weakref.WeakSet()


def name_mailbox(mailbox: str | os.PathLike[str] | Mailbox) -> str:
    """Return a key that tells a mailbox from the others of this process: its URL, and for one in memory its id."""
    url = os.fspath(mailbox) if isinstance(mailbox, str | os.PathLike) else mailbox.url
    return f"{url}#{id(mailbox)}" if isinstance(mailbox, MemoryMailbox) else url  # names may repeat


def allow_new_model(model: Model) -> None:
    """Exempt ``model`` from the :class:`NewModelGuard`, because a plugin or a job's finder has chosen its run."""
    _EXEMPT.add(model)


class NewModelGuard:
    """Stops a plain loop whose new model has got, by joining, the weights that this process has trained before.

    That happens if a sweep uses one mailbox for all its models. A program may also join only to read the merged model,
    so the error comes with the first step. The session calls the methods in the order in which they are defined.

    Args:
        model: The session's model.
        node: The node's name if the user has set one. It then returns to its run on purpose, and isn't checked.
    """

    def __init__(self, model: Model, node: str | None) -> None:
        self._model = model
        self._node = node
        self._run = ""
        self._reused_url = ""
        self._before_join: Samples = {}
        self._at_start: Samples = {}

    def before_join(self) -> None:
        """Sample the weights that the program has given the model, before joining overwrites them."""
        self._before_join = self._sample() if TRAININGS else {}

    def after_join(self, run: str, url: str, *, is_resumed: bool) -> None:
        """After joining, find out whether a new model has got the weights of this process's earlier training.

        Args:
            run: The id of the run.
            url: Its address.
            is_resumed: Whether the session continues from a saved state. Then the model doesn't count as new.
        """
        earlier = TRAININGS.get(run)
        self._run = run
        self._at_start = self._sample() if earlier is None else earlier.first
        # A mailbox in memory is there to let one process act as several nodes.
        if earlier is None or is_resumed or url.startswith("memory:") or read_switch(JOIN_ANYWAY, os.environ):
            return
        if not earlier.has_trained(self._model, self._before_join):
            self._reused_url = url

    def check_step(self) -> None:
        """Raise :class:`ConfigurationError` if the model is new, but has got the weights of an earlier training."""
        if url := self._reused_url:
            raise ConfigurationError(
                f"This model is new, but joining gave it the weights that this program has trained before at {url}.",
                f"Give each model its own mailbox, for example {suggest_url(url)}. To continue that training, call "
                f"load_latest(model, mailbox=...) before you join, or set {JOIN_ANYWAY}=1.",
            )

    def finish(self) -> None:
        """Remember the weights before and after this training, to check later sessions of the process in this run."""
        if self._at_start:
            TRAININGS[self._run] = EarlierTraining(first=self._at_start, last=self._sample())

    def _sample(self) -> Samples:
        """Return a few values of each trained tensor, or an empty dict if this model isn't checked."""
        adapter = getattr(self._model, "mirrored", self._model)
        if self._node is not None or self._model in _EXEMPT:
            return {}
        return sample_module(adapter, find_module(adapter))
