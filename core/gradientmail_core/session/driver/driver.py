"""Tells a loop what comes next in a shared job: train a step, follow one, jump, or end."""

import base64
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TypeVar

from gradientmail_core.adapters.data.batch_source import BatchSource
from gradientmail_core.algorithms.job.rate import Scaling
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import logger
from gradientmail_core.job.position import Interval
from gradientmail_core.job.saving import Saving
from gradientmail_core.job.share import Step, Work
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.trainer_profile import TrainerProfile
from gradientmail_core.session.driver.admission import Admission, describe_settings
from gradientmail_core.session.driver.buffers import Buffers
from gradientmail_core.session.driver.callback_states import CallbackStates
from gradientmail_core.session.driver.data import JobData
from gradientmail_core.session.driver.evaluator import Evaluator
from gradientmail_core.session.driver.frameworks import JobFrameworks
from gradientmail_core.session.driver.kept_state import KeptState
from gradientmail_core.session.driver.session_job import OnLeader, SessionJob
from gradientmail_core.session.driver.shared_evaluations import SharedEvaluations
from gradientmail_core.session.driver.step_proof import StepTrial
from gradientmail_core.session.driver.step_rates import StepRates
from gradientmail_core.session.outputs.idle_start import IDLE_START
from gradientmail_core.utils.loaded_files import LOADED_FILES

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class JobPlan:
    """A trainer's description of its training, with which a :class:`Driver` opens a shared job.

    Attributes:
        job: The number of optimizer steps, and the length of an epoch.
        source: Gives the batches of each step.
        intervals: When the trainer logs, evaluates and saves. The step counter stops there instead of jumping over.
        position: The trainer's step counter at the start, such as the step of its checkpoint.
        is_restored: Whether the trainer has loaded a checkpoint, for trainers whose counter always begins at 0.
        saving: The trainer's checkpoint schedule, by which the run keeps merged models. None for the default.
        block_steps: How many consecutive steps one node should train in a row.
        profile: The trainer's framework and optimizer. With it, trainers of another framework can share the job.
        trial: Repeats the script's step, so that machines can compare it; None if that isn't possible.
        obstacle: If only one machine may train this job, sentences that say why, and what to change.
    """

    job: Job
    source: BatchSource
    intervals: Sequence[Interval]
    position: int = 0
    is_restored: bool = False
    saving: Saving | None = None
    block_steps: int = 1
    profile: TrainerProfile | None = None
    trial: StepTrial | None = None
    obstacle: str = ""


@dataclass(frozen=True, slots=True)
class Train:
    """The turn in which the loop trains one optimizer step on ``batches``, and then calls ``Driver.finish_step``.

    Attributes:
        before: The driver's ``position`` before this turn. It has now moved to the step's end, though after another
            node's crash it may stand still.
        number: The step's index in the job, which decides its batches.
        count: How many batches the step has.
        batches: The batches, which are loaded as they are read.
    """

    before: int
    number: int
    count: int
    batches: Iterator[object]


class Follow:
    """The turn in which the loop runs its schedule and hooks, without training, for a step of another node.

    That step ends at the driver's ``position``.
    """


class Jump:
    """The turn in which the loop moves its counters to the driver's ``position``, as if it resumed there."""


class End:
    """The turn in which the loop ends, because the job is complete or was stopped early, or the driver has left."""


Turn = Train | Follow | Jump | End


