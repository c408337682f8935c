"""Follows the trainings of a callback or a strategy from one stage to the next."""

import os

from gradientmail_core.adapters.description.initial_weights import Samples
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.session.node_session import NodeSession
from gradientmail_core.session.stages.earlier_trainings import EarlierTrainings, Recipe
from gradientmail_core.session.stages.stage import EXTENDING, STARTING_OVER, Stage


class TrainerStages:
    """The stage of a trainer with this ``mailbox`` and fixed ``node`` name. Steps are those of the trainer.

    Without a mailbox, there is one stage, and no training is remembered.
    """

    def __init__(
        self, mailbox: str | os.PathLike[str] | Mailbox | None, node: str | None, secret: str | os.PathLike[str] | None
    ) -> None:
        self.current = Stage()
        self.is_repeated = False
        """Whether the trainer counts steps again that it has made in this run. Then it doesn't follow the run."""
        self.is_further = False
        """Whether this process has trained in the run before."""
        self.is_next: bool | None = None
        """Whether it leaves the last training of this process behind; None if there is none."""
        self._earlier = None if mailbox is None else EarlierTrainings(mailbox, node, secret)
        self._last_step = 0
        self._recipe: Recipe | None = None

    def choose(
        self,
        saved: Stage | None,
        model: object,
        weights: Samples,
        step: int,
        *,
        from_checkpoint: bool,
        is_job: bool,
        recipe: Recipe | None = None,
    ) -> str | None:
        """Choose the stage of a training that begins, and return what its user must be told.

        For the arguments, see :meth:`EarlierTrainings.choose_start`.
        """
        if self._earlier is None:
            return None
        start = self._earlier.choose_start(
            saved, model, weights, step, from_checkpoint=from_checkpoint, is_job=is_job, recipe=recipe
        )
        if start is None and saved is None and not self.current.number:
            self.current = self._earlier.find_interrupted_stage()
        elif start is not None:
            self.current = start.stage
            self._earlier.note_first_stage(start.stage)
        else:
            self.current = saved or self.current
        self._last_step = start.last_step if start is not None else self._last_step
        self.is_repeated, self._recipe = step < self._last_step, recipe
        self.is_further = start is not None and not start.is_new
        self.is_next = None if start is None else start.is_new or start.is_next_job
        if start is None:
            return None
        return STARTING_OVER if start.is_new else EXTENDING if start.is_extended else None

    def begin(self, weights: Samples) -> None:
        """Note that the training has joined its run, and has got these ``weights``."""
        if self._earlier is not None:
            self._earlier.begin(weights)

    def advance(self, step: int) -> None:
        """Go on to the next stage, because parameters became trainable."""
        self.current = self.current.next(step)

    def find_run_step(self, node: NodeSession) -> int:
        """Collective. Return the trainer's step at which the run is."""
        return self.current.first_step + node.run_on_leader(lambda session: session.global_step)

    def finish(self, step: int, model: object, weights: Samples) -> None:
        """Note that the training has ended."""
        self._last_step = step
        if self._earlier is not None:
            self._earlier.finish(self.current, step, model, weights, self._recipe)

    def interrupt(self, model: object) -> None:
        """Note that a training without other nodes was aborted."""
        if self._earlier is not None:
            self._earlier.interrupt(self.current, model)
