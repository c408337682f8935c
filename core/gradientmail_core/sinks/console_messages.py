"""Tells the person who started a training what happens in the run, in a few lines."""

import logging
import os
import re
import threading
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from gradientmail_core.events import (
    CheckpointOverruled,
    CostExpected,
    EvaluationTakenOver,
    Event,
    FragmentAligned,
    GossipRoundFinished,
    HandoverTaken,
    JobStepsFreed,
    JobStopped,
    JobSummary,
    NodeAppeared,
    NodeFaulty,
    NodeGone,
    NodeInterrupted,
    NodePreempted,
    NodeSilent,
    NodeWaiting,
    ObjectIgnored,
    PayloadRestored,
    RoundTakenOver,
    RunJoined,
    RunResumed,
    SessionEnded,
    SessionSummary,
    SettingsAdopted,
    SnapshotRefused,
    StepAgreed,
    StepSkipped,
    SyncerRoleChanged,
    TooManyNodes,
    WorkRepeated,
    event_level,
    join_names,
)
from gradientmail_core.sinks.base import Sink
from gradientmail_core.sinks.launched_nodes import has_hosts, is_host_node, is_same_machine, is_summed_up_by_launcher
from gradientmail_core.utils.launch_environment import LAUNCHED, OWN_FOLDER, REPORT
from gradientmail_core.utils.notebooks import is_notebook
from gradientmail_core.utils.terminal import print_message

ANOTHER_TRAINING: Final = "this loop is another training"
"""The reason with which a plain loop takes back its join, once it has shown its data. That visit isn't printed."""
JOB_MOVED: Final = "the job moves to a checkpoint"
"""The reason with which a node leaves a run whose steps are dropped, and so need no summary."""
REPEAT_SECONDS = 600.0
MAX_NODES_ANNOUNCED = 5
LAUNCHER_DELAY_SECONDS = 2.0
"""The launcher asks its hosts four times a second. The first merge is printed this much later, after their join."""
LEAST_REPORTED_BYTES = 10**9
"""With a free store, the expected traffic is printed only from 1 GB on."""

REMEDIES: Final = {
    "corrupt": "Check the memory and the disk of that machine",
    "nonfinite": "Lower the learning rate, or check the data",
    "outlier": "Lower the learning rate, or check the data and the GPU of that machine",
    "run": "Restart that node, so that it joins this run",
    "schema": "Build the same model on every node",
}
"""Advice on refused snapshots, by the reason codes of :data:`~gradientmail_core.events.REFUSAL_EXPLANATIONS`."""

_FIRST_MERGE: Final = "first merge"

logger = logging.getLogger("gradientmail")


