"""The demo's experiments: one node alone, nodes that split the job, and the same with a late join and a kill.

Every node is a separate process that runs the same script from the same initial weights. Nodes of a run know the
mailbox and nothing else about each other.
"""

import asyncio
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import assert_never
from urllib.parse import urlsplit, urlunsplit

import torch
from huggingface_hub.constants import HF_HUB_CACHE
from torch import Tensor

from demo.messages import Ended, Message, Notice, Started, Stepped
from demo.model import LanguageModel, held_out_loss
from demo.node import COPIES
from demo.node_processes import Arrival, NodeProcesses
from demo.results import ChurnEvent, Outcome, Point
from demo.settings import Settings
from demo.stand_in_hosts import StandInHosts, open_stand_in_hosts
from demo.terminal import Terminal
from gradientmail_core.errors import RunMismatch
from gradientmail_core.mailbox import open_mailbox

GRADIENTMAIL = (sys.executable, "-m", "gradientmail_core.tools.cli.main")
JOIN_AT = 0.25  # share of the run after which the late node is told to join; joining takes some seconds
KILL_AT = 0.6  # share of the run after which a node is killed, but not before the late node has joined
EVALUATED_NODE = "a"  # the node whose loss curve is drawn


@dataclass(frozen=True, slots=True)
class NodeReports:
    """Everything the nodes of one experiment have reported so far, by node, and the time of the last report."""

    latest: Mapping[str, Stepped] = field(default_factory=dict)
    first_steps: Mapping[str, int] = field(default_factory=dict)
    ended: Mapping[str, Ended] = field(default_factory=dict)
    seconds: float = 0.0

    def step(self, node: str) -> int:
        """The last step that ``node`` reported, or 0."""
        return self.latest[node].step if node in self.latest else 0


def add_message(reports: NodeReports, node: str, message: Message) -> NodeReports:
    """Return a copy of ``reports`` that includes one more message from ``node``."""
    match message:
        case Started(step):
            return replace(reports, first_steps={**reports.first_steps, node: step})
        case Stepped():
            return replace(reports, latest={**reports.latest, node: message})
        case Ended():
            return replace(reports, ended={**reports.ended, node: message})
        case Notice():
            return reports
        case _:
            assert_never(message)


@dataclass(frozen=True, slots=True)
class Scorer:
    """Measures losses with an untrained ``model``, after the clock has stopped."""

    model: LanguageModel
    held_out: Sequence[Tensor]

    def score(self, trained: Mapping[str, Tensor]) -> float:
        """Load these trained parameters, and return the held-out loss."""
        self.model.load_state_dict(trained, strict=False)
        return held_out_loss(self.model, self.held_out)


