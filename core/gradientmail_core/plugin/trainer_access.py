"""The two classes that a plugin implements, so that a :class:`Training` can take its trainer through a run."""

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext

from gradientmail_core.adapters.description.initial_weights import Samples
from gradientmail_core.plugin.past import Past
from gradientmail_core.plugin.stages import TrainerStages
from gradientmail_core.protocol.training_records import Identity
from gradientmail_core.session.driver.driver import Driver, JobPlan
from gradientmail_core.session.driver.evaluator import Evaluator
from gradientmail_core.session.driver.shared_log import SharedLog
from gradientmail_core.session.processes import NodeProcesses
from gradientmail_core.session.runtime.remote_checkpoint import Checkpointable
from gradientmail_core.session.session import Session


class JobLoop(ABC):
    """Makes a trainer's loop train its share of a job. Each plugin subclasses this, for ``split_work``.

    Before each step, the subclass takes a turn from its :class:`Driver`: it trains the turn's batches, runs only the
    schedule and hooks of another node's step, or jumps ahead. It keeps the trainer's counters at ``driver.position``,
    the steps of all nodes together.

    :class:`Training` calls the methods, on the training thread of all processes, in this order:

    1. :meth:`describe`, :meth:`find_script_hooks`, :meth:`adopt` and :meth:`begin`, while the node joins.
    2. :meth:`after_own_step` after each step that this node has trained, and :meth:`wait_at_end` after the last one.
    3. :meth:`close` when the node leaves, also after an error.
    """

    driver: Driver
    """Says what the loop does next. :class:`Training` sets it after the first :meth:`describe`."""
    evaluator: Evaluator | None = None
    """Runs the trainer's evaluations, if it has any. The job schedules them if ``driver.evaluations`` is set."""
    log: SharedLog | None = None
    """Turns the trainer's logs into those of the job, if it has any. It must exist after :meth:`adopt`."""

    @abstractmethod
    def describe(self) -> JobPlan:
        """Return the job's length, its batches, the trainer's step, and when the trainer logs, evaluates and saves.

        This is called again whenever the job continues in another run, so ``driver`` exists only from the second call
        on.
        """

    def adopt(self) -> None:  # noqa: B027  # not every trainer has to
        """Adapt the trainer to the length in ``driver.job``, and set ``evaluator``. Does nothing by default.

        This is called once, when the job has accepted the node. The job may have a few steps more or fewer than
        :meth:`describe` proposed, because the first node's length counts.
        """

    def begin(self) -> None:
        """Wait until the job has work for this node. Subclasses also move the trainer to the job's position.

        This is the last call of the join. The trainer isn't ready for evaluations yet, so none may run here.
        """
        self.driver.wait_for_work()

    def after_own_step(self) -> None:  # noqa: B027  # as above
        """Correct the trainer's counters, before the driver learns that this node's step has ended.

        The session has counted the step by then, unless the optimizer has skipped it.
        """

    def wait_at_end(self) -> None:
        """After the node's last step, wait until the job ends, or until another step turns up for this node.

        That happens if another node crashes. A subclass must then keep its trainer from stopping.
        """
        self.driver.wait_for_end()

    def note_failure(self, error: BaseException) -> None:  # noqa: B027  # as above
        """Report what the launcher should know of an ``error`` that ends the training. The plugin calls this itself."""

    def keep_alone(self, reason: str) -> None:
        """After the join, let only one machine train. ``reason`` says why, and what to change."""
        self.driver.admission.keep_alone(reason)

    def find_script_hooks(self) -> list[str]:
        """Return the names of the script's own hooks that run between steps, whose effects the plugin doesn't know.

        With any, every node makes each evaluation by default, and a node that joins late warns that they have missed
        steps.
        """
        return []

    def close(self) -> None:
        """Release the loader's workers and stop the driver. Subclasses also undo their changes to the trainer."""
        self.driver.leave()
        if self.log is not None:
            self.log.close()


