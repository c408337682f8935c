"""Tracks which stage, or run within the mailbox, the trainings of a callback or a strategy belong to."""

import os
import sys
import weakref

from gradientmail_core.adapters.description.initial_weights import Samples
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.session.admin.download import open_read_only
from gradientmail_core.session.runtime.algorithm_dispatch import Algorithm
from gradientmail_core.session.runtime.borrowed_mailbox import resolve_mailbox
from gradientmail_core.session.session import Session
from gradientmail_core.session.trainings.earlier_trainings import (
    TRAININGS,
    EarlierTraining,
    Recipe,
    name_mailbox,
)
from gradientmail_core.session.trainings.stage import EXTENDING, STARTING_OVER, Stage
from gradientmail_core.utils.launch_environment import is_launched

_NOTHING = EarlierTraining(has_ended=False)
"""Stands for the earlier training if there is none."""


class TrainerStages:
    """Tracks which stage a plugin trains in, over all trainings of one callback or strategy.

    A stage is one run in the mailbox. A new one begins when parameters are unfrozen, or when the process trains another
    model. For each training, :class:`Training` calls :meth:`choose`, :meth:`begin`, and then :meth:`finish` or
    :meth:`interrupt`. All steps are counted as the trainer counts them.

    Args:
        mailbox: The trainer's mailbox. With None there is only one stage, and no training is remembered.
        node: The node's name if the user has set one. Nodes with different names have separate histories.
        secret: The run's secret.
    """

    def __init__(
        self, mailbox: str | os.PathLike[str] | Mailbox | None, node: str | None, secret: str | os.PathLike[str] | None
    ) -> None:
        self.current = Stage()
        """The stage that the trainer is in, or joins next."""
        self.is_repeated = False
        """Whether the trainer counts steps again that it has made in this run. Then it doesn't follow the run."""
        self.is_further = False
        """Whether this process has trained in the run before."""
        self._follows_training = False
        self.adopted_algorithm: Algorithm | None = None
        """The algorithm taken from the last run, if the script names none. This node may create the next stage."""
        self.is_unshared = False
        """Whether a lone node has left its job, so that this stage and all later ones run without ``split_work``."""
        self._mailbox = mailbox
        self._secret = secret
        self._key = None if mailbox is None else (name_mailbox(mailbox), node)
        self._own_training: EarlierTraining | None = None
        self._first_weights: Samples = {}
        self._last_step = 0
        self._recipe: Recipe | None = None

    def __getstate__(self) -> dict[str, object]:
        """Return the attributes for pickling, without this callback's own last training."""
        return vars(self) | {"_own_training": None}  # a weak reference can't be pickled

    def choose(
        self,
        saved: Stage | None,
        model: object,
        weights: Samples,
        step: int,
        *,
        from_checkpoint: bool,
        recipe: Recipe | None = None,
    ) -> str | None:
        """Set ``current`` to the stage of a training that begins, and note how it relates to the last training.

        A shared job's route replaces that stage with its own choice.

        Args:
            saved: The stage in the trainer's checkpoint, if it has one.
            model: The trainer's model.
            weights: A few values of each trained tensor.
            step: The trainer's step.
            from_checkpoint: Whether the trainer has loaded a checkpoint.
            recipe: The training's ``max_steps`` and a digest of its settings, if known.

        Returns:
            A message for the user if the training starts over or extends a finished run, otherwise None.
        """
        if self._key is None:
            return None
        earlier, has_same_callback = self._recall_last_training(self._key)
        self._recipe = recipe
        self._follows_training = earlier.has_ended
        self.is_further = False
        notice = None
        if earlier.has_ended:
            self.current = saved or earlier.stage
            earlier_steps = earlier.step if has_same_callback else 0
            # A checkpoint's weights aren't compared: all nodes must decide alike, also if some loaded their best model.
            is_continued = step >= earlier_steps if from_checkpoint else earlier.has_trained(model, weights)
            # Running the same code again with a higher max_steps is how users continue a finished run.
            is_rerun = not has_same_callback and earlier.is_other_object(model)
            is_extended = is_rerun and recipe is not None and recipe.extends(earlier.recipe)
            self.is_further = is_continued or is_extended
            self._last_step = earlier_steps if is_continued else 0
            if not self.is_further:
                self.current = earlier.stage.next(step)
            if not is_continued:
                notice = EXTENDING if is_extended else STARTING_OVER
        elif saved is not None or not self.current.number:
            self.current = saved or earlier.stage
        self.is_repeated = step < self._last_step
        return notice

    def _recall_last_training(self, key: tuple[str, str | None]) -> tuple[EarlierTraining, bool]:
        """Return this process's last training at the mailbox, and whether this callback has ended it.

        Another callback's training is forgotten if the user has emptied the mailbox since.
        """
        own_training = self._own_training
        self._own_training = None
        earlier = TRAININGS.get(key, _NOTHING)
        if own_training is not None and not earlier.has_ended:  # another node of this process has begun meanwhile
            earlier = own_training
        # Under gradientmail run, the script has no callback that it could use again.
        if earlier is own_training or (earlier.has_ended and is_launched()):
            return earlier, True
        if (earlier.has_ended or earlier.stage.number) and not self._has_run():
            self._remember(_NOTHING)
            return _NOTHING, False
        return earlier, False

    def _remember(self, training: EarlierTraining) -> None:
        """Store ``training`` as this process's last one at the mailbox, where other callbacks find it too."""
        if self._key is not None:
            TRAININGS[self._key] = training

    def _has_run(self) -> bool:
        """Return whether the mailbox still contains a run. The user may have emptied it since the last training."""
        assert self._mailbox is not None, "nothing is remembered without one"
        try:
            store = resolve_mailbox(self._mailbox)
        except ConfigurationError:  # the session reports it
            return False
        with open_read_only(store, "reader", secret=self._secret) as (loop, host):
            return loop.run(find_run(host)) is not None

    def begin(self, weights: Samples) -> None:
        """Note that the training has joined its run, with a sample of the ``weights`` that it starts from."""
        self._first_weights = weights
        if self._follows_training:
            self._remember(EarlierTraining(self.current, has_ended=False))

    def advance(self, step: int) -> None:
        """Move ``current`` to the next stage, which begins at the trainer's ``step``."""
        self.current = self.current.next(step)

    def find_run_step(self, node: Session) -> int:
        """Return how far the run is, counted in the trainer's steps over all stages. All processes call this."""
        return self.current.first_step + node.run_on_leader(lambda leader: leader.global_step)

    def finish(self, step: int, model: object, weights: Samples) -> None:
        """Remember the last step, model and weights of a finished training, to compare later trainings with them."""
        self._last_step = step
        self._own_training = EarlierTraining(
            self.current, step, self._first_weights, weights, weakref.ref(model), self._recipe
        )
        self._remember(self._own_training)

    def interrupt(self, model: object) -> None:
        """Note that a training without other nodes was aborted. Call it while the exception is being handled.

        After an error, the training counts as ended, so that no other model continues its run. After Ctrl-C or SIGTERM
        nothing is noted, because users then run the same code again to continue.
        """
        if isinstance(sys.exception(), Exception):
            self._remember(EarlierTraining(self.current, model=weakref.ref(model)))
