"""Connects a source of batches with the shared job, and gives each step its own random numbers."""

import itertools
import json
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import asdict
from typing import Any, cast

from gradientmail_core.adapters.data.batch_source import BatchSource, Json, Progress, StepBatches
from gradientmail_core.adapters.data.random_states import (
    OwnRandomState,
    list_model_generators,
    list_python_generators,
)
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import StepAgreed, logger
from gradientmail_core.job.shard_division import Readers
from gradientmail_core.job.shard_log import STEPS_AHEAD
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.same_model import JOIN_ANYWAY
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.description_record import MAX_DESCRIPTION_BYTES, description_key, parse_description
from gradientmail_core.protocol.job_records import Job, assignment_key
from gradientmail_core.protocol.order_records import EDITION, agree_on_bytes
from gradientmail_core.protocol.records import MAX_RECORD_BYTES
from gradientmail_core.protocol.shard_records import Dealt, Request, Span
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.step_shape import STEP, StepShape, check_step
from gradientmail_core.protocol.trainer_profile import MLX, PYTORCH
from gradientmail_core.script_hosts.lead import read_lead
from gradientmail_core.script_hosts.reports import report
from gradientmail_core.session.driver.session_job import OnLeader, SessionJob
from gradientmail_core.session.runtime.environment_variables import read_switch
from gradientmail_core.utils.launch_environment import CONTINUE_PREVIOUS
from gradientmail_core.utils.polling import PAID


async def has_older_job(host: Host) -> bool:
    """Return whether the run has a job from an earlier release, which didn't store a step's batch shape."""
    return await _has_job(host) and not await agree_on_bytes(host.mailbox, host.clock, STEP, b"")


async def _has_job(host: Host) -> bool:
    """Return whether some node has begun the run's job, by writing its first assignment of steps."""
    return await bounded_get(host.mailbox, assignment_key(0), MAX_RECORD_BYTES) is not None


async def _find_creator_framework(leader: SessionJob) -> str | None:
    body = await bounded_get(leader.host.mailbox, description_key(leader.run_id), MAX_DESCRIPTION_BYTES)
    description = parse_description(body) if body else None
    if description is None:
        return None
    return MLX if description.is_mlx else PYTORCH


async def _deal(leader: SessionJob, requests: Sequence[Request]) -> list[Any]:
    """Assign samples of a sharded stream to the node's next steps. Return ``JobData.deal``'s result as plain values."""
    claims = leader.claims
    steps = list(itertools.islice(itertools.chain(leader.share.upcoming, claims.reserve), STEPS_AHEAD))
    present = leader.nodes.present_nodes() | {holder.node for holder in claims.assignment.holders}
    training = max(len(leader.nodes.live_trainers()), len(claims.find_capacity().others) + 1)
    readers = Readers(leader.host.node, present, training)
    divisions = await leader.shards.deal(requests, readers, steps, leader.share.done)
    return [(division.steps[steps[0]], list(division.find_unmerged().items())) for division in divisions]


async def _describe_progress(leader: SessionJob) -> tuple[Any, ...]:
    """Return the fields of the job's ``Progress`` as plain values, with the ranges of each set of steps."""
    assignment = leader.claims.assignment
    elsewhere = NO_STEPS
    for holder in leader.claims.find_capacity().training:
        elsewhere |= holder.steps
    steps = assignment.job.steps
    free = assignment.free.ranges
    first_unclaimed = free[-1][0] if free and free[-1][1] == steps else steps
    nodes = {*leader.nodes.live_trainers(), *(holder.node for holder in assignment.holders)}
    has_company = bool(nodes - {leader.host.node})
    return leader.share.done.ranges, elsewhere.ranges, first_unclaimed, has_company