class Reporter(Sink):
    """Prints a session's important events to stderr, such as joins, waits and problems. It is the default callback.

    If your program has configured logging, the lines go to the logger ``gradientmail`` instead, and all other events
    too, at level DEBUG. The same problem is reported at most once in ten minutes.
    """

    def __init__(self) -> None:
        super().__init__()
        self._reset()

    def _reset(self) -> None:
        """Forget all that earlier events have shown, to be ready for a new session."""
        self._reported_at = dict[str, float]()
        self._announced = set[str]()
        self._joining = dict[str, None]()  # nodes that appeared before this one had joined
        self._has_joined = False
        self._partners = set[str]()  # nodes that this one has seen, and that haven't left in good order
        self._predecessors = set[str]()  # this computer's processes from before the launcher's start
        self._has_company = False  # whether another node has surely trained at the same time
        self._shared_fragments = set[int]()
        self._has_missed_steps = False
        self._is_overruled = False
        self._postponed: list[str] = []  # the line of a join that may be taken back, or of an early first merge
        self._is_taken_back = False
        self._leaves_early = False
        self._has_summed_up_job = False
        self._has_next_stage = False
        self._is_for_one_node = False  # whether the user has heard that the job is too short to share

    def write(self, event: Event) -> None:
        """Print or log a line for the event, unless it is of no interest or was reported a short while ago."""
        self._update_state(event)
        if isinstance(event, SessionSummary) and self._has_next_stage:
            event = replace(event, steps=0, still_training=())  # too early to say that it trained alone, or ended first
        if isinstance(event, SessionSummary) and self._leaves_early and REPORT in os.environ:
            event = replace(event, still_training=())  # the launcher may stop the others too, and says what follows

        text = None if self._is_taken_back else self._describe(event)
        if text is not None and _is_launched():  # the launcher starts the others, or says how
            text = re.sub(r" Start the same script .*?(\.(?= )|$)", "", text)
        if text is not None and has_hosts():
            text = _shorten_own_folder(text)
        if text is not None and not self._is_due(event, text):
            text = None

        # A postponed line comes before any other, or at the end. That of a join also comes at the first merge.
        confirms_join = isinstance(event, FragmentAligned) and _FIRST_MERGE not in self._reported_at
        if text is not None or confirms_join or isinstance(event, SessionEnded):
            self._write_postponed()
        if text is None:
            if is_logging_configured():
                logger.debug("%s", event)
        elif isinstance(event, RunJoined) and event.job_step and _is_launched():
            self._postponed.append(make_sentence(text))
        elif isinstance(event, FragmentAligned | GossipRoundFinished) and has_hosts():
            self._postponed.append(f"{make_sentence(text)} To watch: gradientmail status")
            timer = threading.Timer(LAUNCHER_DELAY_SECONDS, self._write_postponed)
            timer.daemon = True
            timer.start()
        elif isinstance(event, JobSummary) and event.verdict:  # that is what the user has come for
            for part in (text.removesuffix(f". {event.verdict}"), event.verdict):
                write_line(event_level(event), make_sentence(part))
        else:
            write_line(event_level(event), make_sentence(text))

        if isinstance(event, SessionSummary):
            self._reset()

    def _write_postponed(self) -> None:
        """Print the line that was held back, if there is one. A timer's thread may call this, too."""
        with suppress(IndexError):
            write_line(logging.INFO, self._postponed.pop())

    def _update_state(self, event: Event) -> None:
        """Remember the facts in an event that later messages depend on, such as which nodes were seen."""
        match event:
            case RunJoined():
                self._has_joined = True
                self._is_taken_back = False
                self._partners.update(event.live_nodes)
                self._has_company = bool(self._partners) and not event.rounds
                self._has_missed_steps = event.job_step > 0
                if has_hosts():  # only one launcher runs for a project and its mailbox
                    self._predecessors = {name for name in self._partners if is_same_machine(name, event.node)}
            case NodeAppeared():
                self._partners.add(event.node)
                self._has_company = self._has_joined
            case FragmentAligned() if event.participants > 1:
                # A stopped node may have left an update behind, but only one for each fragment.
                self._has_company |= event.fragment in self._shared_fragments
                self._shared_fragments.add(event.fragment)
            case CheckpointOverruled():
                self._is_overruled = True
            case NodePreempted():
                self._leaves_early = True
            case NodeGone(left=True):
                self._partners.discard(event.node)
            case NodeInterrupted():
                self._leaves_early = True
            case TooManyNodes():
                self._is_for_one_node = event.nodes - len(event.spare) == 1 and not event.prefers_speed
            case JobSummary():
                self._has_summed_up_job = True
                self._has_next_stage = event.has_next_stage
            case SessionEnded() if event.reason in (ANOTHER_TRAINING, JOB_MOVED):
                self._is_taken_back = True
                self._postponed.clear()
            case SessionEnded() if event.reason:
                self._leaves_early = True

    def _is_due(self, event: Event, text: str) -> bool:
        """Return whether to print this message now, and if so, record the time.

        The same topic is printed at most every ``REPEAT_SECONDS``, and a merge only once. A topic is the event's class,
        for some events together with their node or step.
        """
        # Waits for different things are different topics. The numbers in their texts, such as seconds, don't count.
        topic = re.sub(r"\d+", "", text) if isinstance(event, NodeWaiting) else type(event).__name__
        if isinstance(event, NodeSilent | JobStepsFreed) or (isinstance(event, NodeGone) and not event.left):
            topic = f"loss of {event.node}"  # one crash causes all three
        elif isinstance(event, NodeAppeared | NodeGone):
            topic += event.node
        elif isinstance(event, NodeFaulty):
            topic += f"{event.node} {event.must_leave}"
        elif isinstance(event, StepSkipped):
            topic += str(event.step)
        elif isinstance(event, CostExpected):
            topic += str(event.nodes)
        elif isinstance(event, TooManyNodes):
            topic += str(event.spare)
        elif isinstance(event, FragmentAligned | GossipRoundFinished):
            topic = _FIRST_MERGE
            if topic in self._reported_at:
                return False
        now = time.monotonic()
        is_due = now - self._reported_at.get(topic, -REPEAT_SECONDS) >= REPEAT_SECONDS
        if is_due:
            self._reported_at[topic] = now
        return is_due

    def _describe(self, event: Event) -> str | None:
        """Return the text to print for an event, or None if users needn't know about it."""
        match event:
            case RunJoined():
                return self._describe_joining(event)
            case NodeAppeared() | NodeGone() | NodeSilent() | JobStepsFreed() if self._is_launchers(event.node):
                return None
            case NodeAppeared() | NodeGone():
                return self._describe_node(event)
            case NodeSilent() | JobStepsFreed():
                return str(event) if event.node in self._partners else None
            case RunResumed() if self._is_overruled:
                return None  # that warning has said it
            case JobSummary(is_finished=True) if is_summed_up_by_launcher():
                return None
            case JobSummary():
                return self._describe_job(event)
            case StepAgreed(own=""):
                return None
            case SessionSummary(trained_alone=True) if has_hosts() and not event.other_nodes:
                return None  # the launcher has said why no host came
            case SessionSummary(refusals=()) if self._has_summed_up_job and self._is_for_one_node:
                return replace(event, steps=0).describe_after_job() or None  # it was meant to train alone
            case SessionSummary() if self._has_summed_up_job:
                return event.describe_after_job() or None
            case FragmentAligned(participants=participants) if participants > 1 and self._has_company:
                return f"first merge: {participants} machines took part"
            case GossipRoundFinished(participants=participants) if participants > 1:
                return f"first merge: {participants} machines took part"
            case SnapshotRefused() if event_level(event) >= logging.WARNING:
                remedy = REMEDIES.get(event.reason)
                return f"{event}. {remedy}" if remedy else str(event)
            case CostExpected() if event.store or event.bytes_down >= LEAST_REPORTED_BYTES:
                return str(event)
            case SessionEnded(reason=reason) if reason and self._has_joined:
                return f"left the run early: {reason}"
            case (
                NodeWaiting()
                | RunResumed()
                | SettingsAdopted()
                | SyncerRoleChanged()
                | SessionSummary()
                | NodeInterrupted()
                | NodePreempted()
                | HandoverTaken()
                | StepAgreed()
                | WorkRepeated()
                | JobStopped()
                | EvaluationTakenOver()
            ):
                return str(event)
            case ObjectIgnored(remedy=remedy) if remedy:
                return f"{event}. {remedy}"
            case RoundTakenOver() | ObjectIgnored() | PayloadRestored():
                return None  # the run repairs these itself
            case _:
                return str(event) if event_level(event) >= logging.WARNING else None

    def _is_launchers(self, node: str) -> bool:
        """Return whether the launcher says all that users need about a node: it is a host's, or ran here before."""
        return is_host_node(node) or node in self._predecessors

    def _describe_job(self, event: JobSummary) -> str:
        """Return the closing line of a job, with this node's share of the steps only if that is exact."""
        # The first merges after a join have steps from before it, and the last steps before a stop aren't merged.
        is_exact = not (self._has_missed_steps or self._leaves_early)
        return event.describe(with_share=is_exact or not event.own_steps)

    def _describe_joining(self, event: RunJoined) -> str | None:
        """Return the message that this node has joined the run, with the other nodes and the run's progress.

        The other nodes then count as announced.
        """
        names = dict.fromkeys((*event.live_nodes, *self._joining))
        others = [name for name in names if name != event.node and not self._is_launchers(name)]
        self._announced.update(others)
        text = f"joined the run{f' at {event.url}' if event.url else ''} as machine {event.node}"
        merged = f". Steps merged in this run so far: {event.job_step:,}" if event.job_step else ""
        if has_hosts() and not others:  # the launcher says how far its hosts are
            return text + merged if merged else None
        # A node that has just crashed looks like the others until its next heartbeats are due.
        company = f"Recently active: {join_names(others)}" if others else "No other machine is training now"
        if event.job_step:  # the job may have begun at a checkpoint, and may be finished
            return f"{text}. {company}{merged}"
        if others:
            position = f". The run is at step {event.step:,}" if event.step else ""
            return f"{text}. {company}{position}"
        alone = company if event.step else "Nobody else has joined yet"
        return f"{text}. {alone}. Start the same script on another machine with the same mailbox"

    def _describe_node(self, event: NodeAppeared | NodeGone) -> str | None:
        """Return the message that another node has joined or gone, or None to print nothing.

        Before this node has joined, the other node is only remembered for the message of that join. No new node is
        named once ``MAX_NODES_ANNOUNCED`` were.
        """
        if not self._has_joined:
            if isinstance(event, NodeAppeared):
                self._joining[event.node] = None
            else:
                self._joining.pop(event.node, None)
            return None
        is_known = event.node in self._announced
        if not is_known and len(self._announced) >= MAX_NODES_ANNOUNCED:
            return None
        self._announced.add(event.node)
        if isinstance(event, NodeAppeared):
            return f"machine {event.node} joined"
        return str(event)


