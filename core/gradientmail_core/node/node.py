"""A node of a DiLoCo run, which has one task for each fragment of the model.

Everything runs on one event loop. A node only reads and writes objects in the mailbox and waits on its clock, so the
same code runs in production and in the simulator.
"""

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import replace
from typing import Literal

from gradientmail_core.algorithms.default_codec import FORMATS
from gradientmail_core.algorithms.diloco import DiLoCo, parse_diloco
from gradientmail_core.algorithms.global_batch import current_shares
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import (
    BatchShareChanged,
    FragmentAligned,
    InitialModelIncomplete,
    NodeWaiting,
    RunJoined,
    RunResumed,
    SessionEnded,
    SnapshotRefused,
    SyncerRoleChanged,
)
from gradientmail_core.job.checks import check_split_work
from gradientmail_core.job.claims import JobClaims
from gradientmail_core.job.evaluations import JobEvaluations
from gradientmail_core.job.pace import JobPace
from gradientmail_core.mailbox.base import CreateGuarantee
from gradientmail_core.membership.initial_model_transfer import (
    BaseUploader,
    HeldPart,
    describe_base,
    find_held_parts,
    find_needed_parts,
)
from gradientmail_core.membership.learner_interface import FINISHED, Leaving
from gradientmail_core.membership.pulse import Pulse
from gradientmail_core.membership.roles import Role
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_creation import create_run
from gradientmail_core.membership.run_lookup import FoundRun
from gradientmail_core.membership.run_opening import accept_model, has_frozen_base, open_run, report_adopted
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.membership.same_model import JoiningModel
from gradientmail_core.membership.store_capabilities import (
    adapt_mailbox,
    capabilities_from,
    check_conditional_create_on,
)
from gradientmail_core.node.job_resuming import check_checkpoint, describe_progress, parse_progress
from gradientmail_core.node.learner.aligner import AlignmentPolicy
from gradientmail_core.node.learner.counters import count_merged_tokens
from gradientmail_core.node.learner.learner import Learner
from gradientmail_core.node.learner.messages import LearnerLink, LoadedCommit, Message, Snapshot
from gradientmail_core.node.ledger.job_ledger import CommittedSteps, read_merged_steps
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.node_base import EngineLoop, NodeBase
from gradientmail_core.node.rounds.lone_training import LoneTraining
from gradientmail_core.node.rounds.merge_cost import Pace
from gradientmail_core.node.rounds.merge_queue import MergeQueue
from gradientmail_core.node.saved_counters import (
    NodeCheckpoint,
    ResumedState,
    checkpoint_to_json,
    parse_checkpoint,
    read_merged_tokens,
    resume_from,
)
from gradientmail_core.node.syncer.copy_requests import JoiningCommitLoader
from gradientmail_core.node.syncer.finishing_together import FinalCommitLoader
from gradientmail_core.node.syncer.fragment import Fragment
from gradientmail_core.node.syncer.kept_models import KeptModels
from gradientmail_core.node.syncer.merge_warnings import MergeWarnings
from gradientmail_core.node.syncer_election import SyncerElection
from gradientmail_core.protocol.keys import LIVE
from gradientmail_core.protocol.parallel_transfers import run_together
from gradientmail_core.tensors.model import FlatArray, Model
from gradientmail_core.tensors.schema import FragmentLayout, Schema
from gradientmail_core.utils import large_arrays
from gradientmail_core.utils.arithmetic import ceil_div
from gradientmail_core.utils.clock import DeadlineExceeded
from gradientmail_core.utils.polling import PAID, PAUSED


