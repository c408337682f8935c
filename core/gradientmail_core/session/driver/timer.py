"""Times a node's steps without the run's overhead, to estimate how long the node would have trained alone."""

import os
import time
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from statistics import median
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, cast

from gradientmail_core.algorithms.speed_up_estimate import (
    LEAST_SPEED_UP,
    estimate_alone_seconds,
    estimate_equivalent_part,
)
from gradientmail_core.events import JobSummary
from gradientmail_core.job.pace import JobPace
from gradientmail_core.job.share import JobShare
from gradientmail_core.job.stopwatch import OutsideTraining, divide_command, estimate_from_quiet_steps
from gradientmail_core.job.verdict import UNTIMED_SHARE, Verdict, agree_on_verdict
from gradientmail_core.membership.learner_interface import STEP_TIMES_KEPT
from gradientmail_core.node.node import Node
from gradientmail_core.protocol.heartbeats_and_node_timeouts import TRAINING_STATES
from gradientmail_core.script_hosts.lead import read_lead
from gradientmail_core.session.runtime.notebook_reruns import find_module
from gradientmail_core.session.runtime.wiring import Parts
from gradientmail_core.sinks.launched_nodes import has_hosts
from gradientmail_core.utils.clock import SystemClock
from gradientmail_core.utils.launch_environment import LAUNCHED, is_launched
from gradientmail_core.utils.launcher_time import read_launcher_seconds, read_queued_seconds
from gradientmail_core.utils.process_start import find_process_start

if TYPE_CHECKING:
    from gradientmail_core.adapters.torch.device_pauses import DevicePause

T = TypeVar("T")

_MIN_SECONDS = 1e-6
"""Durations are at least this long, so that one can divide by them."""


def find_devices(adapter: object) -> set[Any]:
    """Return the devices of the parameters of an adapter's model. None stands for an unknown one, as with MLX."""
    module = find_module(getattr(adapter, "mirrored", adapter))
    parameters: Iterable[object] = getattr(module, "parameters", tuple)()
    return {getattr(parameter, "device", None) for parameter in parameters}


def is_on_cpu(adapter: object) -> bool:
    """Return whether all parameters of an adapter's model are on the CPU. An unknown device, as in MLX, gives False."""
    return all(getattr(device, "type", None) == "cpu" for device in find_devices(adapter))