def _is_launched() -> bool:
    """Return whether GradientMail's launcher has started this process, or watches over it."""
    return LAUNCHED in os.environ or REPORT in os.environ


def _shorten_own_folder(text: str) -> str:
    """Return ``text`` with the URLs of the project's own mailboxes as relative paths, as the launcher names them."""
    with suppress(OSError):  # the script may have deleted its folder
        return text.replace(f"{Path.cwd().as_uri()}/{OWN_FOLDER}/", f"{OWN_FOLDER}/")
    return text


def make_sentence(text: str) -> str:
    """Return ``text`` with a capital first letter and exactly one full stop at its end."""
    return f"{text[:1].upper()}{text[1:]}".rstrip(".") + "."


def write_line(level: int, text: str) -> None:
    """Log ``text`` at this level if the program has configured logging; otherwise print it to stderr.

    A line that only the root logger's default level would hide is printed too.
    """
    # Many training scripts call basicConfig() only for its format, and would hide that a node waits.
    is_hidden_by_default = not (logger.level or logger.handlers) and level < logging.root.level == logging.WARNING
    if is_logging_configured() and not is_hidden_by_default:
        logger.log(level, "%s", text)
        return
    print_message(f"GradientMail{' warning' if level >= logging.WARNING else ''}: {text}")


def is_logging_configured() -> bool:
    """Return whether the program has set up a handler that receives the lines of the logger ``gradientmail``.

    In a notebook, a handler of the root logger counts only if lines at level INFO are enabled.
    """
    if logger.handlers:
        return True
    # Some notebooks configure the root logger themselves, and hide everything but warnings.
    return bool(logging.getLogger().handlers) and (logger.isEnabledFor(logging.INFO) or not is_notebook())