class Driver:
    """Tells a training loop what to do next in a job whose steps are divided among several nodes.

    A plugin's ``Training``, or ``Session.split`` for a hand-written loop, creates one driver on every process of the
    node. It lasts for the whole training, over all stages (the successive runs of one job)::

        driver.open(on_leader, plan)
        for turn in driver.turns():
            if isinstance(turn, Train):
                for batch in turn.batches: ...
                session.step()
                driver.finish_step()

    The calls come in this order:

    1. :meth:`open`, after the session has joined, and again for each further stage. It creates most attributes.
    2. Optionally :meth:`follow_all_steps` and :meth:`share_evaluations`, once after each ``open``.
    3. :meth:`next_turn` or :meth:`turns`, whenever all hooks of the previous step have run. It blocks while the node
       has no step, and makes the job's evaluations meanwhile.
    4. :meth:`finish_step`, exactly once for each :class:`Train` turn.
    5. :meth:`close` at the end of a stage, or :meth:`leave` when the trainer is done with the driver.

    Call the methods on the training thread. Most are collective: all processes of the node must call them in the same
    order, because rank 0 (the *leader*) decides and sends its answer to the others.

    :meth:`open` raises :class:`RunMismatch` if the run has another job or other data. A method that waits for the run
    raises the node's error if it has failed in the background, and a wait for work leaves the run after SIGTERM.

    Args:
        own_order: Whether GradientMail chooses each step's samples and random numbers. If False, the script looks after
            each node's data, which isn't compared.
        between_steps: Called before each turn. It may open another stage.
        waiting: Returns the context in which the driver waits for a turn.
    """

    def __init__(
        self,
        *,
        own_order: bool = True,
        between_steps: Callable[[], None] | None = None,
        waiting: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._own_order = own_order
        self._between_steps = between_steps
        self._waiting = waiting
        self._last_jump_position: int | None = None
        """Where the last ``Jump`` before the first step went. The loop jumps again if the position moves on."""
        self._has_left = False
        """Whether :meth:`leave` was called. Each further turn is then ``End``."""
        self._has_warned_of_frameworks = False
        """Whether the user was told that the job mixes frameworks, which happens once for all stages."""
        self.admission = Admission()
        """Checks that this node trains as the others do, and lets only one train if the script needs that."""
        self._has_met_others = False
        self._late_obstacle = ""
        self.has_trained = False
        """Whether the loop has had a ``Train`` turn, in any stage."""

    def open(self, on_leader: OnLeader, plan: JobPlan, earlier: StepSet = NO_STEPS, adapter: object = None) -> None:
        """Join the run's job, or create it, and set ``position`` to its progress. Call it once for each stage.

        Args:
            on_leader: Runs a function on rank 0, and returns its result on all processes.
            earlier: The steps that the model contained when the run began, for example from a checkpoint.
            adapter: This process's model adapter, through which its optimizers' learning rates are scaled.

        Raises:
            ConfigurationError: The job has no steps, or the session already shares a job.
            RunMismatch: The run has another job, other data or other settings, or computes another step.
        """
        if plan.job.steps < 1:
            raise ConfigurationError("The job has no steps to share.", "Train on at least one batch.")
        self._on_leader = on_leader
        self._callbacks: CallbackStates | None = None
        """Keeps the states of the script's callbacks in the run; None unless :meth:`share_evaluations` found any."""
        self._resumed_at = plan.position
        """The trainer's own step counter when this stage was opened."""
        self._follows = False
        """Whether the loop gets a ``Follow`` turn for each step of another node."""
        self._pending_work: Work | None = None
        """The leader's last answer. It stays valid until a step ends, or a call may have changed it."""
        self._upcoming: Sequence[int] = ()
        """The steps that the leader has handed out, and that aren't finished."""
        self._leader_position = 0
        """The position that the leader has chosen. A loop that follows catches up with it step by step."""
        self.position = 0
        """The step count that the loop shows: the steps of all nodes; during a ``Train`` turn, up to its end.

        It reaches ``job.steps`` with this node's last step. If another step turns up after that, because a node has
        crashed, it goes back by one.
        """
        self.stop_step: int | None = None
        """The step after which the job was stopped early, if it was."""
        self.evaluations: SharedEvaluations | None = None
        """The trainer's part in the job's evaluations; None unless :meth:`share_evaluations` has set it up."""
        self.source = plan.source
        """The plan's source of batches."""
        self.state = KeptState(on_leader)
        """Small values of the script that the run keeps for nodes that join later, such as the best score."""
        self.step_rates = StepRates(adapter)
        """Scales the learning rates of this process's optimizers during a step."""
        self.data = JobData(on_leader, plan.source, self.upcoming, plan.position, own_order=self._own_order)
        """Reads each step's batches, and lets the nodes agree on values."""

        # Compare this trainer and its data with those of the job's first node.
        frameworks = JobFrameworks(plan.profile, plan.job, plan.source, self.data) if plan.profile else None
        self._frameworks = frameworks
        """Compares the trainer with those of other frameworks; None if the plan has no profile."""
        self.job = self.data.check(plan.job, frameworks.choose_prefix() if frameworks else "")
        """The job's length and epochs. With packed data, the first node's may differ a little from the plan's."""

        # The run stores the epochs of its first framework. If this one has others, the position stops at these too.
        stored_job = frameworks.translate(self.job) if frameworks else self.job
        epochs = Interval(self.job.epoch_steps)
        intervals = plan.intervals if stored_job == self.job else [*plan.intervals, epochs]
        saving = plan.saving or Saving()
        self._save_intervals = [interval for interval in (*saving.intervals, epochs) if interval.every > 0]
        """The checkpoints and epochs, after which the callbacks' states are stored."""

        def open_share(leader: SessionJob) -> None:
            """Join the job on rank 0."""
            self.step_rates = leader.step_rates  # rank 0 shares its session's
            leader.evaluations.models.saving = saving
            leader.open(stored_job, earlier, plan.position, intervals)
            leader.share.expect_prefetching(self.data.depth)
            leader.share.expect_blocks(plan.block_steps)

        self._ask(open_share)
        is_resumed = plan.position > 0 or plan.is_restored
        self.admission.keep_alone(plan.obstacle or getattr(adapter, "find_obstacle", str)())
        settings = describe_settings(adapter, plan.profile, is_resumed=is_resumed, compares_data=self._own_order)
        self.admission.open(self._ask, self.data, settings, plan.trial, is_over=self._is_job_over())
        self._share_buffers(adapter, has_trained=is_resumed or self.has_trained)
        if self._is_job_over():
            self._guard_files_if_idle()
        else:
            IDLE_START.end()
        if frameworks is not None and frameworks.is_mixed and not self._has_warned_of_frameworks:
            self._has_warned_of_frameworks = True
            text = frameworks.describe_differences()
            on_leader(lambda _: logger.warning("GradientMail: %s", text))

    def _share_buffers(self, adapter: object, *, has_trained: bool) -> None:
        """Let the run keep the buffers that training changes, and load the newest ones into a model that lacks them."""
        watch = getattr(adapter, "watch_buffers", None)
        self.buffers: Buffers | None = watch(has_trained=has_trained) if watch else None
        """The model's buffers that aren't merged; None if it has none, or if each machine keeps its own."""
        if self.buffers is not None:
            self._on_leader(lambda leader: setattr(leader.buffers, "buffers", self.buffers))
            if not self.has_trained:
                self._load_buffers(lambda leader: leader.buffers.fetch_newest(self._resumed_at))

    def _load_buffers(self, fetch: Callable[[SessionJob], bytes]) -> None:
        """Load the buffers that rank 0 gets from ``fetch`` into the model of each process."""
        if self.buffers is not None:
            self.buffers.load(
                base64.b64decode(self._on_leader(lambda leader: base64.b64encode(fetch(leader)).decode()))
            )

    def _is_job_over(self) -> bool:
        """Return whether the job is complete, or was stopped early."""
        return self.stop_step is not None or self.position >= self.job.steps

    def _guard_files_if_idle(self) -> None:
        """At the job's end, keep a command that has trained no step from destroying earlier files."""
        if not self.has_trained:
            IDLE_START.begin()

    def follow_all_steps(self, *, is_founder: bool) -> None:
        """From the loop's first own step on, give it a ``Follow`` turn for each step that another node trains.

        Without this call, ``position`` jumps over these steps.

        Args:
            is_founder: Whether the nodes have waited for each other to start. This one then begins at the job's first
                step, unless it has merged steps already.
        """
        self._follows = True
        self.position = self._resumed_at

        def follow(leader: SessionJob) -> None:
            leader.share.follows = True
            if is_founder:
                leader.share.rewind_to_job_start(self._resumed_at)

        self._ask(follow)

    def turns(self) -> Iterator[Train | Follow | Jump]:
        """Yield the results of :meth:`next_turn` until the job ends. ``End`` itself isn't yielded."""
        while not isinstance(turn := self.next_turn(), End):
            yield turn

    def next_turn(self) -> Turn:
        """Return what the loop does next, and move ``position``. Call it when all hooks of the previous step have run.

        It blocks while the node has no step, and makes evaluations and passes on their results meanwhile. The first
        turn is a ``Jump`` to where the job is, unless the job has ended.
        """
        while self.wait_for_step():
            if not self.has_trained and self._last_jump_position != self.position:
                self._last_jump_position = self.position
                return Jump()
            if self.is_behind:
                self.position += 1
                return Follow()
            turn = self._begin_step()
            if turn is not None:
                return turn
            # The step had no batches. It passes like another node's: with a Follow turn, or else with a Jump.
            if not self._follows:
                return Jump()
        return End()

    def wait_for_step(self) -> bool:
        """Wait until there is a step to train or follow and return True, or return False if the job has ended.

        It runs ``between_steps`` first, and makes evaluations while it waits. It doesn't begin the step.
        """
        if self._has_left:
            return False
        with self._waiting():
            if self._between_steps is not None:
                self._between_steps()
            if self._has_met_others:
                self.admission.keep_alone(self._late_obstacle)
                self.admission.meet_others()
            return not self.wait_for_end()

    @property
    def is_behind(self) -> bool:
        """Whether the loop has yet to follow steps that other nodes have trained, up to an early stop at most."""
        target = self._leader_position if self.stop_step is None else min(self._leader_position, self.stop_step)
        return self.position < target

    def share_evaluations(self, evaluator: Evaluator, tell: Callable[[str], None] = logger.warning) -> None:
        """Let ``evaluator`` take part in the job's evaluations, and let the run keep its callbacks' states.

        It sets ``evaluations``, unless trainers of another framework make them. A node that hasn't trained yet gets the
        callbacks' stored states.

        Args:
            tell: Shows a message to the user.

        Raises:
            RunMismatch: Another framework makes the evaluations, and this script decides something by their results.
        """
        if self._frameworks is not None and not self._frameworks.claim_evaluations(evaluator):
            if evaluator.plan.added or evaluator.plan.find_last(self.job.steps):
                tell(
                    "Machines with another framework make this job's evaluations, and choose its best model. This "
                    "machine evaluates its own weights, which lack the others' latest steps."
                )
            return
        self.evaluations = SharedEvaluations(self.ask_between_steps, evaluator, tell)
        if stateful := evaluator.list_stateful():
            self._callbacks = CallbackStates(self.state, stateful)
            if not self.has_trained:
                if evaluator.resumed_at is None:  # in a later stage, the trainer's counter has moved
                    evaluator.resumed_at = self._resumed_at
                self._callbacks.restore(evaluator.resumed_at, self.stop_step or self.position)
            if evaluator.processes == 1:  # reading a state may need all of them
                self._on_leader(lambda leader: setattr(leader, "leave_state", self._store_last_states))

    def _store_states_if_due(self) -> None:
        """Store the callbacks' states in the run after the node's first step, and each evaluation, save and epoch.

        Nodes that join later continue from these states.
        """
        callbacks = self._callbacks
        if callbacks is None or self.evaluations is None or not self.has_trained:
            return
        last = max(
            [self.evaluations.last_step, *(interval.last_until(self.position) for interval in self._save_intervals)]
        )
        is_due = callbacks.stored_step is None or callbacks.stored_step < min(last, self.position)
        if is_due and self.position < self.job.steps:  # the hooks of the last step run after the wait for the end
            callbacks.store(self.position)

    def _store_last_states(self, leader: SessionJob, seconds: float) -> None:
        """On rank 0 of a node that has trained and is leaving, store the callbacks' states within ``seconds``."""
        if self._callbacks is not None and self.has_trained:
            self._callbacks.store_last(leader, self.position, seconds)

    def wait_for_end(self) -> bool:
        """Wait until the job has ended and return True, or return False as soon as there is a step to train or follow.

        Meanwhile it makes evaluations and passes on their results. Unlike :meth:`wait_for_step`, it doesn't run
        ``between_steps``, so it may be called before the last step's hooks.
        """
        if self._pending_work is not Work.FINISH:
            self._store_states_if_due()
        while (work := self.wait_for_work()) in (Work.EVALUATE, Work.DECIDE):
            assert self.evaluations is not None, "such work needs a plan"
            self.evaluations.carry_out(work)
        return work is Work.FINISH

    def wait_for_work(self) -> Work:
        """Block until the node has something else to do than rest, and return that work without doing it.

        Further calls return the same work until it is done. When the job has ended, this calls :meth:`close`.
        """
        self.data.catch_up()
        while not self.is_behind:
            if self._pending_work is not None and self._pending_work is not Work.FOLLOW:
                return self._pending_work
            self._pending_work = Work(self._ask(SessionJob.wait_for_work))
            if self._pending_work is Work.FINISH:
                self.admission.tell_reason_of_others()
                self.admission.close()
                self._load_buffers(lambda leader: leader.buffers.agree(self.stop_step or self.job.steps))
                self._guard_files_if_idle()
                self.close()
        return Work.FOLLOW

    def _begin_step(self) -> Train | None:
        """Begin this node's next step, move ``position`` to its end, and return its ``Train`` turn.

        If the step has no batches, it is finished at once, like a step of another node, and the result is None.
        """
        if self._callbacks is not None:
            self._callbacks.begin_step(self.position)
        IDLE_START.end()  # a step may turn up after the job seemed over
        LOADED_FILES.stop()
        before = self.position
        had_trained = self.has_trained
        step = Step(*self._ask(SessionJob.begin_step))
        self.position = step.position
        self.has_trained = True
        self.step_rates.begin_step(Scaling(*step.scaling))  # other processes get a list
        read = self.data.begin_step(step.number)
        if read.count:
            return Train(before, step.number, read.count, read.batches)

        # A sampler has fewer batches than it has announced.
        self.finish_step()
        if self.position == self.job.steps:  # a trainer leaves when it gets there
            self.wait_for_end()
        self.has_trained = had_trained
        self.position = min(before, self.position) if self._follows and had_trained else self._leader_position
        return None

    def finish_step(self) -> None:
        """End the step of a ``Train`` turn: restore the learning rates, and report the step to the job.

        Call it once for each such turn, after ``session.step()``. Call it too if the optimizer has skipped the step.
        """
        if self._callbacks is not None:
            self._callbacks.finish_step()
        self.step_rates.end_step()
        self._pending_work = None
        self.data.finish_step()
        self._ask(SessionJob.finish_step)

    def announce_next_stage(self) -> None:
        """Give back this node's untrained steps, and wait for the other nodes' last ones, before it changes the stage.

        A stage is a further run of the same job. The first node there begins it with its own model.
        """
        self._on_leader(SessionJob.end_stage)

    def find_done_steps(self) -> StepSet:
        """Return the job's steps that are merged into this node's model, including those from before the run."""
        ranges = self._on_leader(lambda leader: leader.share.done.ranges)
        return StepSet(tuple((start, stop) for start, stop in ranges))  # other processes get lists

    def close(self) -> None:
        """Release the data loader's workers, and remove the hooks from the optimizers."""
        self.step_rates.end_step(is_last=True)
        self.data.close()

    def leave(self) -> None:
        """Close the driver for good: drop its references to the trainer, and answer each further turn with ``End``."""
        self._has_left = True
        self._between_steps = None
        self._waiting = nullcontext
        self.admission.close()
        self.close()

    # -- for the source of batches -------------------------------------------------------------------------

    def upcoming(self) -> Iterator[int]:
        """Yield the numbers of the step in training and of this node's next ones, for a data loader that prefetches.

        It takes further steps from the job as needed, and ends when there is none. Collective.
        """
        drawn: set[int] = set()
        while True:
            drawn.intersection_update(self._upcoming)  # without those that were trained, or went to other nodes
            if drawn.issuperset(self._upcoming):
                self._ask(lambda leader: leader.wait_for(leader.share.take()))
            step = next((step for step in self._upcoming if step not in drawn), None)
            if step is None:
                return
            drawn.add(step)
            yield step

    def ask_between_steps(self, work: Callable[[SessionJob], T], /) -> T:
        """Run ``work`` on rank 0 between two steps, and return its result on all processes.

        ``work`` may rest or evaluate, so the node's next work is chosen again afterwards, unless the job has ended.
        """
        if self._pending_work is not Work.FINISH:
            self._pending_work = None
        return self._ask(work)

    def _ask(self, work: Callable[[SessionJob], T]) -> T:
        """Run ``work`` on rank 0 and return its result on all processes, which also get the job's state after it.

        That updates ``position``, ``stop_step`` and the upcoming steps.
        """

        def ask(leader: SessionJob) -> tuple[T, int, Sequence[int], int | None, tuple[bool, str]]:
            share = leader.share
            return work(leader), share.position, share.upcoming, share.stop_step, leader.read_company()

        result, self._leader_position, self._upcoming, self.stop_step, company = self._on_leader(ask)
        self._has_met_others, self._late_obstacle = company
        if self._follows and self.has_trained:  # only turns move such a loop forward
            self.position = min(self.position, self._leader_position)
        else:
            self.position = self._leader_position
        return result
