"""Takes a trainer through a run: joining, stages, its share of a job, and leaving.

Special cases (Separate steps):

* Without ``split_work``, a node's update is weighted by its tokens, or else its samples. Merges are five steps apart,
  or 1 % of the steps so far, and only two fragments or 128 Mi parameters travel at once. The outer step is up to twice
  as long for nodes that disagree, and 1.3 times that for whitened matrices. If the store is down, nodes continue. A
  faulty update is refused only above 1,000 times the usual norm.
* A late node's ``ReduceLROnPlateau``, manual schedules and streams start from their beginning. A late mlx-lm node
  starts at step 0 if no other node trains, or if its callback has a session and ``args``.
* A second training of the same model continues the run, and so does a new ``Trainer`` whose only change is a higher
  ``max_steps``. In a sweep, give each trial its own ``output_dir``.
* A checkpoint's weights are kept in the fragments that weren't merged since. Its position in the data needs a fixed
  ``node`` name and a seeded sampler, and in Lightning a stream or batch sampler with ``state_dict``.
"""

import math
import os
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial

from gradientmail_core.adapters.data.same_samples import probing_once
from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.events import join_names, logger
from gradientmail_core.plugin.job_end import JobEnd
from gradientmail_core.plugin.job_route import JobRoute
from gradientmail_core.plugin.options import SessionOptions, TrainerOptions
from gradientmail_core.plugin.trainer_access import JobLoop, TrainerAccess
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.training_records import Identity
from gradientmail_core.session.admin.download import load_latest
from gradientmail_core.session.driver.driver import Driver
from gradientmail_core.session.driver.session_job import SessionJob
from gradientmail_core.session.outputs import once
from gradientmail_core.session.outputs.idle_start import IDLE_START
from gradientmail_core.session.participant import Participant
from gradientmail_core.session.processes import NodeProcesses
from gradientmail_core.session.runtime.arrival import Arrival
from gradientmail_core.session.runtime.environment_variables import resolve_min_nodes
from gradientmail_core.session.runtime.joining import check_steps_left
from gradientmail_core.session.runtime.signals import sigterm
from gradientmail_core.session.session import Session
from gradientmail_core.session.trainings.earlier_trainings import Recipe
from gradientmail_core.session.trainings.stage import Stage, describe_next_stage
from gradientmail_core.tensors.model import Model

_UNFROZEN = "unfrozen"
"""The name under which a job's nodes agree on the parameters that its next stage adds."""
_UNSHARED = "unshared"
"""The name under which a lone node notes that it has left the job, and trains on without ``split_work``."""
_SHORT_EPOCH = "hook has ended an epoch early, but split_work must know the batches of each step in advance."
_SHORT_EPOCH_REMEDY = "Shorten the loader instead, or pass split_work=False. Use another mailbox for that."
STAGE_CHECK_STEPS = 25
"""Every this many steps, a node that joined late asks the run whether the others have unfrozen parameters.

Its own hooks may count from its join, and unfreeze too late. During its first steps it asks at each one, because the
others may just be unfreezing at a step that it has missed.
"""
SETTLING_STEPS = 4
"""After this many steps beside other nodes, a script's hooks have run, and a late node has thrown its switches."""