@dataclass(frozen=True, slots=True)
class ExperimentRunner:
    """Runs experiments in which ``nodes`` nodes train on ``tokens``, and shows their progress."""

    settings: Settings
    tokens: Tensor
    scorer: Scorer
    nodes: int
    logs: Path
    terminal: Terminal

    def run_alone(self, seed: int) -> Outcome:
        """Train one node in plain Lightning."""
        with self._open_project(f"alone-{seed}") as (processes, _):
            processes.start(EVALUATED_NODE, self._make_command(seed, "--save"), {})
            return self._make_outcome(processes, self._follow_nodes(processes), seed, None)

    def run_merged(self, seed: int, mailbox: str) -> Outcome:
        """Put ``gradientmail run --on`` before the same command. Its hosts are stand-ins on this computer."""
        _, *host_names = node_names(self.nodes)
        with self._open_project(f"merged-{seed}") as (processes, hosts):
            # These hosts have the packages and the model already. For a real one, --on is enough.
            local_flags = ["--python", sys.executable, "--host-folder", str(hosts.project.with_name("hosts"))]
            local_flags += ["--env", f"HF_HUB_CACHE={HF_HUB_CACHE}"]
            run = [*GRADIENTMAIL, "run", mailbox, "--node", EVALUATED_NODE, "--on", ",".join(host_names), *local_flags]
            command = [*run, "--", *self._make_command(seed, "--save")]
            processes.start(EVALUATED_NODE, command, hosts.variables | self.settings.variables())
            reports = self._follow_nodes(processes)
            for name in host_names:
                for message in hosts.read_messages(name):
                    reports = add_message(reports, name, message)
            return self._make_outcome(processes, reports, seed, mailbox)

    def run_churn(self, seed: int, mailbox: str) -> Outcome:
        """Train with nodes that are started separately. One more joins during the run, and then another is killed."""
        *names, late = node_names(self.nodes + 1)
        victim = names[-1]
        pids: dict[str, int] = {}
        events: list[ChurnEvent] = []
        told_to_join = False
        with self._open_project(f"churn-{seed}") as (processes, _):

            def react(reports: NodeReports, arrival: Arrival) -> None:
                nonlocal told_to_join
                progress = reports.step(EVALUATED_NODE) / self.settings.steps
                if progress >= JOIN_AT and not told_to_join:
                    told_to_join = True
                    processes.let_join(late)
                if not events and late in reports.first_steps and EVALUATED_NODE in reports.latest:
                    events.append(ChurnEvent("join", late, pids[late], reports.step(EVALUATED_NODE), arrival.seconds))
                if len(events) == 1 and progress >= KILL_AT:
                    pid = processes.kill(victim)
                    events.append(ChurnEvent("kill", victim, pid, reports.step(EVALUATED_NODE), arrival.seconds))
                    self.terminal.log_event(
                        f"killed {victim}, pid {pid}, with SIGKILL at step {reports.step(EVALUATED_NODE)}"
                    )

            for name in names:
                pids[name] = self._start_node(processes, name, seed, mailbox)
            pids[late] = self._start_node(processes, late, seed, mailbox, "--late")
            reports = self._follow_nodes(processes, react)
            return replace(self._make_outcome(processes, reports, seed, mailbox), events=tuple(events))

    @contextmanager
    def _open_project(self, name: str) -> Iterator[tuple[NodeProcesses, StandInHosts]]:
        logs = self.logs / name
        with open_stand_in_hosts(logs, self.tokens) as hosts, NodeProcesses(logs, hosts.project) as processes:
            yield processes, hosts

    def _make_command(self, seed: int, *flags: str) -> list[str]:
        return [sys.executable, "-m", "demo.node", f"--seed={seed}", *self.settings.arguments(), *flags]

    def _start_node(self, processes: NodeProcesses, name: str, seed: int, mailbox: str, *flags: str) -> int:
        """Start a node that joins the run in ``mailbox`` by itself, and return its pid."""
        saving = ["--save"] if name == EVALUATED_NODE else []
        own_flags = [f"--name={name}", f"--mailbox={mailbox}", f"--nodes={self.nodes}", *saving, *flags]
        # The nodes' commands differ on purpose.
        pid = processes.start(name, self._make_command(seed, *own_flags), {"GRADIENTMAIL_JOIN_ANYWAY": "1"})
        self.terminal.log_event(f"started {name}, pid {pid}" + (", which will join later" if "--late" in flags else ""))
        return pid

    def _follow_nodes(
        self, processes: NodeProcesses, react: Callable[[NodeReports, Arrival], None] | None = None
    ) -> NodeReports:
        """Collect and show messages until all nodes have ended; ``react`` is called after each."""
        reports = NodeReports()
        for arrival in processes.arrivals():
            reports = replace(reports, seconds=arrival.seconds)
            if arrival.message is not None:
                reports = add_message(reports, arrival.node, arrival.message)
                self._show_message(reports, arrival.node, arrival.message)
            if react is not None:
                react(reports, arrival)
        return reports

    def _show_message(self, reports: NodeReports, node: str, message: Message) -> None:
        match message:
            case Stepped():
                self.terminal.show_progress(reports.latest, self.settings.steps)
            case Notice(text):
                self.terminal.log_event(text if text.startswith(f"{node} ") else f"{node}: {text}")
            case Ended(steps):
                self.terminal.log_event(f"{node}: finished after {steps} steps of its own")
            case Started():
                pass
            case _:
                assert_never(message)

    def _make_outcome(self, processes: NodeProcesses, reports: NodeReports, seed: int, mailbox: str | None) -> Outcome:
        """Sum up a finished experiment, with the losses of the parameters that its first node has saved."""
        curve = tuple(
            Point(step, saved_at - processes.started_at, self.scorer.score(trained))
            for step, saved_at, trained in torch.load(processes.project / COPIES)
        )
        self.terminal.log_event(f"took {reports.seconds:.1f} s, and has a held-out loss of {curve[-1].loss:.3f}")
        return Outcome(
            seed=seed,
            loss=curve[-1].loss,
            seconds=reports.seconds,
            curve=curve,
            steps={name: ended.steps for name, ended in sorted(reports.ended.items())},
            commits=0 if mailbox is None else asyncio.run(count_commits(mailbox)),
            requests=sum(latest.requests for latest in reports.latest.values()),
            bytes=sum(latest.bytes for latest in reports.latest.values()),
        )


def node_names(count: int) -> list[str]:
    """Names of ``count`` nodes: ``a``, ``b``, …"""
    return [chr(ord(EVALUATED_NODE) + number) for number in range(count)]


async def count_commits(mailbox: str) -> int:
    """Number of commits in ``mailbox``."""
    store = open_mailbox(mailbox)
    try:
        return len([entry async for entry in store.list("commits/")])
    finally:
        await store.close()


async def check_unused(mailbox: str) -> None:
    """Raise :class:`RunMismatch` if ``mailbox`` isn't empty. The demo would join a run that it finds there."""
    store = open_mailbox(mailbox)
    try:
        if await store.get("manifest.json") is not None:
            raise RunMismatch(f"There is already a run at {store.url}.", "Give another --mailbox.")
        async for entry in store.list(""):
            raise RunMismatch(f"{store.url} isn't empty: it holds {entry.key!r}.", "Give an empty --mailbox.")
    finally:
        await store.close()


def join_url(mailbox: str, name: str) -> str:
    """The URL of the prefix ``name`` inside ``mailbox``, with the same query."""
    parts = urlsplit(mailbox)
    return urlunsplit(parts._replace(path=f"{parts.path.rstrip('/')}/{name}"))
