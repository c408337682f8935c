"""The base class of the two ways in which a ``Trainer`` takes part in a run: with ``split_work``, and without."""

from collections.abc import Callable, Mapping
from typing import Any

from transformers import TrainerControl, TrainerState

from gradientmail_core.plugin.torch import do_nothing
from gradientmail_hf.internals import Method
from gradientmail_hf.local_checkpoint_file import Progress
from gradientmail_hf.trainer_access import HfAccess


class TrainingMode:
    """The hooks in which a shared job (``TrainerJob``) differs from a training with ``SeparateSteps``.

    The ``TrainerRun`` has one for each training. The callback and the wrappers of the trainer's methods call
    its hooks on the training thread. The defaults leave the trainer as it is, so this class itself serves a trainer
    that hasn't joined a run.
    """

    is_following = False
    """Whether another node has trained the current step, so that only its hooks run here."""

    @property
    def shares_evaluations(self) -> bool:
        """Whether the nodes make their evaluations together, so that this one must stay for the last result."""
        return False

    @property
    def has_short_epoch(self) -> bool:
        """Between epochs: whether a hook has ended the last epoch early, which a shared job doesn't support."""
        return False

    @property
    def awaits_log(self) -> bool:
        """Whether the trainer is about to log something that the other nodes need, so that this one must stay."""
        return False

    # -- joining and leaving -------------------------------------------------------------------------------

    def after_join(self, access: HfAccess, node_name: str, progress: Progress | None) -> None:
        """Called right after the node has joined. ``progress`` is from the checkpoint that the trainer resumes from."""

    # -- the trainer's events ------------------------------------------------------------------------------

    def prepare_callbacks(self, hook: str, control: TrainerControl) -> None:
        """Called right before the trainer's other callbacks get the step or epoch event named ``hook``."""

    def on_train_begin(self, state: TrainerState) -> None:
        """Called after the join, right before the trainer's other callbacks get ``on_train_begin``."""

    def on_epoch_begin(self) -> None:
        """Called at the beginning of each epoch, while the node is in a run."""

    def on_step_begin(self, state: TrainerState) -> None:
        """Called at the beginning of each step, also of one that another node has trained."""

    def on_step_end(self, state: TrainerState, control: TrainerControl, parts: Mapping[str, object]) -> None:
        """Called after each step in a run, once it is counted. ``parts`` are the event's keyword arguments."""

    def on_epoch_end(self) -> None:
        """Called at the end of each epoch, unless the node leaves the run there."""

    def on_train_end(self) -> None:
        """Called at the end of the training, after the node has left the run."""

    # -- the trainer's methods -----------------------------------------------------------------------------

    def run_epoch(self, original: Method, args: tuple[object, ...], kwargs: Mapping[str, object]) -> object:
        """Train an epoch in place of the trainer's ``_run_epoch``. By default, call that ``original`` unchanged."""
        return original(*args, **kwargs)

    def pass_log(self, original: Method, control: TrainerControl, logs: dict[str, Any]) -> object:
        """Give ``logs`` to the callbacks. By default, call the ``original`` event, which takes only the two."""
        return original(control, logs)

    def before_batch(self) -> None:
        """Called right before the forward pass of each training batch."""

    def run_due_evaluation(self, evaluate: Callable[[], object], *, is_start: bool) -> object:
        """Make an evaluation that the trainer's loop asks for, and return its metrics. By default, just ``evaluate``.

        ``is_start`` is True for the evaluation of ``eval_on_start``.
        """
        return evaluate()

    def watch_end(self) -> Callable[[], None]:
        """Before the callbacks get ``on_train_end``, return a function to call after them; by default a no-op."""
        return do_nothing