class Training:
    """Takes a plugin's trainer through a run: it joins, counts the steps, changes stages, and leaves.

    A plugin creates one for its callback or strategy, keeps it for all trainings, and forwards the trainer's hooks:

        training.join(access, name)
        for each step (in a job, for each of the driver's turns to train):
            has_merged = training.step()  # unless the optimizer has skipped the step
            training.finish_step(may_unfreeze=has_merged)
        training.finish(access)  # after an exception: training.abort(error)

    This class calls back into the plugin through :class:`TrainerAccess`, and with ``split_work`` through
    :class:`JobLoop`. When more parameters become trainable, it leaves the run and joins a new one (a *stage*) in the
    same mailbox.

    All methods run on the training thread. All processes of a node call them in the same order, except for
    :meth:`abort`, :meth:`ask`, and those that never communicate. A method that communicates can raise what the
    :class:`Session` raises, such as :class:`SessionFailed`. The plugin must then call :meth:`abort`.

    Attributes:
        node: The node's session while the trainer is in a run, otherwise None. Each stage has a new one.
        job: The plugin's loop while the trainer shares a job, otherwise None.
    """

    def __init__(self, options: TrainerOptions) -> None:
        self._options = options
        self._stages = options.stages
        self._trainer: TrainerAccess | None = None
        self._name: str | None = None
        self.node: Session | None = None
        self.job: JobLoop | None = None

        # The rest describes the current job.
        self._route: JobRoute | None = None
        self._first_step = 0
        """The step after which the job begins: 0, or that of a checkpoint."""
        self._resumed_at: int | None = None
        """The trainer's own step when it joined. None once the node has caught up with the job."""
        self._joined_at = 0
        """The job's step when the node had caught up."""
        self._has_hooks = False
        """Whether the script has hooks of its own that run between steps."""
        self._has_late_hooks = False
        """Whether those hooks have missed the job's first steps."""
        self._shared_steps = 0
        """The steps that this node has trained since it first skipped a step of another node."""
        self._elders = dict[str, str]()
        """The nodes that trained before this one joined, with their incarnations, or "" where that is unknown."""
        self._end: JobEnd | None = None

    @probing_once()
    def join(
        self,
        trainer: TrainerAccess,
        name: str | None,
        *,
        stage: Stage | None = None,
        saved: object = None,
        from_checkpoint: bool = False,
        recipe: Recipe | None = None,
    ) -> Session:
        """Join the run of this training, or create it, and move the trainer to where the run is.

        The model gets the run's parameters. Each training has its own run in the mailbox. With ``split_work``, this
        also sets up ``job``, and waits until there is work for the node.

        Args:
            trainer: The trainer that is about to train.
            name: The node's name, or None for a random one.
            stage: The stage in the trainer's checkpoint.
            saved: The session's state in the trainer's checkpoint.
            from_checkpoint: Whether the trainer has loaded a checkpoint.
            recipe: Lets a process without ``split_work`` recognize a repeat of its last training with more steps.

        Returns:
            The node's session, which is also stored in ``node``.

        Raises:
            RunFinished: An equal training has finished, or the run has no steps left for this trainer.
            RunMismatch: The run has other settings, or shares another job.
            SchemaMismatch: The run has another model.
            MailboxError: The store can't be used.
        """
        self._trainer = trainer
        self._name = name
        self._end = None
        is_job = self.splits_work

        weights = trainer.sample_weights()
        step, _ = trainer.count_steps()
        notice = self._stages.choose(
            stage, trainer.module, weights, step, from_checkpoint=from_checkpoint, recipe=recipe
        )
        if notice is not None and not is_job:
            trainer.tell(notice)
        if not trainer.handles_sigterm:
            sigterm.exit_on_sigterm()

        if is_job:
            trainer.note_start()
        self._route = None
        if is_job and not isinstance(self._options, SessionOptions):
            self._route = JobRoute(self._options, trainer, saved, self._join_stage)
            with trainer.waiting(), IDLE_START.finding_run():
                self._route.start_hosts(self._start_hosts)
                self._route.join()
        else:
            self._join_without_route(trainer, saved)
        assert self.node is not None, "it has joined"

        self._stages.begin(trainer.sample_weights())
        if is_job:
            self._begin_job(trainer, self.node)
        return self.node

    def _begin_job(self, trainer: TrainerAccess, node: Session) -> None:
        """After the join, set up the plugin's loop and its driver, and wait for the node's first work.

        Raises:
            RunMismatch: The run shares another job.
        """
        route = self._route
        job = trainer.make_job()
        plan = job.describe()
        driver = Driver(own_order=self._options.own_order, between_steps=self._follow_job, waiting=trainer.waiting)
        self._first_step = route.count_earlier(plan.position) if route else plan.position
        with trainer.waiting():
            if route is not None:
                route.wait_for_job()
            driver.open(node.reach_job(), plan, StepSet.between(0, self._first_step), trainer.adapter)
            job.driver = driver
            self.job = job
            if route is not None:
                route.confirm()
            else:  # the user's session has found the run
                node.run_on_leader(lambda leader: leader.note_split(is_over=_is_over(driver)))

            driver.follow_all_steps(is_founder=resolve_min_nodes(self.min_nodes, os.environ) > 1)
            self._resumed_at = plan.position
            self._has_hooks = bool(job.find_script_hooks())
            self._shared_steps = 0
            self._elders = {}
            job.adopt()
            self._open_log(job, StepSet.between(0, self._first_step))
            self._share_evaluations(trainer, job)

            if route is not None and _is_over(driver):
                route.tell_pass()
            job.begin()

    def open(self, trainer: TrainerAccess) -> Session:
        """Set up ``node`` without joining the run, which is enough for an :meth:`evaluation` of the merged model.

        Returns:
            The node's session, which is also stored in ``node``.
        """
        return self._open(trainer, trainer.open_stage(), Arrival())

    def _open(self, trainer: TrainerAccess, processes: NodeProcesses, arrival: Arrival) -> Session:
        """Set ``node`` to a new session for the current stage, and return it. It isn't joined yet."""
        options = self._options
        self._trainer = trainer

        def open_participant(model: Model) -> Participant:
            is_restorable = trainer.restores_later_stages or not self._stages.current.number
            participant = options.make_participant(model, self._name, trainer.checkpoint, is_restorable=is_restorable)
            if not isinstance(options, SessionOptions):  # the user's session searches the mailbox's trainings itself
                participant.arrive(arrival)
            return participant

        self.node = Session.for_trainer(
            processes,
            open_participant,
            load_merged=partial(load_latest, mailbox=options.mailbox, secret=options.run_connection.secret),
            is_stopping=trainer.is_stopping,
        )
        return self.node

    def step(self, *, is_total: bool = False) -> bool:
        """Count a step that the optimizer has made, with the samples from ``node.add_samples``.

        This may write merged parameters into the model, and may wait for other nodes. Call :meth:`finish_step` next.

        Args:
            is_total: Whether each process has counted the samples of all processes, so that they aren't added up.

        Returns:
            Whether merged parameters were written into the model.

        Raises:
            SessionFailed: This node can't take part any longer.
        """
        assert self.node is not None and self._trainer is not None, "join comes first"
        with self._trainer.waiting():
            return self.node.count_step(is_total=is_total)

    def finish_step(self, *, may_unfreeze: bool = False) -> None:
        """End a step, also one that the optimizer has skipped. After the job's last step, wait for the job's end.

        Args:
            may_unfreeze: Outside a job, also call :meth:`follow_unfreezing`. A job does that by itself.
        """
        assert self._trainer is not None, "join comes first"
        if (job := self.job) is None:
            if may_unfreeze:
                self.follow_unfreezing()
            return

        job.after_own_step()
        job.driver.finish_step()
        if job.driver.data.has_jumped:
            self._shared_steps += 1
        if self._shared_steps == SETTLING_STEPS:
            self._trainer.check_model(job.driver, has_hooks=self._has_hooks)

        if job.driver.position == job.driver.job.steps and not self._trainer.is_stopping():
            self.follow_unfreezing()
            if job.log is not None:
                job.log.hurry()
            with self._trainer.waiting():
                if self._is_replaced():
                    self._move_to_checkpoint(self._trainer, job)
                job.wait_at_end()

    def _follow_job(self) -> None:
        """Between two steps, change to another run if the job has moved to a checkpoint, or parameters were unfrozen.

        The driver calls this before each turn. It also ends the last evaluation's hold on the model.
        """
        trainer = self._trainer
        job = self.job
        assert trainer is not None and job is not None, "the driver leaves with them"
        driver = job.driver
        if driver.evaluations is not None:
            driver.evaluations.release()
        if job.log is not None and not driver.is_behind:
            job.log.exchange(driver.position)

        if not driver.is_behind and driver.position < driver.job.steps and self._is_replaced():
            self._move_to_checkpoint(trainer, job)
        if self._resumed_at is not None:
            self._catch_up(trainer, job, self._resumed_at)
        elif self._has_late_hooks and self._is_stage_check_due(driver.position):
            self._follow_stages(trainer, job)
        if self._has_hooks or not driver.is_behind:  # it visits all parameters
            self.follow_unfreezing()

    def _is_stage_check_due(self, position: int) -> bool:
        """Return whether a node that joined late should ask, at this step of the job, for unfrozen parameters."""
        return position < self._joined_at + STAGE_CHECK_STEPS or position % STAGE_CHECK_STEPS == 0

    def _is_replaced(self) -> bool:
        """Return whether the job has left this node's run, for one that begins at another machine's checkpoint."""
        is_joined = self.node is not None and self.node.is_joined
        return is_joined and self._route is not None and self._route.is_replaced()

    def _move_to_checkpoint(self, trainer: TrainerAccess, job: JobLoop) -> None:
        """Drop the job's progress, and continue in the run that begins at another machine's further checkpoint."""
        assert self._route is not None, "only a route is replaced"
        job.driver.close()
        self._route.move()
        step = self._route.count_earlier(0)
        if job.evaluator is not None:
            job.evaluator.decided_step = step
        self._continue_job(trainer, job, StepSet.between(0, step))

    def _follow_stages(self, trainer: TrainerAccess, job: JobLoop) -> None:
        """Unfreeze the parameters that the job's other nodes have unfrozen, and follow them stage by stage."""
        while isinstance(names := job.driver.data.look_up(_UNFROZEN), str):
            if not trainer.unfreeze(names.split()) or not self._change_stage(names.split()):
                break

    def _catch_up(self, trainer: TrainerAccess, job: JobLoop, resumed_at: int) -> None:
        """Before the node's first turn, go to the job's newest stage, and note which nodes were there before.

        If the script's hooks have missed steps, this tells the user.

        Args:
            trainer: The trainer.
            job: The plugin's loop.
            resumed_at: The trainer's own step when it joined.

        Raises:
            ConfigurationError: A lone node has left this job, and trains on without ``split_work``.
        """
        self._follow_stages(trainer, job)
        if job.driver.data.look_up(_UNSHARED):
            raise ConfigurationError(f"In this run, a {_SHORT_EPOCH}", _SHORT_EPOCH_REMEDY)

        self._elders = self._find_elders() if job.driver.position > self._first_step else {}
        self._resumed_at = None
        self._has_late_hooks = job.driver.position > 0 and self._has_hooks
        self._joined_at = job.driver.position
        if job.driver.position > resumed_at and (unknown := job.find_script_hooks()):
            trainer.tell(
                f"This machine joins after step {job.driver.position:,}, as if it resumed there. Earlier steps and "
                f"evaluations don't run again. If your code in {join_names(unknown)} keeps a count, an average or a "
                "best model, that may lack them. A trainer's built-in best model and early stopping aren't affected."
            )

    def _find_elders(self) -> dict[str, str]:
        """Return the nodes that have trained in the job before this one, with the random id of each one's process."""
        assert self.node is not None, "join comes first"
        return self.node.reach_job()(SessionJob.find_elders)

    def follow_unfreezing(self) -> None:
        """If parameters became trainable, leave the run, and continue in a new one that merges them, too.

        Raises:
            RunMismatch: Another node of the job has unfrozen other parameters.
        """
        if self._trainer is not None and self.node is not None and (unfrozen := self._trainer.find_newly_trainable()):
            self._change_stage(unfrozen)

    def continue_unshared(self) -> None:
        """After a hook has ended an epoch early, leave the job, and train on alone without ``split_work``.

        A job must know the batches of each step in advance, so it can't follow such a hook. The trainer gets its own
        loop back, in a new stage. From now on, also in later trainings, :attr:`splits_work` is False and
        :attr:`min_nodes` is 1. The options stay as the user has set them.

        Raises:
            ConfigurationError: Other nodes work on the job, or this node has skipped steps that others trained.
        """
        assert self._trainer is not None and self.job is not None, "only a job plans epochs"
        data = self.job.driver.data
        if data.has_jumped or data.find_progress().has_company:
            raise ConfigurationError(f"A {_SHORT_EPOCH}", _SHORT_EPOCH_REMEDY)

        data.agree(_UNSHARED, True)
        self.conclude()
        self._conclude_log(self.job, ends_stage=True)
        self.job.driver.announce_next_stage()
        self.job.close()
        self.job = None
        self._options.stages.is_unshared = True
        self._change_stage([])
        self._trainer.tell(f"A {_SHORT_EPOCH} This machine continues without it. Others, and a restart, can't join.")

    def _change_stage(self, unfrozen: list[str]) -> bool:
        """Leave the current run with its merged model, and continue in the next stage.

        Args:
            unfrozen: The names of the parameters that became trainable, if that is the reason.

        Returns:
            False if an evaluation has stopped the job early. The node then stays in its run.
        """
        trainer = self._trainer
        node = self.node
        job = self.job
        assert trainer is not None and node is not None, "join comes first"

        # An evaluation that is still under way may stop the job in this stage.
        if job is not None and job.driver.evaluations is not None:
            # A checkpoint may be from a later stage.
            reached = job.driver.position if job.driver.has_trained else len(job.driver.find_done_steps())
            with trainer.waiting():
                job.driver.evaluations.wait_for_results(reached)
            if job.driver.stop_step is not None:
                return False
            with trainer.waiting():
                if not trainer.is_stopping():
                    job.driver.evaluations.conclude()

        # Leave this stage.
        done = StepSet()
        with trainer.waiting():
            if job is not None:
                _check_same_stage(job.driver, unfrozen)
                job.driver.announce_next_stage()
                self._conclude_log(job, ends_stage=True)
                node.run_on_leader(lambda leader: leader.close())
                done = job.driver.find_done_steps()
                job.driver.close()
            node.close()

        # Join the next one.
        self._stages.advance(trainer.count_steps()[0])
        if unfrozen:
            trainer.tell(describe_next_stage(unfrozen))
        if self._route is None:
            self._join_without_route(trainer, None)
        else:
            self._route.enter_next_stage()
        if job is not None:
            self._continue_job(trainer, job, done)
        elif self._route is not None:  # the trainer has got its own loop back
            self._follow_run(trainer)
        return True

    def _continue_job(self, trainer: TrainerAccess, job: JobLoop, done: StepSet) -> None:
        """Continue the job in the run that the node has just joined, whose model contains the steps in ``done``."""
        assert self.node is not None, "it has joined the next run"
        plan = job.describe()
        self._elders = dict.fromkeys(self._elders, "")  # each stage has new incarnations
        plan.source.continue_after(job.driver.source)
        job.driver.open(self.node.reach_job(), plan, done, trainer.adapter)
        job.driver.follow_all_steps(is_founder=False)
        self._open_log(job, done)
        self._share_evaluations(trainer, job)

    def _open_log(self, job: JobLoop, earlier: StepSet) -> None:
        """Connect the trainer's logs to those of the run that the node has joined, which begins after ``earlier``."""
        assert self.node is not None, "join comes first"
        if job.log is not None:
            job.log.open(self.node.reach_job(), job.driver.job.steps, earlier)

    def _conclude_log(self, job: JobLoop, *, ends_stage: bool = False) -> None:
        """Before the node leaves its run, give the trainer the rest of the job's log."""
        driver = job.driver
        if job.log is None or self.node is None or not self.node.is_joined:
            return
        if self.node.run_on_leader(lambda leader: leader.is_joined):  # a signal may have ended it
            is_end = not ends_stage and _is_over(driver)
            position = driver.position if driver.stop_step is None else driver.stop_step
            job.log.conclude(position, is_last=is_end or ends_stage, is_end=is_end)

    def evaluation(self) -> AbstractContextManager[object]:
        """Return the context for an evaluation. Within it, no other node waits for this one.

        With ``evaluate="global"``, the model holds the merged parameters meanwhile. The context does nothing if there
        is no ``node``, or if the job has already loaded the model to evaluate.
        """
        if self.node is None or self.holds_scored_model:
            return nullcontext()
        return self.node.evaluation(committed=self._options.evaluates_committed)

    def conclude(self) -> None:
        """Before the node leaves a job, wait for the last evaluations, and put the best models on this disk.

        Does nothing if the job has no shared evaluations, or after the trainer has got SIGTERM. Safe to call twice.
        """
        trainer = self._trainer
        evaluations = self.job.driver.evaluations if self.job is not None else None
        if trainer is not None and evaluations is not None and not trainer.is_stopping():
            with trainer.waiting():
                evaluations.conclude()
                if self._route is not None and self.node is not None:
                    self._route.restore_best()

    def conclude_log(self) -> None:
        """If the job is over, give the trainer the rest of its log now, and not only when the node leaves."""
        if (job := self.job) is not None and _is_over(job.driver):
            self._conclude_log(job)

    def step_noise(self) -> AbstractContextManager[object]:
        """Return a context for the forward pass, in which Python and NumPy draw different numbers in each step.

        Outside a job it does nothing.
        """
        return nullcontext() if self.job is None else self.job.driver.data.noise

    def get_batch_part(self) -> BatchPart | None:
        """Return which samples of the next global batch are this node's. None if the run has no global batch."""
        return self.node.batch_part if self.node is not None else None

    @property
    def splits_work(self) -> bool:
        """Whether the machines share the trainer's steps: ``split_work``, until :meth:`continue_unshared`."""
        return self._options.split_work and not self._options.stages.is_unshared

    @property
    def min_nodes(self) -> int:
        """How many nodes must be there before the first step: the option, or 1 after :meth:`continue_unshared`."""
        return 1 if self._options.stages.is_unshared else self._options.min_nodes

    @property
    def holds_scored_model(self) -> bool:
        """Whether the model currently holds the merged parameters that one of the job's evaluations scores."""
        return bool(self.job and self.job.driver.evaluations and self.job.driver.evaluations.is_held)

    @property
    def stage_number(self) -> int:
        """The number of the current stage. The run at the mailbox itself is stage 0."""
        return self._stages.current.number

    def ask(self, request: once.Request) -> bool:
        """Run a request against the mailbox, during the job or after it. Only the first process calls this.

        Args:
            request: An async function, such as :meth:`Once.take`.

        Returns:
            The result of the request.
        """
        if self.node is not None and self.node.participant is not None and self.job is not None:
            return self.node.participant.get_job().ask(request)
        return once.ask(request, self._options.mailbox, self._options.run_connection.secret)

    def leave(self) -> None:
        """Wait for the rounds in flight, load the merged model, and leave the run. Does nothing outside of a run.

        Raises:
            SessionFailed: The node has failed.
        """
        self.conclude()
        if self.node is not None and self._trainer is not None:
            with self._trainer.waiting():
                if self.job is not None and not self._trainer.is_stopping():
                    self._conclude_log(self.job)
                if self.node.is_joined and self.job is not None and self._route is not None:
                    self._end_job(self._trainer, self.node, self.job)
                self.node.close()
        self._forget_run()

    def take_end(self) -> JobEnd | None:
        """After :meth:`leave`, return the object through which the nodes agree on their final weights.

        It refers to the trainer, so it isn't kept: only the first call gets it.

        Returns:
            None unless the node has stayed until the end of a job.
        """
        end = self._end
        self._end = None
        return end

    def _end_job(self, trainer: TrainerAccess, node: Session, job: JobLoop) -> None:
        """Close the session. If the job is finished, prepare the result of :meth:`take_end`."""

        def close(leader: Participant) -> tuple[str, bool] | None:
            session_job = leader.get_job()
            others = session_job.list_others() if leader.is_joined else []  # a signal may have ended it
            incarnations = session_job.find_incarnations() if leader.is_joined else {}
            # An elder that has restarted is the younger one now, and waits for this node.
            elders = {
                name
                for name, incarnation in self._elders.items()
                if incarnation in ("", incarnations.get(name, incarnation))
            }
            leader.close()
            if not session_job.finishers:
                return None
            return session_job.name_final_weights(), bool(elders & {*others, *session_job.finishers})

        if (end := node.run_on_leader(close)) is not None:
            name, has_elder = end
            self._end = JobEnd(name, has_elder, job.driver.has_trained, self._options, trainer.tell)

    def finish(self, trainer: TrainerAccess) -> None:
        """End the training: :meth:`leave` the run, and remember the result for later trainings of this process.

        Args:
            trainer: The trainer that was passed to :meth:`join`.

        Raises:
            SessionFailed: The node has failed.
        """
        self.leave()
        route = self._route
        self._route = None
        if route is not None:
            route.finish()
        self._stages.finish(trainer.count_steps()[0], trainer.module, trainer.sample_weights())

    def abort(self, reason: str | BaseException) -> None:
        """Leave the run at once, after an exception. The model keeps the node's own parameters.

        The node's last steps are published only after Ctrl-C or SIGTERM. Any process may call this by itself.

        Args:
            reason: The exception, or a text that says why the node leaves.
        """
        text = reason if isinstance(reason, str) else f"{type(reason).__name__}: {reason}".removesuffix(": ")
        try:
            if self.node is not None and self._trainer is not None:
                self.node.abort(text)
                # With remote checkpoints, any new model may restart the training.
                if self.node.was_alone and self._options.remote_checkpoint_every is None:
                    self._stages.interrupt(self._trainer.module)
        finally:
            self._route = None
            self._forget_run()

    def _join_stage(self, processes: NodeProcesses, arrival: Arrival, saved: object) -> Session:
        """Start the machines of ``on=``, join the run of the current stage, and return the new ``node``.

        Args:
            processes: The node's processes, with the model.
            arrival: How long to wait for ``min_nodes``, and whether to watch for a move to another run.
            saved: The session's state in a checkpoint. Anything but a dict is ignored.
        """
        assert self._trainer is not None, "join comes first"
        options = self._options
        node = self._open(self._trainer, processes, arrival)
        node.run_on_leader(lambda _: self._start_hosts())
        node.run_on_leader(partial(_load_saved, saved))
        node.join()
        own_algorithm = getattr(options, "algorithm", None)  # the options of a user's session have none
        if node.participant is not None:
            options.stages.adopted_algorithm = node.participant.find_adopted_algorithm(own_algorithm)
        return node

    def _start_hosts(self) -> None:
        """Start the machines of ``on=``, unless they are running. Only the node's first process calls this."""
        if (hosts := self._options.run_connection.hosts) is not None:
            hosts.start(self._options.describe_run(self.min_nodes))

    def _join_without_route(self, trainer: TrainerAccess, saved: object) -> None:
        """Join the stage that this process has chosen, without searching the mailbox's trainings for a match.

        That is the way without ``split_work``, and in a session that the user has made.
        """
        processes = trainer.open_stage()
        patience = self._options.progress_timeout if self.stage_number else math.inf
        with trainer.waiting():
            node = self._join_stage(processes, Arrival(patience), saved)
            if self.splits_work:
                node.run_on_leader(lambda leader: leader.join_run_of_data(partial(_add_settings, trainer)))
                node.run_on_leader(lambda leader: leader.take_handover())
        if not self.splits_work:
            self._follow_run(trainer)

    def _share_evaluations(self, trainer: TrainerAccess, job: JobLoop) -> None:
        """Let the job schedule the trainer's evaluations, on the merged model.

        With ``evaluate="local"`` or ``"global"`` the trainer keeps them, unless the script decides by their metrics.
        """
        evaluator = job.evaluator
        mode = self._options.evaluate
        if evaluator is None or (mode in ("local", "global") and not evaluator.decides_by_metrics):
            return
        evaluator.mode = mode
        job.driver.share_evaluations(evaluator, trainer.tell)
        if mode == "local" and evaluator.decided_step is None:
            trainer.tell(
                "This script decides by its evaluations, and all machines must decide alike. So they evaluate the "
                "merged model, in spite of evaluate='local'."
            )

    def _follow_run(self, trainer: TrainerAccess) -> None:
        """Without ``split_work``, move the trainer forward to the run's step, and tell the session its last step.

        With ``follow_run=False``, the trainer stays at its own step.
        """
        node = self.node
        assert node is not None, "join comes first"
        trained, last = trainer.count_steps()
        follows_run = self._options.follows_run
        if follows_run and (step := trainer.find_run_step(node, self._stages)) > trained:
            check_steps_left(self._options.mailbox, run_step=step, trained_steps=trained, last_step=last)
            trainer.skip_to(step)
            trainer.tell(_describe_skip(trained, step, last))
            trained = step
        if last is not None:
            node.expect_steps(last - trained, follows_run=follows_run)

    def _forget_run(self) -> None:
        """Drop the trainer, ``node`` and ``job``, close the job's loop, and remove the handler for SIGTERM."""
        trainer = self._trainer
        job = self.job
        self._trainer = None
        self.node = None
        self.job = None
        if job is not None:
            job.close()
        if trainer is not None and not trainer.handles_sigterm:
            sigterm.restore_default_sigterm()  # any sooner, the signal would end the process while it leaves