class Node(NodeBase[Learner]):
    """One process in a DiLoCo run: joins the run, keeps its model in sync with the other nodes, and leaves.

    A session or the simulator creates it, and calls it in the order that ``node/node_base.py`` describes.
    :meth:`start_training` creates the :class:`Learner` for the training thread, and one :class:`Fragment` with a task
    for each part of the model. The learner passes its snapshots to :meth:`publish`, and the tasks deliver commits to
    it. Methods run on the engine thread (an event loop) unless they name another one.

    Args:
        settings: The algorithm's settings. With None, the node uses those of the run, and can't create one.
        min_nodes: How many nodes must be present before a new run begins to train.
        role: Whether the node trains, aggregates, or does both.
        syncer: The name of the run's only aggregator, if it has just one.
        on_accepted: Called while the node joins, once its model and settings are known to fit the run.
    """

    kept: KeptModels
    """The job's kept models, from :meth:`start` on."""

    def __init__(
        self,
        host: Host,
        settings: DiLoCo | None,
        *,
        min_nodes: int = 1,
        role: Role = "both",
        syncer: str | None = None,
        on_accepted: Callable[[Host, FoundRun], Awaitable[object]] | None = None,
    ) -> None:
        run_view = RunView(host, can_aggregate=role != "learner")
        super().__init__(host, run_view, min_nodes=min_nodes, role=role, listed_prefix=LIVE)
        self._role = role
        self._settings = settings
        self._syncer = syncer
        self._on_accepted = on_accepted
        self._uploads_running = 0  # the publications whose upload a leaving node has to wait for
        self._publications_running = 0  # snapshots that are being encoded or uploaded
        self.fragments: list[Fragment] = []
        self._run: Run | None = None
        self._commits: list[LoadedCommit] = []  # only from join until start
        self._checkpoint: NodeCheckpoint | None = None
        self._checkpoint_step = 0
        self._resumed_state = ResumedState()
        self._on_election: Callable[[], None] = lambda: None
        self._syncer_election: SyncerElection | None = None
        self._reported_share: int | None = None
        self._warnings = MergeWarnings()
        self._claims: JobClaims | None = None
        self._merged_steps = Counter[str]()  # by node, over all fragments
        self._started_at = 0.0
        self._finished_at = 0.0
        self._base: BaseUploader | None = None  # uploads the run's initial parameters
        self._base_upload_task: asyncio.Task[None] | None = None
        self._resting_task: asyncio.Task[None] | None = None

    # -- joining -------------------------------------------------------------------------------------------

    async def join(
        self,
        found: FoundRun | None,
        schema: Schema,
        frozen: str | None,
        layouts: Sequence[FragmentLayout],
        parameters: Sequence[FlatArray],
        model: JoiningModel | None = None,
    ) -> list[LoadedCommit]:
        """Join the run, or create it if ``found`` is None, and return the latest commit of each fragment.

        This also starts a background upload of the initial parameters that this node has and the store lacks.

        Args:
            frozen: The fingerprint of the model's frozen parameters.
            parameters: This node's own parameters, by fragment. A new run starts from them.
            model: The model's description, which is compared with the run's.

        Raises:
            SchemaMismatch, RunMismatch, ConfigurationError: The run has another model or other settings.
        """
        if self._settings is not None:
            self._settings = self._settings.for_model(schema)
        heartbeats = asyncio.ensure_future(self._heartbeats.keep_sending())
        described_parts: Sequence[HeldPart] = ()
        try:
            if found is None:
                assert self._settings is not None, "only a node with settings creates a run"
                # Nodes that start together do this at the same time, and not one after the other.
                described_parts = await describe_base(self._host, self._settings, layouts, parameters)
                found = await create_run(
                    self._host, self._settings, schema, frozen, layouts, parameters, self._syncer, model,
                    described_parts, self._start_task,
                )  # fmt: skip
            self._host.confine_writes(found.manifest)

            # Check that this node's model, settings and connection fit the run.
            settings = self._settings or parse_diloco(found.manifest.algorithm)
            if not found.is_own:
                frozen = await accept_model(self._host, found, schema, frozen, model)
            run = open_run(found, settings, schema, frozen, self._host.mailbox.url)
            run = replace(run, rules=self._host.rules, has_frozen_base=has_frozen_base(schema, frozen, model))
            self._run = run
            report_adopted(self._host, found, settings, run.settings, schema)
            await run_together(self._apply_store_capabilities(run), self._heartbeats.list_nodes())
            check_split_work(self._host, run, self._role)
            if self._on_accepted is not None:
                await self._on_accepted(self._host, found)
            self._syncer_election = SyncerElection(self._host, run, self.run_view) if self._role == "either" else None

            # Upload this node's parts of the initial model in the background, and download the newest commits.
            own_parameters = parameters if run.manifest.base and tuple(layouts) == run.layouts else ()
            held_parts = await find_held_parts(
                self._host.clock, run.manifest, run.layouts, own_parameters, described_parts
            )
            needed_parts = held_parts
            if held_parts and self.run_view.hinted_rounds:
                needed_parts = await find_needed_parts(self._host.mailbox, run.manifest, held_parts)
            self._base = BaseUploader(self._host, run, self.run_view.nodes, needed_parts)
            self._base_upload_task = self._start_task(self._base.upload())
            commits = await JoiningCommitLoader(
                run, self.run_view, self._heartbeats.list_nodes, own_parameters, held_parts
            ).load_commits()
            self._commits = commits
        finally:
            heartbeats.cancel()
        self.run_view.newest_step = max(commit.latest.newest_step for commit in commits)
        self._run_has_commits = any(commit.latest.version > 0 for commit in commits)
        return commits

    async def _apply_store_capabilities(self, run: Run) -> None:
        """Adapt the mailbox to the store's capabilities, and check that this node's connection has them too.

        Raises:
            RunMismatch: This node's ``syncer`` setting doesn't agree with the run.
        """
        guarantee = run.manifest.create_guarantee
        aggregators = run.manifest.aggregators
        if self._syncer is not None and (guarantee != "none" or self._syncer not in aggregators):
            actual = f"only {aggregators[0]} aggregates" if guarantee == "none" else "any node may aggregate"
            raise RunMismatch(
                f"syncer is {self._syncer!r}, but {actual} in the run at {self._host.mailbox.url}.",
                "Give every node the same syncer, or none. For a new run, use another mailbox.",
            )
        if guarantee != "none":
            await check_conditional_create_on(self._host, self._heartbeats.newest.path)
        mailbox = adapt_mailbox(self._host, capabilities_from(run.manifest))
        self._host = replace(self._host, mailbox=mailbox)
        self.run_view.host = self._host

    @property
    def create_guarantee(self) -> CreateGuarantee:
        """The guarantee that the run's store gives when several nodes create the same object."""
        assert self._run is not None, "join comes first"
        return self._run.manifest.create_guarantee

    def load_state_dict(self, state: Mapping[str, object] | None) -> None:
        """Parse the result of :meth:`state_dict` and keep it for :meth:`resume_from_checkpoint`. None discards it."""
        self._checkpoint = None if state is None else parse_checkpoint(state)
        self._checkpoint_step = parse_progress(state)

    async def resume_from_checkpoint(self) -> None:
        """Work out which parts of the loaded checkpoint :meth:`start_training` continues from.

        A fragment keeps the checkpoint's training if it wasn't merged since. Nothing is kept in a shared job, or if the
        checkpoint is from another run. An event reports the result.

        Raises:
            RunMismatch: The run is a fork of a job, and the checkpoint is from after the fork.
        """
        checkpoint = self._checkpoint
        commits = [commit.latest for commit in self._commits]
        if checkpoint is None or self._run is None:
            return
        if self._run.splits_work:
            await check_checkpoint(self._host, self._run, commits, checkpoint.run, self._checkpoint_step)
            # Unmerged steps are trained again, so the model must not have them already.
            step = self.run_view.newest_step
            self._host.emit(RunResumed(self.run_id, self._host.node, step, 0, len(commits)))
            return
        if checkpoint.run != self.run_id or len(checkpoint.state.counters) != len(commits):
            self._host.emit(NodeWaiting("the loaded state is of another run: starting from the run's newest commits"))
            return

        merged_tokens = await read_merged_tokens(self._host, self._run, checkpoint.state, commits)
        resumed = resume_from(checkpoint, commits, merged_tokens)
        self._resumed_state = resumed
        step = resumed.state.global_step if resumed.state is not None else 0
        self._host.emit(RunResumed(self.run_id, self._host.node, step, len(resumed.kept_fragments), len(commits)))

    def start_training(self, model: Model, loop: EngineLoop, wake: Callable[[], None]) -> Learner:
        """Write the run's parameters into the model, start the node's tasks, and return the learner.

        Called on the training thread, after :meth:`join`.

        Args:
            loop: The engine's event loop.
            wake: Called on any thread when the training thread has news: a message, a failure or an election.
        """
        assert self._run is not None, "join comes first"
        settings = self._run.settings
        commits = self._commits
        resumed = self._resumed_state
        learner = Learner(
            model,
            self.layouts,
            commits,
            in_flight=settings.in_flight,
            overlap_steps=settings.overlap_steps,
            policy=AlignmentPolicy.from_settings(settings, splits_work=self._run.splits_work),
            publish=lambda snapshot: loop.call_soon(lambda: self.publish(snapshot)),
            on_aligned=self._report_alignment,
            now=self._host.clock.now,
            on_delivery=wake,
            on_tokens_accounted=self._host.emit,
            count_live_learners=lambda: self.live_learners,
            can_postpone=self.can_postpone,
            resumed_state=resumed.state,
            kept_fragments=resumed.kept_fragments,
            alignment_states=resumed.alignment_states,
        )

        def start() -> None:
            self.start(learner, commits, lambda failure: wake(), wake)
            if resumed.residuals:
                for fragment, residual in zip(self.fragments, resumed.residuals, strict=True):
                    fragment.feedback.restore(residual, fragment.state.latest, fragment.state.layout.size)

        loop.call(start)
        return learner

    def start(
        self,
        learner: Learner | None,
        commits: Sequence[LoadedCommit],
        on_failure: Callable[[BaseException], None],
        on_election: Callable[[], None] = lambda: None,
    ) -> None:
        """Start the node's background tasks: those of each fragment, the heartbeats and the upkeep.

        Args:
            learner: The training side of the node; None for a node that only aggregates.
            commits: The result of :meth:`join`.
            on_failure: Called once if a task fails.
            on_election: Called whenever :attr:`is_elected_syncer` changes.
        """
        assert self._run is not None, "join comes first"
        run = self._run
        self._learner = learner
        self._started_at = self._host.clock.now()
        self._commits = []  # they hold the parameters
        self._on_failure = on_failure
        self._on_election = on_election
        self.run_view.get_global_step = self._get_reached_step

        # Connect the fragments to the learner.
        link = LearnerLink()
        if learner is not None:
            self.run_view.has_unpublished_steps = learner.has_unpublished_steps_in
            prepare = learner.prepare if learner.can_prepare else None
            link = LearnerLink(learner.deliver, learner.set_publish_early, prepare)

        def deliver(message: Message) -> None:
            """Pass a message to the learner. For a commit, also emit the warnings that it calls for."""
            link.deliver(message)
            self._report_batch_share()
            if isinstance(message, LoadedCommit):
                self._warnings.check_interval(self._host, run, message.latest, len(self.run_view.job_steps or ()))
                if self._claims is not None:
                    self._warnings.report_cost(run, self.run_view, self._claims, message.latest)
                self.kept.note_commit()
                self._warnings.check_machines(self._host, message.latest)

        merges = MergeQueue(self.layouts)
        self.fragments = [
            Fragment(self._host, self._run, self.run_view, commit, replace(link, deliver=deliver), merges)
            for commit in commits
        ]
        self.kept = KeptModels(run, self.run_view, self.fragments)
        self.lone = LoneTraining(run, self.run_view, self._list_commits)

        # Start the tasks.
        if run.splits_work:
            self._start_task(self.kept.keep_saving())
            self._start_task(self.kept.keep_sweeping())
            self._start_task(self.lone.watch_for_newcomers(self._heartbeats))
        for fragment in self.fragments:
            self._start_task(fragment.run())
            self._start_task(fragment.copies.keep_uploading())
            self._start_task(fragment.garbage_collector.keep_deleting_orphans())
        self._start_task(self._heartbeats.keep_sending())
        self._start_task(self._keep_maintaining())
        if run.splits_work:
            Pulse(self.run_view, self._heartbeats, self._start_task, run.settings.budget).start()

        # Report that this node has joined.
        others = self.run_view.nodes.other_active_nodes()
        rounds = sum(commit.latest.version for commit in commits)
        records = [commit.latest.record for commit in commits if commit.latest.record]
        merged_steps = min((len(record.job_steps or ()) for record in records), default=0)
        host = self._host
        step = self._get_global_step()
        host.emit(RunJoined(self._run.id, host.node, step, rounds, others, host.mailbox.url, merged_steps))
        self._report_batch_share()

    # -- training ------------------------------------------------------------------------------------------

    def _report_alignment(self, commit: LoadedCommit) -> None:
        """Emit an event for a commit that was written into the model, and warn of mistakes in the nodes' data.

        It also counts each node's merged steps. The learner calls this on the training thread.
        """
        self._host.emit(_describe_alignment(commit, len(self.run_view.nodes.other_active_nodes())))
        record = commit.latest.record
        if record is None:
            return
        self._merged_steps.update({participant.node: participant.steps for participant in record.participants})
        self._warnings.check_data(self._host, record)

    def publish(self, snapshot: Snapshot) -> None:
        """Start to encode and upload a snapshot of the learner, unless its round is already over."""
        fragment = self.fragments[snapshot.fragment]
        latest = fragment.state.latest
        if snapshot.version != latest.version:
            # Reported here and not in the task, which a leaving node may cancel before it begins.
            round = (snapshot.version + 1) * latest.fragment_count + snapshot.fragment
            self._host.emit(SnapshotRefused(self._host.node, snapshot.fragment, round, "stale"))
            return

        fragment.state.round.snapshot_taken = True
        fragment.state.round.paused_until = self._host.clock.now() + snapshot.wait_seconds
        # An aggregator merges its own snapshot from memory, so it can leave before the upload ends.
        must_upload = not fragment.state.is_aggregator
        if must_upload:
            self._uploads_running += 1
        self._publications_running += 1

        def count_end(task: "asyncio.Task[None]") -> None:
            if must_upload:
                self._uploads_running -= 1
            self._publications_running -= 1

        self._start_task(fragment.publish(snapshot)).add_done_callback(count_end)

    def can_postpone(self, fragment: int, steps: int) -> bool:
        """On the training thread, return whether a due fragment with this many unpublished ``steps`` may wait."""
        return self.lone.can_postpone(fragment, steps)

    async def state_dict(self) -> dict[str, object]:
        """Return the node's counters and error feedback for a checkpoint, as plain JSON.

        The training thread must wait meanwhile.
        """
        assert self._learner is not None, "training comes first"
        state = self._learner.state
        alignments = self._learner.alignment_states
        residuals = [fragment.feedback.save(fragment.state.latest) for fragment in self.fragments]
        saved = await self._host.clock.compute(lambda: checkpoint_to_json(self.run_id, state, alignments, residuals))
        return saved | describe_progress(self._learner.job)

    @property
    def leave_timeout(self) -> float:
        """Seconds that :meth:`leave` may wait: the lease time-out."""
        return self._host.timeouts.lease

    @property
    def settings(self) -> DiLoCo:
        """The settings with which this node has joined."""
        assert self._run is not None, "join comes first"
        return self._run.settings

    @property
    def run_id(self) -> str:
        """The run's id; empty before :meth:`join`."""
        return self._run.id if self._run is not None else ""

    @property
    def layouts(self) -> tuple[FragmentLayout, ...]:
        """How the run divides the model into fragments; empty before :meth:`join`."""
        return self._run.layouts if self._run is not None else ()

    @property
    def batch_share(self) -> int | None:
        """This node's number of samples in a global batch; None if ``global_batch_size`` isn't set."""
        settings = self._run.settings if self._run is not None else self._settings
        if settings is None or settings.global_batch_size is None:
            return None
        if settings.share == "equal":
            return ceil_div(settings.global_batch_size, self.live_learners)
        return self._divide_batch(self._nodes_sharing_batch())[self._host.node]

    def _divide_batch(self, nodes: Collection[str]) -> Mapping[str, int]:
        """Return each node's number of samples in a global batch; nothing if ``global_batch_size`` isn't set."""
        settings = self._run.settings if self._run is not None else self._settings
        if settings is None or settings.global_batch_size is None:
            return {}
        record = self.fragments[0].state.latest.record if self.fragments else None
        return current_shares(settings.global_batch_size, record.shares if record is not None else (), nodes)

    def _nodes_sharing_batch(self) -> frozenset[str]:
        """Return the names of the nodes that train now, always including this one."""
        return frozenset({*self.run_view.nodes.live_learners(), self._host.node})

    def _report_batch_share(self) -> None:
        """Emit an event if this node's share of the batch has changed."""
        share = self.batch_share
        batch_size = self._run.settings.global_batch_size if self._run is not None else None
        if share is not None and batch_size is not None and share != self._reported_share:
            self._reported_share = share
            self._host.emit(BatchShareChanged(self._host.node, share, batch_size, len(self._nodes_sharing_batch())))

    @property
    def rounds_seen(self) -> int:
        """The number of commits that this node knows of, summed over all fragments."""
        return sum(fragment.state.latest.version for fragment in self.fragments)

    @property
    def merged_tokens(self) -> int:
        """The tokens of all nodes that were merged so far, averaged over the fragments."""
        return sum(fragment.state.latest.merged_tokens for fragment in self.fragments) // max(len(self.fragments), 1)

    # -- a shared job ----------------------------------------------------------------------------------------

    def open_job(self) -> JobPace:
        """Set up this node's part in the shared job, and return the object that paces its training.

        The result's ``claims`` reserve steps of the job for this node.
        """
        assert self._run is not None, "join comes first"
        pair = Pace(self._host, self._run, nodes=2)
        merges = CommittedSteps(
            self._run,
            self.run_view,
            self._list_commits,
            lambda: pair.estimate_merge_seconds(will_measure=bool(self._base and self._base.parts_left)),
            pair.find_affordable_interval(FORMATS[0]),
        )
        self.run_view.find_transfer_seconds = lambda: max(
            fragment.state.find_transfer_seconds() for fragment in self.fragments
        )
        self._claims = JobClaims(self._run, self.run_view, merges, self._heartbeats.list_nodes, self._start_task)
        self._claims.is_patient = self._min_nodes > 1
        return JobPace(
            self._run, self._host, self._claims, self.lone.lacks_postponed_steps, merges, self.run_view.nodes
        )

    def _list_commits(self) -> list[LatestCommit]:
        return [fragment.state.latest for fragment in self.fragments]

    def open_evaluations(self, claims: JobClaims) -> JobEvaluations:
        """Create the object through which this node takes part in the shared job's evaluations."""
        assert self._run is not None, "join comes first"
        return JobEvaluations(self._run.id, self.run_view, claims, self.kept, self._start_task)

    def begin_rest(self) -> None:
        """Mark this node as resting, because the job has no step for it, and watch closely for commits and nodes."""
        self.run_view.resting_since = self._host.clock.now()
        self.run_view.wake_all()
        self._resting_task = self._start_task(self._keep_resting())

    def end_rest(self) -> None:
        """End the rest that :meth:`begin_rest` began, and tell the other nodes that this one trains again."""
        self._stop_resting()
        self.resume_training()

    def _stop_resting(self) -> None:
        """Clear the resting state and cancel its task, without telling the other nodes."""
        self.run_view.resting_since = None
        if self._resting_task is not None:
            self._resting_task.cancel()

    async def _keep_resting(self) -> None:
        """Keep a resting node's heartbeat state up to date and list the other nodes often, until cancelled.

        The state lets rounds wait for this node only while it has training that isn't merged.
        """
        learner = self._learner
        clock = self._host.clock
        assert learner is not None
        sent_state = "t"  # training
        versions = learner.versions
        changed_at = clock.now()
        listed_at = clock.now()
        while True:
            if versions != learner.versions and not self.run_view.is_spare:
                versions = learner.versions
                changed_at = clock.now()
            is_merged = not learner.outstanding and not learner.has_unpublished_steps
            state: Literal["e", "w"] = "e" if is_merged else "w"  # paused, or waiting for others
            if state != sent_state:
                sent_state = state
                await self._heartbeats.send(state)
            # Listings become rarer the longer no commit has arrived.
            if clock.now() >= listed_at + PAID.pause(listed_at - changed_at, self._host.timeouts.heartbeat_interval):
                await self._heartbeats.list_nodes()
                listed_at = clock.now()
            await clock.sleep(PAUSED.floor)

    @property
    def _has_finished_job(self) -> bool:
        """Whether the run is a shared job, and every fragment has merged all of its steps."""
        wanted = self.run_view.job_steps
        return wanted is not None and not any(
            wanted - read_merged_steps(fragment.state.latest) for fragment in self.fragments
        )

    # -- leaving -------------------------------------------------------------------------------------------

    @property
    def dependent_nodes(self) -> tuple[str, ...]:
        """The other nodes that train or finish, if the run lets only this node aggregate; otherwise none."""
        if (
            self._run is None
            or self.create_guarantee != "none"
            or self._host.node not in self._run.manifest.aggregators
        ):
            return ()
        nodes = self.run_view.nodes
        return tuple(sorted({*nodes.live_learners(), *nodes.finishing_nodes()} - {self._host.node}))

    @property
    def can_others_merge(self) -> bool:
        """Whether another node could merge this node's snapshots, so that it needn't wait for that before it leaves."""
        return bool({*self.run_view.nodes.live_aggregators()} - {self._host.node}) and not self.dependent_nodes

    @property
    def has_published_all(self) -> bool:
        """Whether every trained step is in a snapshot, and no snapshot is still being encoded or uploaded."""
        return not self._publications_running and self._learner is not None and not self._learner.has_unpublished_steps

    def prepare_to_leave(self, leaving: Leaving = FINISHED) -> None:
        """Begin to leave: upload pending snapshots without delay, and then tell the other nodes.

        Open rounds continue. If ``leaving`` says that the others merge this node's last snapshots, they aren't told
        yet.
        """
        self._stop_resting()
        self.run_view.leaving = leaving
        self._finished_at = self._host.clock.now()
        for fragment in self.fragments:
            fragment.state.round.ended.set()  # a snapshot whose upload waits for the end of its round is uploaded now
        if self._leaving.others_merge:  # the others merge its last snapshots when their next rounds are due
            return
        self._start_task(self._announce_leaving())
        self._start_task(self._keep_listing_nodes())

    async def _announce_leaving(self) -> None:
        """Tell the other nodes that this one leaves, once they can read its last snapshots.

        Until then their rounds wait for it, but not forever: with several fragments, it may wait for theirs.
        """
        learner = self._learner
        assert learner is not None
        await self._wait_while(
            lambda: bool(self._uploads_running) or learner.has_unpublished_steps, self._host.timeouts.lease / 2
        )
        while self._uploads_running:
            await self._host.clock.sleep(PAUSED.floor)
        await self._heartbeats.send("d")  # leaving

    async def _wait_while(self, must_wait: Callable[[], bool], patience: float) -> None:
        """Wait while ``must_wait()`` is true, but give up after ``patience`` seconds without progress.

        The time starts again whenever one of the rounds ends that were open at the call, unless the node is in a hurry.
        """
        clock = self._host.clock
        rounds = [(fragment.state, fragment.state.round) for fragment in self.fragments]
        give_up_at = clock.now() + patience
        while must_wait() and clock.now() < give_up_at:
            await clock.sleep(PAUSED.floor)
            still_open = [(state, round) for state, round in rounds if state.round is round]
            if len(still_open) < len(rounds) and not self._leaving.is_hurried:
                rounds = still_open
                give_up_at = clock.now() + patience

    async def _keep_listing_nodes(self) -> None:
        """List the nodes often, until cancelled. An aggregator may leave while this node waits for its last rounds."""
        started_at = self._host.clock.now()
        while True:
            seconds = PAID.pause(self._host.clock.now() - started_at, self._host.timeouts.heartbeat_interval)
            await self._host.clock.sleep(self._host.add_jitter(seconds))
            await self._heartbeats.list_nodes()

    async def leave(self, patience: float) -> None:
        """Finish the rounds that this node aggregates, load the newest commits, and release the lease.

        Then wait a moment for nodes that finish at the same time, so that all of them end on the same model.

        Args:
            patience: The seconds that each wait may take without progress.
        """
        await self._wait_while(lambda: any(map(self._must_finish_round, self.fragments)), patience)
        await self._wait_for_base_upload(patience)
        await self.stop()
        if self._leaving.others_merge:
            await self._heartbeats.send("x")  # has left
            self._host.emit(SessionEnded(self._host.node, self.rounds_seen, ""))
            return

        final = FinalCommitLoader(
            self.run_view,
            self._heartbeats,
            self.fragments,
            self._merged_steps,
            started_at=self._started_at,
            finished_at=self._finished_at,
        )
        await final.catch_up(patience)
        if self._base is not None and self._base.parts_left:
            self._host.emit(InitialModelIncomplete())
        await asyncio.gather(*(self._run_at_most(patience, fragment.write_hint()) for fragment in self.fragments))
        await self._heartbeats.send("x")  # has left
        if not self._leaving.is_hurried and not self._has_finished_job:
            await final.load_last_commits(patience)
        self._host.emit(SessionEnded(self._host.node, self.rounds_seen, ""))

    async def abort(self, reason: str) -> None:
        """Stop at once, publish nothing more, and try to release the lease.

        If training had finished but the initial parameters aren't all uploaded, warn that the run can't be exported.
        """
        if self.run_view.leaving == FINISHED and self._base is not None and self._base.parts_left:
            self._host.emit(InitialModelIncomplete())
        await super().abort(reason)

    async def _wait_for_base_upload(self, patience: float) -> None:
        """Wait until this node's upload of the initial parameters has ended. Without them, the run can't be exported.

        A node in a hurry waits at most ``patience`` seconds, and not at all if others merge its last snapshots.
        """
        upload = self._base_upload_task
        if upload is None or upload.done() or self._leaving.others_merge:
            return
        self._host.emit(NodeWaiting("uploading the rest of the initial model, so that the run can be exported"))
        await self._run_at_most(patience if self._leaving.is_hurried else math.inf, asyncio.wait([upload]))

    @property
    def progress(self) -> int:
        """A number that grows with each commit and each uploaded part of the initial model. Leaving watches it."""
        return self.rounds_seen - (self._base.parts_left if self._base is not None else 0)

    def _must_finish_round(self, fragment: Fragment) -> bool:
        """Return whether this node has to commit a round before it leaves. Others take over from a preempted node."""
        return fragment.state.round.is_merging if self._leaving.others_merge else fragment.is_aggregating

    async def _run_at_most(self, seconds: float, work: Coroutine[object, object, object]) -> None:
        """Await ``work``, but cancel it without an error after ``seconds``."""
        with contextlib.suppress(DeadlineExceeded):
            await self._host.clock.within(seconds, work)

    # -- upkeep --------------------------------------------------------------------------------------------

    def _get_reached_step(self) -> int:
        """Return the step that this node reports to others: the run's step when it joined, plus its own steps.

        A node without a learner reports the newest step in the commits.
        """
        return self._learner.state.reached_step if self._learner is not None else self.run_view.newest_step

    def _get_global_step(self) -> int:
        """Return the run's step as this node counts it. It jumps forward when a commit has a higher one."""
        return self._learner.state.global_step if self._learner is not None else self.run_view.newest_step

    async def _keep_maintaining(self) -> None:
        """Do the node's upkeep once per heartbeat interval, until cancelled.

        That is: list the nodes, free unused memory, repair and clean up the store, and take part in an election.
        """
        while True:
            await self._host.clock.sleep(self._host.add_jitter(self._host.timeouts.heartbeat_interval))
            await self._heartbeats.list_nodes()
            large_arrays.forget_unused()
            for fragment in self.fragments:
                await fragment.maintain()
            await self._heartbeats.delete_late_heartbeats()
            await self._delete_expired_leases()
            await self._update_syncer_election()
            self._report_batch_share()

    async def _update_syncer_election(self) -> None:
        """Take part in the election of the node that aggregates for all, and switch roles if the result has changed.

        Only nodes with ``role="either"`` take part, and only while they train or are elected.
        """
        if self._syncer_election is None:
            return
        is_training = self._heartbeats.state == "t"
        if not is_training and not self.is_elected_syncer:
            return
        is_elected = await self._syncer_election.check_elected()
        if is_elected != self.is_elected_syncer and not self.run_view.leaving:
            self.is_elected_syncer = is_elected
            self._heartbeats.role = "syncer" if is_elected else self._role
            await self._heartbeats.send("t")
            self._host.emit(SyncerRoleChanged(self._host.node, is_elected))
            self._on_election()

    async def _delete_expired_leases(self) -> None:
        """Delete the leases of nodes that left or have been silent for long. One node does this for all."""
        run = self._run
        expired = self.run_view.nodes.find_expired_heartbeats()
        if run is None or not expired:
            return
        is_first_candidate = self.run_view.nodes.aggregator_candidates(run, 0)[:1] == (self._host.node,)
        if is_first_candidate:
            await self._heartbeats.delete_expired_leases()


def _describe_alignment(commit: LoadedCommit, others_training: int) -> FragmentAligned:
    """Return the event that reports that a commit was written into the model."""
    record = commit.latest.record
    return FragmentAligned(
        fragment=commit.latest.fragment,
        round=record.round if record is not None else 0,
        step=commit.latest.step,
        participants=len(record.participants) if record is not None else 0,
        tokens=count_merged_tokens(record) + commit.passed_tokens,
        merged=commit.merged,
        cosine=record.cosine if record is not None else None,
        others_training=others_training,
        loss=record.mean_loss if record is not None else None,
    )