class JobData:
    """Reads the batches of each step of a shared job from a ``source``, and gives the step its random numbers.

    As long as the node trains one step after the other, it uses the script's random numbers, as one machine does. After
    its first jump, each step gets numbers that are seeded with the step. The source also calls this object, to agree
    with other nodes on the order of the data.

    The ``Driver`` creates one on every process. All processes call the methods in the same order.

    Args:
        upcoming: Yields the step in training, and this node's next ones.
        position: The step at which the trainer begins.
        own_order: If False, the node always uses the script's random numbers, and its data isn't compared.
    """

    def __init__(
        self,
        on_leader: OnLeader,
        source: BatchSource,
        upcoming: Callable[[], Iterator[int]],
        position: int,
        *,
        own_order: bool,
    ) -> None:
        self._on_leader = on_leader
        self._source = source
        self._upcoming = upcoming
        self._next_step = position
        self.compares_data = own_order
        """False if the script looks after the data of each node itself."""
        self.allows_differences = read_switch(JOIN_ANYWAY, os.environ)
        """Whether the user has said that this machine's settings and step may differ from the job's."""
        self.edition = ""
        """Begins the names under which machines compare themselves. :meth:`check` sets it."""
        self.shape: StepShape | None = None
        """The batch size, accumulation and processes of a step on the job's first machine, if they are known."""
        self.has_jumped = False
        """Whether this node's steps have left the order of one machine."""
        self._has_caught_up = False
        self._model_noise = ExitStack()
        self.noise: AbstractContextManager[None] = nullcontext()
        """Within it, Python and NumPy draw the step's own numbers too. Outside, callbacks draw alike on all nodes."""

    def check(self, described: Job, prefix: str = "") -> Job:
        """Compare this node's batch shape and data with those of the job's first node, and return the job to join.

        The source is adapted to make steps of the first node's shape.

        Args:
            described: The job as this node's script describes it.
            prefix: Begins the names under which the data is compared, if the first node uses another framework.

        Raises:
            RunMismatch: The run has other data, or steps that this node can't make.
        """
        if self._source.shapes is not None and not self._on_leader(lambda leader: leader.ask(has_older_job)):
            own_shape, proposed = self._source.shapes
            first_shape = StepShape.parse(self.agree(STEP, asdict(proposed)))
            if self.compares_data or described.samples:
                check_step(own_shape, first_shape)
            self._source = self._source.follow(first_shape, self)
            self.shape = first_shape
            agreed = StepAgreed(str(first_shape), "" if own_shape == first_shape else str(own_shape))
            self._on_leader(lambda leader: leader.host.emit(agreed))
        self._source.prefix = prefix
        self.edition = self._find_edition()
        return self._source.check(described, self)

    def _find_edition(self) -> str:
        """Return the job's newest edition. ``--continue-previous`` begins one, in which this node is the standard."""
        count = 0
        while self.look_up(f"{EDITION}-{count + 1}"):
            count += 1
        if self._on_leader(lambda _: read_switch(CONTINUE_PREVIOUS, os.environ) and read_lead().is_own):
            count += 1
            self.agree(f"{EDITION}-{count}", True)
        return f"{EDITION}-{count}-" if count else ""

    def has_job(self) -> bool:
        """Return whether a node has begun the run's job."""
        return self._on_leader(lambda leader: leader.ask(_has_job))

    def find_creator_framework(self) -> str | None:
        """Return the framework of the node that has created the run; None if the run doesn't say."""
        return self._on_leader(lambda leader: leader.wait_for(_find_creator_framework(leader)))

    @property
    def depth(self) -> int:
        """How many steps the source of batches prefetches beyond the one in training."""
        return self._source.depth

    def catch_up(self) -> None:
        """Let the source get ready to read at the job's current step, before the node claims any. It acts only once."""
        if not self._has_caught_up:
            self._has_caught_up = True
            self._source.catch_up(self)

    def begin_step(self, step: int) -> StepBatches:
        """Return the lazily loaded batches of ``step``. After a jump, also switch to the step's own random numbers."""
        self.finish_step()
        self.has_jumped |= step != self._next_step
        self._next_step = step + 1
        # A source that loads only the step's own samples does so later, with the step's random numbers.
        read = None if self._source.loads_in_step else self._source.read(step, self)
        if self.has_jumped and self.compares_data:
            self._model_noise.enter_context(OwnRandomState(list_model_generators(), step))
            self.noise = OwnRandomState(list_python_generators(), step)
        if read is None:
            with self.noise:
                read = self._source.read(step, self)
        return StepBatches(read.count, (self._read_batch(read.batches) for _ in range(read.count)))

    def finish_step(self) -> None:
        """Switch from the step's own random numbers back to the script's."""
        self._model_noise.close()
        self.noise = nullcontext()

    def close(self) -> None:
        """Restore the script's random numbers, and release the source's workers and files."""
        self.finish_step()
        self._source.close()

    def _read_batch(self, batches: Iterator[object]) -> object:
        """Return the next batch, loaded with the step's own random numbers if it has any."""
        with self.noise:
            return next(batches)

    # -- for the source ------------------------------------------------------------------------------------

    def upcoming(self) -> Iterator[int]:
        """Yield the step in training, and the steps that this node will train after it, as far as there are any."""
        return self._upcoming()

    def agree(self, name: str, proposal: Json) -> Json:
        """Propose a JSON value under ``name``, and return the one that the first node has proposed."""
        text = json.dumps(proposal, separators=(",", ":")).encode()
        return _parse(name, self._on_leader(lambda leader: leader.agree(name, text).decode(errors="replace")))

    def agree_on_bytes(self, name: str, proposal: bytes) -> bytes:
        """Propose large, incompressible bytes under ``name``, and return those that the first node has proposed.

        Only rank 0 gets them. On the other processes, the result is empty.
        """
        agreed = [b""]
        self._on_leader(lambda leader: agreed.append(leader.agree(name, proposal, compresses=False)))
        return agreed[-1]

    def look_up(self, name: str, *, waits: bool = False) -> Json:
        """Return the JSON value on which the nodes have agreed under ``name``, or None. With ``waits``, pause first."""

        def look_up(leader: SessionJob) -> str:
            if waits:
                leader.wait_for(leader.host.clock.sleep(PAID.floor))
                leader.wait_for(leader.claims.refresh(PAID.floor))
            return leader.agree(name, b"").decode(errors="replace") or "null"

        return _parse(name, self._on_leader(look_up))

    def deal(self, requests: Sequence[Request]) -> list[Dealt]:
        """Assign samples of a sharded stream to the step in training.

        Returns:
            For each reading process's request, the step's spans of samples, and the first unmerged sample of each
            shard.
        """
        return [  # other processes get lists
            ([Span(*span) for span in spans], {(lap, part): first for (lap, part), first in unmerged})
            for spans, unmerged in self._on_leader(lambda leader: leader.wait_for(_deal(leader, requests)))
        ]

    def find_progress(self) -> Progress:
        """Return which steps of the job are merged, held by other nodes or unclaimed, as far as this node knows."""
        *ranges, front, has_company = self._on_leader(lambda leader: leader.wait_for(_describe_progress(leader)))
        done, elsewhere = (StepSet(tuple((start, stop) for start, stop in part)) for part in ranges)
        return Progress(done, elsewhere, front, has_company)

    def rest(self) -> bool:
        """Publish what was trained, wait a moment for merges, and load them. Return False if the job is complete."""
        return self._on_leader(SessionJob.rest_once)

    def warn(self, text: str) -> None:
        """Show a warning in this process's output, and on the terminal of a launcher."""
        logger.warning("GradientMail: %s", text)
        report(warning=text)


def _parse(name: str, text: str) -> Json:
    """Decode the JSON value agreed under ``name``. Raises :class:`RunMismatch` if the text is damaged."""
    try:
        return cast(Json, json.loads(text))
    except (ValueError, RecursionError):
        raise RunMismatch(f"The run's order {name} can't be read.", "Use another mailbox.") from None