def _load_saved(saved: object, leader: Participant) -> None:
    """Continue from the node's state in a trainer's checkpoint, if there is one. An invalid one only gets a warning."""
    if saved and isinstance(saved, dict):
        try:
            leader.load_state_dict(saved)
        except ConfigurationError as error:
            logger.warning("Joining the run without the state in the checkpoint: %s", error)


def _add_settings(trainer: TrainerAccess, own: Identity) -> Identity:
    """Return the description of a training in the user's session, with the settings that only its trainer knows."""
    return replace(own, settings={**trainer.identify().settings, **own.settings})


def _is_over(driver: Driver) -> bool:
    """Return whether the trainer is at the job's end, or the job was stopped early."""
    return driver.stop_step is not None or driver.position >= driver.job.steps


def _check_same_stage(driver: Driver, unfrozen: list[str]) -> None:
    """Raise :class:`RunMismatch` if another node has ended this stage by unfreezing other parameters.

    The first node to get here stores its list in the run.
    """
    names = " ".join(sorted(unfrozen))
    if driver.data.agree(_UNFROZEN, names) != names:
        raise RunMismatch(
            f"This machine has unfrozen {unfrozen[0]}, and another one other parameters, so their models would differ.",
            "Unfreeze the same ones on every machine. If they are drawn at random, use the same seed everywhere.",
        )


def _describe_skip(trained: int, step: int, last: int | None) -> str:
    """Return the message for a trainer that skips from step ``trained`` to the run's ``step``, and ends at ``last``."""
    if last is not None and step >= last:
        return (
            f"The run is at step {step}, and this trainer ends at step {last}: nothing is left to train. "
            "To continue the run, increase max_steps. To count this node's own steps, set follow_run=False."
        )
    return (
        f"Continuing at step {step}{f' of {last}' if last else ''}, where the run is ({step - trained} steps skipped)."
    )
