"""Runs the user's command on one local machine, or shared among several, of which one may be stopped and replaced."""

import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from signal import Signals
from statistics import median
from typing import Final, Literal, TypeAlias

from gradientmail_core.errors import GradientMailError
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT
from gradientmail_core.tools.compare import room
from gradientmail_core.tools.compare.disk import Disk
from gradientmail_core.tools.compare.machine import Command, Machine
from gradientmail_core.tools.compare.protection import WRITE_ELSEWHERE, describe_denials
from gradientmail_core.tools.compare.record import LAST, LATECOMER, Event, Record
from gradientmail_core.tools.compare.startup.gradientmail_observer.recorder import CALLED, JOINED, POLL_SECONDS, STOPPED
from gradientmail_core.utils.number_formatting import format_duration

Show: TypeAlias = Callable[[str], None]
"""Shows a line of text to the user."""

LEAST_PAUSE: Final = 0.01
"""Seconds to pause in each step of a stock run.

The clock of a file system is this coarse, and a file's time must show the step that wrote it.
"""
PAUSE: Final = 0.1
"""Seconds to pause in each shared step, so that a small model can be merged meanwhile."""
ALL_PAUSES: Final = 10.0
"""The most seconds for all pauses of a training together."""
STILL_PAUSE: Final = 0.03
"""The pause with still weights. They need no merge, but the other machine must get a chance to claim a step."""
TIMED_STEPS: Final = 5
"""The first steps are slower, so the length of the stock run is estimated only after these."""
LAST_STEPS: Final = 6
"""The steps that are left when the last machine is called.

Two stopped machines finish one each, and the job's last step may prove nothing.
"""
SAVE_LESS: Final = "Or let the script keep fewer checkpoints."
ENDS_AT_ONCE: Final = (
    "The script ends without training if it finds its own earlier files, so the replacement got a fresh disk. "
    "Give a restarted machine another output folder."
)
SHORTEN: Final = "Shorten the training to about 60 steps, or raise --timeout."


@dataclass(frozen=True, slots=True)
class Fleet:
    """The scenario of a shared run: which machines start when, and whether one is stopped and replaced.

    The machine ``first`` begins. The machine ``late`` starts partway through, beside it or in its place.

    Attributes:
        has_partner: Whether a machine ``partner`` also trains from the beginning.
        signal: Stops ``first`` before ``late`` starts. With None, ``first`` continues.
        keeps_disk: Whether ``late`` gets the files of the machine that it replaces.
        share: The fraction of the steps after which ``late`` starts.
        training: The index of the script's training in which that happens.
        has_last: Whether all machines are stopped shortly before the script's last step, and ``last`` takes over.
        has_latecomer: Whether one more machine starts after all others have ended.
        leaves_gaps: Whether machines with still weights skip some steps, as if a partner had trained them.
    """

    has_partner: bool = True
    signal: Literal["SIGKILL", "SIGTERM"] | None = "SIGKILL"
    keeps_disk: bool = True
    share: float = 0.4
    training: int = 0
    has_last: bool = False
    has_latecomer: bool = False
    leaves_gaps: bool = False


TURNS: Final = Fleet(has_partner=False, signal="SIGTERM")
"""The scenario with one machine at a time."""


def run_stock(
    command: Command, folder: Path, timeout: float, show: Show = lambda _: None, notify: Show = lambda _: None
) -> Record:
    """Run the command on one machine without sharing, in a copy of the project, and return what it did.

    If it fails for lack of a file that the copy omits or only links to, it runs again with that file copied.

    Args:
        folder: Where the machine's files go. It is deleted afterwards, unless the command keeps its files.
        timeout: The most seconds for one attempt.
        show: Gets the current progress, many times a second.
        notify: Gets a message before each new attempt.

    Raises:
        GradientMailError: If the command fails, doesn't train, or takes too long.
    """
    needed = frozenset[Path]()
    while True:
        disk = command.make_disk(folder / "disk", needed)
        record = run_alone(command, disk, timeout, show)
        # Native code can't save over a linked file, and its error seldom says which one it was.
        extra_copies: set[Path] = set()
        if record.code and record.denial:
            extra_copies = room.choose_copies(folder, disk.find_used_originals())
        if extra_copies:
            notify("A write was denied, so it runs again with copies of the large files that it has used.")
        elif record.code:
            extra_copies = disk.find_absent(record.output)
            if extra_copies:
                notify(f"It runs again with a copy of {', '.join(map(str, sorted(extra_copies)))}.")
        if not extra_copies:
            break
        needed |= extra_copies
        shutil.rmtree(folder)

    if not command.keeps_files:
        shutil.rmtree(folder, ignore_errors=True)
    _require_training(record)
    return replace(record, needed_copies=needed)