class TrainerAccess(ABC):
    """Describes a trainer to :class:`Training`, and changes it on request. Each plugin subclasses this.

    A plugin makes one for each training, and passes it to :meth:`Training.join`. The methods are called on the training
    thread. All processes of the node get the same calls, unless a method says otherwise. All steps are optimizer steps.

    A *stage* is one run in the mailbox. A training continues in a new stage when more parameters become trainable.
    """

    module: object
    """The trainer's model. Later trainings of the process are compared with this object."""
    adapter: object = None
    """The model's adapter in this process, which knows the trainer's optimizers."""
    checkpoint: Checkpointable | None = None
    """Reads and restores the trainer's state for remote checkpoints, in the current stage."""
    restores_later_stages = False
    """Whether a restart would restore ``checkpoint`` although its stage isn't the first."""
    handles_sigterm = False
    """Whether the trainer has its own handler for SIGTERM. Otherwise :class:`Training` installs one."""
    sets_seed = False
    """Whether the trainer seeds the generators itself, after the script has made its model."""

    @abstractmethod
    def open_stage(self) -> NodeProcesses:
        """Return the node's processes, with an adapter of the model, for the run that the node is about to join.

        The adapter must contain all parameters that are trainable now, or were in an earlier stage. This is called
        before each join, so it may be called several times in one training.
        """

    @abstractmethod
    def sample_weights(self) -> Samples:
        """Return a few values of each trained tensor, by name. They tell a new model from a trained one."""

    @abstractmethod
    def count_steps(self) -> tuple[int, int | None]:
        """Return the trainer's current step, and the step at which it ends, or None if that is unknown."""

    @abstractmethod
    def make_job(self) -> JobLoop:
        """Return the loop that trains this node's share of the job. Called once, and only with ``split_work``.

        By then the run is joined, and a remote checkpoint is restored.
        """

    @abstractmethod
    def skip_to(self, step: int) -> None:
        """Move the trainer's counters and schedules forward to ``step``, without training.

        This is called only without ``split_work``, if the run is further than the trainer.
        """

    @abstractmethod
    def tell(self, text: str) -> None:
        """Show a message to the user. Every process may call this, so show it on the first process only."""

    def identify(self) -> Identity:
        """Return the settings that tell this job from other trainings in the mailbox. Called on rank 0 only.

        Fill in ``settings``, ``details`` and ``circumstances``. The step, the weights and the command are added for
        you.
        """
        return Identity()

    def find_data(self) -> object:
        """Return the training loader or dataset, or None. Called on rank 0 only.

        Its samples tell this job from other trainings in the mailbox.
        """
        return None

    def make_past(self) -> Past:
        """Return the object that passes a checkpoint's best models and early stopping state between machines."""
        return Past()

    def find_run_step(self, node: Session, stages: TrainerStages) -> int:
        """Without ``split_work``, return the trainer's step at which the run is, or 0 to stay at the current one.

        If the result is ahead of the trainer, :meth:`skip_to` gets it.
        """
        return 0 if stages.is_repeated else stages.find_run_step(node)

    def find_newly_trainable(self) -> list[str]:
        """Return the names of the parameters that became trainable since :meth:`open_stage`.

        If there are any, the node leaves its run, and continues in a new stage that merges them too.
        """
        return []

    def unfreeze(self, names: list[str]) -> bool:
        """Make the parameters trainable that the job's other nodes have unfrozen, for a node that joined late.

        Returns:
            False if that isn't possible, for example because some of them don't exist yet. The node then stays in its
            stage.
        """
        return False

    def note_start(self) -> None:  # noqa: B027  # as above
        """Note the script's state for trial steps. It is called once for a job, before its first run is joined."""

    def check_model(self, driver: Driver, *, has_hooks: bool) -> None:  # noqa: B027  # as above
        """Leave the job to one machine if sharing it treats the model differently than one machine would.

        This is called after the node's first few steps beside other nodes. It does nothing by default.

        Args:
            has_hooks: Whether the script has hooks of its own, see :meth:`JobLoop.find_script_hooks`.
        """

    def is_stopping(self) -> bool:
        """Return whether the trainer's own handler has received SIGTERM. The node then doesn't wait for others."""
        return False

    def waiting(self) -> AbstractContextManager[None]:
        """Return a context that is entered whenever the node may wait for other nodes or for the store.

        A trainer with its own signal handler can use it to make these waits interruptible.
        """
        return nullcontext()