class StepTimes:
    """Records a node's step durations without its parameter copies, to estimate its training time without a run.

    Only the training thread uses it. In its methods, ``background`` is a reading of the total seconds for which the
    node's other threads have worked.

    Args:
        on_processor: Whether the model is on the CPU. Only then does the host time the copies, because a copy from a
            GPU first waits for the rest of the step.
        devices: The model's devices. CUDA devices time their own copies.
    """

    def __init__(self, *, on_processor: bool, devices: Iterable[Any] = ()) -> None:
        self._on_processor = on_processor
        self._gpus = [device for device in devices if getattr(device, "type", None) == "cuda"]
        self._pauses: deque[tuple[int, DevicePause, float]] = deque()
        """Copies on GPUs that aren't subtracted yet: the step's index, the timer, and the thread's CPU seconds."""
        self._seconds = array("f")
        """The duration of each step."""
        self._background_seconds = array("f")
        """For each step, how long the node's other threads have worked meanwhile."""
        self._copy_seconds = 0.0
        """The time of the current step's copies on the CPU."""
        self._thread_seconds = 0.0
        """The CPU time of the training thread in all steps, without the copies."""
        self._thread_time = 0.0
        """The training thread's CPU clock at the end of the last step."""
        self._first_background = self._last_background = 0.0

    def start(self, background: float) -> None:
        """Take the starting readings of the training thread's and the ``background`` threads' clocks."""
        self._thread_time = time.thread_time()
        self._first_background = background
        self._last_background = background

    def time_copies(self, copy: Callable[[], T]) -> T:
        """Call a function that copies parameters out of the model or into it, and return its result.

        Its time is subtracted from the current step, if it can be measured: on the CPU and on CUDA devices.
        """
        if self._gpus:
            return self._time_on_gpus(copy)
        if not self._on_processor:
            return copy()
        started_at = time.monotonic()
        thread_time = time.thread_time()
        result = copy()
        self._thread_seconds -= time.thread_time() - thread_time
        self._copy_seconds += time.monotonic() - started_at
        return result

    def _time_on_gpus(self, copy: Callable[[], T]) -> T:
        """Call ``copy`` and return its result. The GPUs measure how long it holds them up, to be subtracted later."""
        from gradientmail_core.adapters.torch.device_pauses import DevicePause  # the core has to work without PyTorch

        pause = DevicePause(self._gpus)
        thread_time = time.thread_time()
        result = copy()
        pause.end()
        self._pauses.append((len(self._seconds), pause, time.thread_time() - thread_time))
        return result

    def _subtract_pauses(self) -> None:
        """Subtract from each step the time for which copies held up the GPUs, as far as the GPUs have reported it."""
        while self._pauses:
            step, pause, thread_seconds = self._pauses[0]
            seconds = pause.read_seconds()
            if seconds is None:
                return
            self._pauses.popleft()
            self._seconds[step] = max(self._seconds[step] - seconds, 0.0)
            self._thread_seconds -= min(thread_seconds, seconds)

    def add(self, seconds: float, background: float) -> None:
        """Record a step that has just ended after ``seconds``, and subtract the time of its parameter copies."""
        self._seconds.append(max(seconds - self._copy_seconds, 0.0))
        before = self._thread_time
        self._thread_time = time.thread_time()
        self._thread_seconds += self._thread_time - before
        self._copy_seconds = 0.0
        self._background_seconds.append(background - self._last_background)
        self._last_background = background
        self._subtract_pauses()

    def estimate_alone(self, steps: int) -> float:
        """Estimate how many seconds this machine would need for ``steps`` steps without GradientMail.

        Processor clocks and the quiet steps each show a part of what merging has cost, so the lower estimate counts.
        """
        background_seconds = self._last_background - self._first_background
        by_clocks = estimate_alone_seconds(self._seconds, steps, self._thread_seconds, background_seconds)
        return min(by_clocks, estimate_from_quiet_steps(self._seconds, self._background_seconds, steps))