def run_alone(command: Command, disk: Disk, timeout: float, show: Show) -> Record:
    """Start the command once on ``disk``, without sharing, wait for its end, and return its record.

    A failing exit code is only recorded.

    Raises:
        GradientMailError: If it takes longer than ``timeout`` seconds, can't be compared, or its model won't fit.
    """
    started_at = time.monotonic()
    machine = Machine(command, disk.root.with_name("stock"), disk, is_shared=False, pause=LEAST_PAUSE)
    has_checked_room = False
    try:
        while machine.poll() is None:
            _watch_and_pause([machine], show)
            _check_time(machine, time.monotonic() - started_at, timeout)
            # A script that joins a run by itself is a node, and so has its room already.
            if not has_checked_room and machine.find("batch") and not machine.find("join"):
                has_checked_room = True
                room.require_room_for_model(disk.root, machine.events)
        _watch_and_pause([machine], show)
    finally:
        record = machine.end()
    return record


def _require_training(record: Record) -> None:
    """Raise :class:`GradientMailError` unless the stock run exited with 0, trained a batch and ended a training."""
    denials = describe_denials(record)
    advice = f"\n\n{denials} {WRITE_ELSEWHERE}" if denials else ""
    if record.code:
        error = record.crash or record.output
        raise GradientMailError(f"The command exits with {record.code} before anything is shared:\n\n{error}{advice}")
    if not record.find("batch") or not record.find("end"):
        raise GradientMailError(
            "The command has ended, and no whole training was seen.",
            "It needs a trainer of Hugging Face, Lightning or mlx-lm, an Accelerate loop, or a loop over "
            "session.split() that closes the session. If it resumes a finished training, give it "
            f"a new output folder. --keep keeps its output.{advice}",
        )


def run_shared(
    command: Command, folder: Path, fleet: Fleet, stock: Record, show: Show = lambda _: None
) -> list[Record]:
    """Run the command on several local machines that share its training, and return their records in order of start.

    It returns when all machines have ended, one has failed, or none has logged an event for a long time. Machines that
    still run then are killed.

    Args:
        folder: Gets the mailbox, and each machine's disk and output.
        fleet: The scenario: when the late machine starts, and whether it replaces the first.
        stock: The record of the command alone, which gives the number of steps and the expected time.
        show: Gets the current progress, many times a second.
    """
    stock_batches = stock.find("batch")
    steps = [batch.step for batch in stock_batches if batch.training == stock_batches[0].training + fleet.training]
    calls_at = steps[int(fleet.share * len(steps))]
    last_training = len(stock.find("end")) - 1
    last_call = _choose_last_call(stock, calls_at if last_training == fleet.training else 0) if fleet.has_last else 0
    nodes_before = 2 if fleet.has_partner else 1
    nodes_after = nodes_before if fleet.signal else nodes_before + 1
    common_orders = {
        "is_shared": True,
        "pause": min(STILL_PAUSE if command.still_trainings else PAUSE, ALL_PAUSES / len(set(steps))),
        "nodes": (nodes_before, nodes_after),
        "leaves_gaps": fleet.leaves_gaps,
        "drops_optimizers": room.drops_optimizers(stock, command.keeps_files),
        "last_call_at": last_call,
        "last_call_in": last_training,
    }
    call_orders = {
        "calls_at": calls_at,
        "calls_in": fleet.training,
        "counts_from_start": stock.find("begin")[fleet.training].start is None,
    }
    patience = LEASE_TIMEOUT + 2 * (time.time() - stock.events[0].time)
    machines: list[Machine] = []

    def start(name: str, disk: Disk | None = None, **orders: object) -> Machine:
        """Start a machine, by default on a new disk. It is killed when the run ends."""
        disk = disk or command.make_disk(folder / f"disk-{name}", stock.needed_copies)
        machine = Machine(command, folder / name, disk, **(common_orders | orders))
        machines.append(machine)
        stack.callback(machine.end)
        return machine

    def start_after_all(name: str, **orders: object) -> None:
        """Start a machine on a new disk, when all others have ended. Their disks make room for it."""
        for machine in machines:
            machine.end()
        if not command.keeps_files:
            for machine in machines:
                shutil.rmtree(machine.disk.root, ignore_errors=True)
        start(name, None, last_call_at=0, **orders)

    def find_last_activity() -> float:
        """Return the time of the newest event of any machine, or that of the start."""
        event_times: list[float] = [machine.events[-1].time for machine in machines if machine.events]
        return max([started_at, *event_times])

    with ExitStack() as stack:
        if fleet.has_partner:
            start("partner", None, is_partner=True, **call_orders)
        first = start("first", None, is_replaced=bool(fleet.signal), **call_orders)
        late = None
        is_late_called = False
        is_last_called = False
        started_at = time.time()

        while time.time() < patience + find_last_activity():
            codes = {machine: machine.poll() for machine in machines}
            _watch_and_pause(machines, show)

            # The first machine has reached its step, and waits for the signal or the file.
            if not is_late_called and first.find("call"):
                is_late_called = True
                if fleet.signal:
                    first.stop(Signals[fleet.signal])
                (folder / CALLED).touch()

            # So does any machine that has come near the end.
            if not is_last_called and any(machine.find("last call") for machine in machines):
                is_last_called = True
                for machine in machines:
                    if not machine.has_ended:
                        machine.stop(Signals.SIGTERM)
                (folder / STOPPED).touch()

            for machine in machines:
                if machine.is_stopped and codes[machine] is not None:
                    machine.end()
                    del codes[machine]
            is_first_gone = first not in codes

            if late is None and is_late_called and (is_first_gone or not fleet.signal):
                late = start("late", first.disk if is_first_gone and fleet.keeps_disk else None, is_late=True)
            elif late is not None and codes.get(late) == 0 and not (folder / JOINED).exists():
                # The late machine has exited without joining. On the first one's disk, it gets a second try.
                if late.disk is not first.disk:
                    (folder / JOINED).touch()  # or the partner would wait for it
                    continue
                machines.pop().end()
                (folder / "late").rename(folder / "late-on-first-disk")
                late = start("late", is_late=True)
                late.events.append(Event(kind="warning", rank=0, time=time.time(), training=0, text=ENDS_AT_ONCE))
            elif is_last_called and not codes:
                start_after_all(LAST, nodes=(1, 1), leaves_gaps=False)
            elif fleet.has_latecomer and machines[-1] is late and set(codes.values()) == {0}:
                start_after_all(LATECOMER)
            elif any(codes.values()) or None not in codes.values():  # one has failed, or all have ended
                break
    return [machine.end() for machine in machines]


