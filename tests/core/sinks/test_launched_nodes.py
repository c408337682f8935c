"""What the script prints beside a launcher with hosts, and after a restart."""

import threading
from dataclasses import replace

import pytest

from gradientmail_core.events import (
    HandoverTaken,
    JobStepsFreed,
    NodeAppeared,
    NodeGone,
    NodePreempted,
    NodeSilent,
    RunJoined,
    RunResumed,
    SessionEnded,
)
from gradientmail_core.hosts.agent.node_state import NodeState
from gradientmail_core.hosts.terminal.closing_line import describe_closing
from gradientmail_core.sinks import Reporter, console_messages
from gradientmail_core.sinks.launched_nodes import HOSTS
from gradientmail_core.utils.launch_environment import REPORT
from tests.core.sinks.test_console_messages import FINISHED, IDLE, MERGED

JOINED = RunJoined("5a", "laptop-4d606a", 0, 0, (), "s3://bucket/run")
RESTARTED = replace(JOINED, step=20, rounds=9, job_step=40)


@pytest.fixture
def printed(monkeypatch):
    lines = []
    monkeypatch.setattr(console_messages, "write_line", lambda level, text: lines.append(text))
    return lines


def report(*events):
    reporter = Reporter()
    for event in events:
        reporter.write(event)
    return reporter


def crash(node):
    return NodeSilent(node), JobStepsFreed(node, 3), NodeGone(node, left=False)


@pytest.mark.parametrize("host", ["gpu-2-1fa0", "gpu-2-1fa0-gpu1"])
def test_only_machines_that_came_by_themselves_are_announced(host, printed, monkeypatch):
    monkeypatch.setenv(HOSTS, "1")
    report(JOINED, NodeAppeared(host), NodeAppeared("pod-ab12cd"), *crash(host), NodeGone("pod-ab12cd", left=True))
    assert printed == [
        "Machine pod-ab12cd joined.",
        "Machine pod-ab12cd left the run.",
    ]


def test_killed_predecessor_is_lost_once_and_under_a_launcher_never(printed, monkeypatch):
    events = (replace(RESTARTED, live_nodes=("laptop-000001",)), *crash("laptop-000001"), MERGED)
    report(*events)
    assert len(printed) == 2 and "isn't responding" in printed.pop()
    monkeypatch.setenv(HOSTS, "1")
    report(*events)
    assert printed[1:] == [
        "Joined the run at s3://bucket/run as machine laptop-4d606a. Steps merged in this run so far: 40."
    ]


@pytest.mark.parametrize("proof", [(NodeAppeared("b"),), ()])
def test_updates_of_stopped_machines_are_no_first_merge(proof, printed):
    reporter = report(RESTARTED, MERGED, replace(MERGED, fragment=1))
    assert len(printed) == 1
    for event in (*proof, replace(MERGED, fragment=2 if proof else 0)):
        reporter.write(event)
    assert printed[-1] == "First merge: 2 machines took part."


@pytest.mark.parametrize("ends", [True, False])
def test_first_merge_lets_the_launcher_announce_the_host(ends, printed, monkeypatch):
    timers = []
    monkeypatch.setenv(HOSTS, "1")
    monkeypatch.setattr(threading.Timer, "start", lambda timer: timers.append(timer))
    reporter = report(JOINED, NodeAppeared("gpu-2-1fa0"), MERGED, MERGED)
    assert not printed
    if ends:
        reporter.write(SessionEnded("a", 2, ""))
        assert len(printed) == 1
    timers[0].function()
    assert printed == ["First merge: 2 machines took part. To watch: gradientmail status"]


@pytest.mark.parametrize("stop", [NodePreempted("a", 25.0), SessionEnded("a", 3, "KeyboardInterrupt")])
def test_stopped_host_does_not_say_that_training_continues(stop, printed, monkeypatch):
    monkeypatch.setenv(REPORT, "file")
    summary = replace(IDLE, steps=9, merges=3, shared_merges=3, other_nodes=("b",), still_training=("b",))
    report(stop, summary)
    assert printed[-1].endswith("received.")


def test_launcher_with_hosts_sums_up_only_a_finished_job(printed, monkeypatch):
    monkeypatch.setenv(HOSTS, "1")
    monkeypatch.setenv(REPORT, "file")
    report(FINISHED)
    assert not printed
    report(replace(FINISHED, missing_steps=5))
    assert "The job isn't finished" in printed[0]

    here = NodeState(has_finished_job=True, steps=104, outcome="All 200 steps are merged", verdict="Twice as fast")
    hosts = {"gpu": [NodeState(steps=50), NodeState(steps=46)], "absent": []}
    assert (
        describe_closing([here], hosts)
        == "Twice as fast. All 200 steps are merged. Steps trained: 104 here, 96 on gpu."
    )
    assert describe_closing([NodeState(steps=3)], hosts) == ""


def test_restart_names_no_share_of_steps_that_others_have_left_behind(printed):
    report(RESTARTED, replace(FINISHED, finished_steps=160))
    assert printed[-1] == "This machine trained 104 steps of the job in 61 s."


def test_restart_names_no_step_of_a_single_node(printed):
    report(RunResumed("5a", "a", 13, 0, 4), HandoverTaken("a", "b", 13, has_optimizer=True))
    assert len(printed) == 2 and "13" not in "".join(printed)