class JobTimer:
    """Times a node's steps and waits in a shared job, and summarizes how much time the other machines have saved.

    ``SessionJob`` owns it, on rank 0. ``started_at`` is when the session began to join, by ``time.monotonic``.
    """

    _has_timed_start: ClassVar[bool] = False
    """Whether an earlier job of this process has trained. The command's start counts only for the first."""

    def __init__(self, parts: Parts, share: JobShare, pace: JobPace, started_at: float) -> None:
        self._share = share
        self._pace = pace
        self._started_at = started_at
        self._host = parts.host
        self._statistics = parts.statistics
        self._fragments = len(parts.engine.layouts)
        self._engine = cast(Node, parts.engine)  # only DiLoCo shares jobs
        self._nodes = parts.engine.run_view.nodes
        self.times = StepTimes(on_processor=is_on_cpu(parts.model), devices=find_devices(parts.model))
        self._opened_at = 0.0
        self._counts_start = is_launched() and not JobTimer._has_timed_start
        """Whether the verdict is for the whole command. Any other process, as of a notebook, may be hours old."""
        self._queued_seconds = read_queued_seconds()
        self._stepped_at = 0.0
        """When the last step ended, by :meth:`read_busy_clock`."""
        self._done_before = 0
        """How many steps were merged when this node opened the job."""
        self._trained_before = 0
        """About how many steps were trained by then, including the unmerged ones."""
        self._step_seconds: dict[str, float] = {}
        """The last known step time of each other node."""
        self._engine_seconds = 0.0
        self._own_seconds: deque[float] = deque(maxlen=STEP_TIMES_KEPT)
        """The durations of this node's recent steps."""
        self._followed_seconds = 0.0
        """The total time that the trainer has spent on the steps of other nodes."""
        self._final_summary: JobSummary | None = None
        """The summary with the verdict on which the nodes have agreed."""

    def start(self, background: float) -> None:
        """Start timing when the job is opened, and record how far the other nodes have got by then.

        Args:
            background: A reading of :meth:`read_background_clock`.
        """
        self.measure_step()
        self.times.start(background)
        self._done_before = len(self._share.done)
        self._opened_at = time.monotonic()
        self._trained_before = self._done_before + self._count_unmerged_steps()

    def _count_unmerged_steps(self) -> int:
        """Estimate how many steps the other nodes have trained that aren't merged yet.

        It adds up how far their heartbeats are ahead of the commits, which misses nodes that joined late.
        """
        merged_step = min(fragment.state.latest.newest_step for fragment in self._engine.fragments)
        return sum(
            max(heartbeat.step - merged_step, 0)
            for heartbeat in self._nodes.known.heartbeats.values()
            if heartbeat.state in TRAINING_STATES
            and heartbeat.node != self._host.node
            and heartbeat.node not in self._nodes.silent
        )

    def read_busy_clock(self) -> float:
        """Return the seconds on a monotonic clock that stands still while training waits for the run."""
        return time.monotonic() - self._statistics.stall_seconds

    def measure_step(self) -> float:
        """Return the seconds since the last call, without those in which training has waited for the run."""
        before = self._stepped_at
        self._stepped_at = self.read_busy_clock()
        return max(self._stepped_at - before, _MIN_SECONDS)

    def add_step(self, seconds: float, followed_seconds: float, background: float) -> None:
        """Record the duration of a step that has just ended.

        Args:
            seconds: The time since the previous step, without waits for the run.
            followed_seconds: The part of it that went into hooks for other nodes' steps, which a lone node would save.
            background: A reading of :meth:`read_background_clock`.
        """
        JobTimer._has_timed_start = True
        self._own_seconds.append(max(seconds - followed_seconds, _MIN_SECONDS))
        self._followed_seconds += followed_seconds
        self.times.add(self._own_seconds[-1], background)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time within this context as a wait for the run, and not as part of a step."""
        started_at = time.monotonic()
        yield
        self._statistics.stall_seconds += time.monotonic() - started_at

    def read_background_clock(self) -> float:
        """Return the seconds for which the compute thread has worked, and the engine thread until its last note."""
        clock = self._host.clock
        return self._engine_seconds + (clock.busy_seconds if isinstance(clock, SystemClock) else 0.0)

    @property
    def is_over(self) -> bool:
        """Whether the job is complete, or early stopping has ended it."""
        return self._share.is_complete or self._share.stop_step is not None

    def note_engine(self) -> None:
        """On the engine thread, note its time of work, and the other nodes' step times. A finished job lacks these."""
        self._engine_seconds = time.thread_time()
        if not self._pace.claims.is_alone:
            others = self._pace.claims.find_capacity().others
            self._step_seconds.update((other.node, other.step_seconds) for other in others if other.step_seconds > 0)

    async def agree_on_verdict(self) -> None:
        """Agree with the other nodes on how much faster the job ran than on one machine, for the final summary.

        It does nothing unless the job is over, and this node has trained in it beside others.
        """
        share = self._share
        host = self._host
        nodes = len({host.node, *self._statistics.other_nodes})
        if not (share.trained and self._own_seconds and self.is_over and nodes > 1):
            return
        summary = self.summarize()
        finished = summary.finished_steps
        steps = share.stop_step or share.job.steps
        if not self._statistics.shared_merges and summary.own_steps >= finished:
            return  # the others were left out, came too late, or have crashed before it came

        # Compare the time since this node opened the job with what the fastest machine would have needed alone.
        own_step_seconds = median(self._own_seconds)
        fastest_ratio = min([own_step_seconds, *self._step_seconds.values()]) / own_step_seconds
        # Steps that others had trained before this node came, and merged later, took none of the time measured here.
        timed_steps = min(max(len(share.done) - self._trained_before, share.trained), finished)
        alone_seconds = summary.alone_seconds * timed_steps / max(finished, 1)
        untimed_steps = min(self._trained_before, steps - 1) if self._trained_before > UNTIMED_SHARE * steps else 0
        elapsed = max(time.monotonic() - self._opened_at, _MIN_SECONDS)
        is_latecomer = untimed_steps > 0 and self._trained_before > self._done_before  # its start has delayed nobody
        outside = OutsideTraining() if is_latecomer else self._measure_outside()
        if self._done_before and not is_latecomer:  # one machine would have to load the stored training, too
            joining = self._opened_at - self._started_at
            outside = OutsideTraining(outside.own_seconds + joining, outside.added_seconds - joining)
        speed_up = min(outside.find_speed_up(fastest_ratio * alone_seconds, elapsed), nodes)

        step_worth = min(summary.equivalent_steps / finished, 1.0) if finished else 1.0
        proposal = Verdict(steps, round(step_worth * steps), speed_up, untimed_steps)
        seen_steps = min(finished, summary.own_steps * nodes)
        # A command with hosts shows one machine's verdict, and only that machine's clock agrees with the user's.
        verdict: Verdict | None = proposal
        if not has_hosts():
            verdict = await agree_on_verdict(host.mailbox, host.clock, proposal, seen_steps)
        elif read_lead().is_own:
            await agree_on_verdict(host.mailbox, host.clock, proposal, steps)  # for `status`
        if verdict is not None:
            seconds = outside.seconds + elapsed
            shows_start = self._counts_start and not (is_latecomer or verdict.untimed_steps != untimed_steps)
            starting = outside.seconds / seconds if shows_start else None
            text = verdict.describe(self._followed_seconds / elapsed, starting, seconds)
            self._final_summary = replace(summary, is_worth_it=verdict.is_worth_it, verdict=text)

    def _measure_outside(self) -> OutsideTraining:
        """Return the time outside the training: that of the whole command if it is known, else that of the join."""
        joining_seconds = self._opened_at - self._started_at
        if not self._counts_start:
            return OutsideTraining(added_seconds=joining_seconds)
        script_seconds = time.time() - find_process_start() - (time.monotonic() - self._started_at)
        launcher_seconds = read_launcher_seconds()
        if LAUNCHED not in os.environ:  # with on=, the script has started its launcher, and waited for it
            script_seconds -= launcher_seconds
        return divide_command(script_seconds, self._queued_seconds, launcher_seconds, joining_seconds)

    def summarize(self) -> JobSummary:
        """Return a summary of the steps and the time since this node joined, and of the time it would need alone.

        After :meth:`agree_on_verdict` has got a verdict, it is the fixed summary with that verdict.
        """
        if self._final_summary is not None:
            return self._final_summary
        share = self._share
        done = len(self._share.done)
        finished = done - self._done_before
        seconds = time.monotonic() - self._started_at
        alone_seconds = self.times.estimate_alone(finished) + share.evaluations.seconds
        others = max(len(self._statistics.other_nodes.keys() - {self._host.node}), 1)
        most_steps = max(share.trained, (finished - share.trained) / others, 1)
        merges = self._statistics.shared_merges / self._fragments
        equivalent = finished if share.keeps_quality else estimate_equivalent_part(finished, most_steps, merges, done)
        return JobSummary(
            steps=share.job.steps,
            finished_steps=finished,
            missing_steps=0 if self.is_over else share.job.steps - done,
            own_steps=share.trained,
            seconds=seconds,
            alone_seconds=alone_seconds,
            equivalent_steps=round(equivalent),
            is_worth_it=alone_seconds * equivalent >= LEAST_SPEED_UP * seconds * finished,
            lost_nodes=tuple(dict.fromkeys((*self._statistics.lost_nodes, *self._nodes.crashed_nodes()))),
        )