def _choose_last_call(stock: Record, late_call: int) -> int:
    """Return the step of the script's last training at which the last machine is called; 0 if it is too short.

    Args:
        late_call: The step of that training at which the late machine is called, or 0.
    """
    training = stock.select(stock.find("end")[-1].training)
    steps = sorted({batch.step for batch in training.find("batch") if batch.step > late_call})
    return steps[-LAST_STEPS] if len(steps) >= 2 * LAST_STEPS else 0


def _watch_and_pause(machines: Sequence[Machine], show: Show) -> None:
    """Show each running machine's step, and sleep for one polling interval.

    Raises:
        GradientMailError: If a machine reports that it can't be compared, or the disk is almost full.
    """
    for machine in machines:
        for event in machine.find("stop"):
            raise GradientMailError(event.reason)
    room.require_disk(machines[-1].disk.root, 0, "The comparison", SAVE_LESS)

    last_batches = {
        Path(machine.orders.folder).name: machine.find("batch")[-1:] for machine in machines if not machine.has_ended
    }
    states = [
        f"{name} at step {last[0].step}" if last else f"{name} is starting" for name, last in last_batches.items()
    ]
    show(", ".join(states))
    time.sleep(POLL_SECONDS)


def _check_time(machine: Machine, seconds: float, timeout: float) -> None:
    """Raise :class:`GradientMailError` if a machine that has run for ``seconds`` is too slow for the ``timeout``.

    That is the case if it has no batch after half of the timeout, if the timeout is over, or if its remaining steps
    would take longer than the timeout.
    """
    batches = machine.find("batch")
    if not batches and seconds > timeout / 2:
        raise GradientMailError(
            f"The command hasn't begun to train after {format_duration(seconds)}.",
            f"If it is still loading, raise --timeout. Its last output:\n\n{machine.end().output}",
        )
    if seconds > timeout:
        raise GradientMailError(f"The command hasn't ended after {format_duration(timeout)}.", SHORTEN)

    # The time of each step's first batch in the current training, with the newest step first.
    times = {batch.step: batch.time for batch in reversed(batches) if batch.training == batches[-1].training}
    if len(times) > TIMED_STEPS:
        step_seconds = median((times[step] - times[before]) / (step - before) for step, before in pairwise(times))
        seconds_left = step_seconds * (batches[-1].planned - batches[-1].step)
        if seconds_left > timeout:
            raise GradientMailError(
                f"The command's {batches[-1].planned:,.0f} steps would take about {format_duration(seconds_left)}.",
                SHORTEN,
            )
