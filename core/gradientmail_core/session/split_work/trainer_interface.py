"""A shared job as a trainer sees it: the batches of its next step, and what its step counter shows after that."""

import itertools
import json
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol, TypeVar, cast

from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import BatchSource, Json, StepBatches
from gradientmail_core.algorithms.split_work_step_counter import Interval, choose_position
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.session.node_session import LeaderSession, NodeSession
from gradientmail_core.session.split_work.waiting_for_steps import SessionJob

T = TypeVar("T")


class OnLeader(Protocol):
    """Collective. Runs a function with the leader's job, and returns its result on all processes of the node."""

    def __call__(self, work: Callable[[SessionJob], T], /) -> T: ...


class _SharingSession(LeaderSession, Protocol):
    def _get_job(self) -> SessionJob: ...


S = TypeVar("S", bound=_SharingSession)


def on_leader_of(node: NodeSession[S]) -> OnLeader:
    """Return the function through which the processes of ``node`` reach its job."""
    return lambda work: node.run_on_leader(lambda session: work(session._get_job()))


def set_stride(stride: int) -> None:
    """Tell PyTorch's optimizers for how many of the job's steps this thread's next one stands."""
    if "torch" in sys.modules:  # the core has to work without PyTorch
        from gradientmail_core.adapters import torch_adam_momentum

        torch_adam_momentum.set_stride(stride)


class SharedJob:
    """Takes part in ``job``. All processes of a node call the methods in the same order.

        while shared.wait_for_step():
            for batch in shared.begin_step().batches: ...
            session.step()
            shared.finish_step()

    ``position`` counts the steps of all nodes; during a step, up to its end. It stops at the ends of ``intervals`` and
    epochs. It is the job's last step if this node has no further one. If another one turns up, because a node has
    crashed, it goes back by one.

    A new run begins without the ``earlier`` steps. The trainer's counter is at ``position`` already. Raises
    :class:`RunMismatch` if the run has another job.
    """

    def __init__(
        self,
        on_leader: OnLeader,
        job: Job,
        source: BatchSource,
        *,
        earlier: StepSet = NO_STEPS,
        position: int = 0,
        intervals: Sequence[Interval] = (),
    ) -> None:
        if job.steps < 1:
            raise ConfigurationError("The job has no steps to share.", "Train on at least one batch.")
        self.job = job
        self._on_leader, self._source = on_leader, source
        self._intervals = (*intervals, Interval(job.epoch_steps))
        self._upcoming: deque[int] = deque()
        self._finished_steps = 0
        self._is_complete = False
        self._estimate = on_leader(lambda leader: leader.open(job, earlier))
        self.position = max(self._estimate, position)

    def wait_for_step(self) -> bool:
        """Return True if there is a step to train, and False once the model holds the result of the whole job."""
        if self._is_complete:
            return False
        if not self._upcoming:
            step = self._on_leader(SessionJob.wait_for_step)
            if step is None:
                self.position, self._is_complete = self.job.steps, True
                self.close()
                return False
            self._upcoming.append(step)
        self.position = min(self.position, self.job.steps - 1)
        return True

    def begin_step(self) -> StepBatches:
        """Return the batches of the next step, and move ``position`` to its end."""
        step = self._upcoming[0]
        set_stride(self._on_leader(lambda leader: leader.share.begin_step(step)))
        if self._find_upcoming(1) is None:
            self.position = self.job.steps
        else:
            self.position = choose_position(self.position, self._estimate + 1, self.job.steps, self._intervals)
        return self._source.read(step, self)

    def finish_step(self) -> None:
        """Note that the step has ended, and that the session has counted it unless the optimizer skipped it."""
        set_stride(1)
        self._upcoming.popleft()
        self._finished_steps += 1
        self._estimate = self._on_leader(SessionJob.finish_step)

    def find_done_steps(self) -> StepSet:
        """Return the steps that the merged model contains."""
        ranges = self._on_leader(lambda leader: leader.share.done.ranges)
        return StepSet(tuple((start, stop) for start, stop in ranges))  # other processes get lists

    def leave_stage(self, node: NodeSession[S]) -> StepSet:
        """Leave the run. Return the steps that its model contains, so that the next stage trains only the others."""
        node.run_on_leader(lambda session: session.close())
        done = self.find_done_steps()
        self.close()
        return done

    def close(self) -> None:
        """Release the loader's workers."""
        set_stride(1)
        self._source.close()

    # -- for the source of batches -------------------------------------------------------------------------

    def upcoming(self) -> Iterator[int]:
        for number in itertools.count(self._finished_steps):
            step = self._find_upcoming(number - self._finished_steps)
            if step is None:
                return
            yield step

    def agree(self, name: str, proposal: Json) -> Json:
        agreed = self._on_leader(lambda leader: leader.agree(name, json.dumps(proposal, separators=(",", ":"))))
        try:
            return cast(Json, json.loads(agreed))
        except (ValueError, RecursionError):
            raise RunMismatch(f"The run's order {name} can't be read.", "Use another mailbox.") from None

    def _find_upcoming(self, index: int) -> int | None:
        if index == len(self._upcoming) and (step := self._on_leader(SessionJob.take)) is not None:
            self._upcoming.append(step)
        return self._upcoming[index] if index < len(self._upcoming) else None
