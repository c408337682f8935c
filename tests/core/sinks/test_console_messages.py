"""The sentences that a person reads while a node trains."""

import logging
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
import torch

import gradientmail_core as gm
from gradientmail_core.events import (
    Event,
    FragmentAligned,
    JobStepsFreed,
    JobSummary,
    NodeAppeared,
    NodeGone,
    NodeInterrupted,
    NodePreempted,
    NodeSilent,
    NodeWaiting,
    ObjectIgnored,
    OldRunContinued,
    RunJoined,
    SessionEnded,
    SessionSummary,
    SnapshotRefused,
    StepAgreed,
    StoreStalled,
    TooManyNodes,
)
from gradientmail_core.sinks import Reporter, console_messages
from gradientmail_core.utils.user_text import LAUNCHED

JOINED = RunJoined("5a", "a", 0, 0, (), "s3://bucket/run")
MERGED = FragmentAligned(fragment=0, round=1, step=8, participants=2, tokens=64, merged=True, cosine=None)
IDLE = SessionSummary("a", "s3://bucket/run", 0, 0, 0, 0, 0.0, 2000, 30_000, (), ())
FINISHED = JobSummary(200, 200, 0, 104, 61.0, 113.0)
ALONE = "Nobody else has joined yet. Start the same script on another machine with the same mailbox."


@pytest.fixture
def without_logging(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """As in a program that never configured logging; pytest does so by itself."""
    monkeypatch.setattr(console_messages, "is_logging_configured", lambda: False)
    monkeypatch.setitem(sys.modules, "tqdm", None)
    yield


@pytest.fixture
def lines(without_logging: None, capsys: pytest.CaptureFixture[str]) -> Callable[..., list[str]]:
    """Report events, and return what was printed."""
    report_event = Reporter()

    def report(*events: Event) -> list[str]:
        for event in events:
            report_event(event)
        return capsys.readouterr().err.splitlines()

    return report


def test_joining_says_with_whom(lines: Callable[..., list[str]]) -> None:
    assert lines(JOINED) == [f"GradientMail: Joined the run at s3://bucket/run as machine a. {ALONE}"]
    assert lines(NodeAppeared("b"), NodeAppeared("b")) == ["GradientMail: Machine b joined."]
    assert lines(NodeGone("b", left=True)) == ["GradientMail: Machine b left the run."]


def test_joining_others_names_them(lines: Callable[..., list[str]]) -> None:
    event = RunJoined("5a", "a", 1200, 3, ("b", "c"), "s3://bucket/run")
    assert lines(event) == [
        "GradientMail: Joined the run at s3://bucket/run as machine a. Recently active: b and c. "
        "The run is at step 1,200."
    ]


def test_continuing_alone_does_not_deny_the_earlier_nodes(lines: Callable[..., list[str]]) -> None:
    [line] = lines(RunJoined("5a", "a", 100, 3, (), "s3://bucket/run"))
    assert "as machine a. No other machine is training now. Start the same script" in line


def test_node_that_joins_at_the_same_time_is_named(lines: Callable[..., list[str]]) -> None:
    [line] = lines(NodeAppeared("b"), NodeAppeared("c"), NodeGone("c", left=True), JOINED)
    assert line == "GradientMail: Joined the run at s3://bucket/run as machine a. Recently active: b."


def test_hundred_nodes_and_merges_are_few_lines(lines: Callable[..., list[str]]) -> None:
    nodes = [f"n{number}" for number in range(100)]
    assert len(lines(JOINED, *map(NodeAppeared, nodes))) == 6
    assert lines(*100 * [MERGED]) == ["GradientMail: First merge: 2 machines took part."]


def test_growing_wait_is_reported_once(lines: Callable[..., list[str]]) -> None:
    waits = [NodeWaiting(f"waiting {seconds} s for b") for seconds in (10, 30, 90)]
    assert lines(*waits, NodeWaiting("waiting for c")) == [
        "GradientMail: Waiting 10 s for b.",
        "GradientMail: Waiting for c.",
    ]


def test_problems_come_with_a_remedy(lines: Callable[..., list[str]]) -> None:
    refused = SnapshotRefused("a", fragment=0, round=3, reason="nonfinite")
    assert lines(refused, SnapshotRefused("a", fragment=0, round=4, reason="stale")) == [
        "GradientMail warning: The snapshot of node a was not merged in round 3 (fragment 0): it contains infinity "
        "or NaN. Lower the learning rate, or check the data."
    ]
    assert lines(StoreStalled(20, "connection refused.")) == [
        "GradientMail warning: No answer from the mailbox for 20 s (connection refused); retrying."
    ]
    assert lines(JOINED, SessionEnded("a", 3, "KeyboardInterrupt"))[1:] == [
        "GradientMail: Left the run early: KeyboardInterrupt."
    ]


def test_stop_request_names_the_time_limit(lines: Callable[..., list[str]]) -> None:
    assert lines(NodePreempted("a", 25.0)) == [
        "GradientMail: This process was told to stop: it publishes its last steps, for at most 25 s, and leaves "
        "the run."
    ]


def test_old_run_is_a_warning_with_another_address(lines: Callable[..., list[str]]) -> None:
    event = OldRunContinued("s3://bucket/run", 300, ("a", "b"), 3 * 3600.0)
    assert lines(event) == [
        "GradientMail warning: Continuing the run at s3://bucket/run: 300 steps by 2 machines (a and b), last active "
        "3 hours ago. For a new run, use another mailbox, for example s3://bucket/run-2."
    ]


def test_configured_logging_receives_the_lines(caplog: pytest.LogCaptureFixture) -> None:
    assert console_messages.is_logging_configured()
    with caplog.at_level(logging.DEBUG, logger="gradientmail"):
        report_event = Reporter()
        report_event(JOINED)
        report_event(SnapshotRefused("a", 0, 1, "stale"))
    assert [record.levelno for record in caplog.records] == [logging.INFO, logging.DEBUG]
    assert caplog.messages[0] == f"Joined the run at s3://bucket/run as machine a. {ALONE}"


def test_default_level_of_the_root_logger_hides_no_line(caplog, capsys) -> None:
    caplog.set_level(logging.WARNING)
    Reporter()(JOINED)
    assert capsys.readouterr().err.startswith("GradientMail: Joined the run")
    with caplog.at_level(logging.WARNING, logger="gradientmail"):
        Reporter()(JOINED)
    assert capsys.readouterr().err == ""


def test_lone_run_ends_with_a_warning(without_logging: None, capsys: pytest.CaptureFixture[str]) -> None:
    algorithm = gm.DiLoCo(sync_every=2, fragments=1)
    with gm.Session(torch.nn.Linear(2, 2), mailbox="memory://lone", algorithm=algorithm, node="a") as session:
        for _ in range(6):
            session.step()
            time.sleep(0.01)
    first, *_, last = capsys.readouterr().err.splitlines()
    assert first == f"GradientMail: Joined the run at memory://lone as machine a. {ALONE}"
    assert last.startswith("GradientMail warning: Trained 6 steps with ")
    assert ", 0 of them with other machines. Training paused for 0 s" in last
    assert last.endswith(
        "This machine trained alone: no other joined while it trained. Start the same script on another machine at "
        "the same time, with the mailbox memory://lone."
    )


def test_callbacks_replace_the_reporter(without_logging: None, capsys: pytest.CaptureFixture[str]) -> None:
    algorithm = gm.DiLoCo(sync_every=2, fragments=1)
    with gm.Session(torch.nn.Linear(2, 2), mailbox="memory://quiet", algorithm=algorithm, callbacks=[]) as session:
        session.step()
    assert capsys.readouterr().err == ""


def test_attack_is_reported_once(lines: Callable[..., list[str]]) -> None:
    """Without a secret, nobody can tell an attack from a damaged object, which the run repairs itself."""
    assert not lines(ObjectIgnored("commits/0/1", "it is damaged"))
    forged = [ObjectIgnored(f"commits/0/{round}", "it was altered", "Let nobody else write") for round in (2, 3)]
    assert lines(*forged) == ["GradientMail warning: Ignored commits/0/2: it was altered. Let nobody else write."]


def test_long_run_has_one_first_merge(lines: Callable[..., list[str]], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console_messages, "REPEAT_SECONDS", 0.0)
    assert len(lines(MERGED, MERGED)) == 1


def test_late_node_of_a_job_counts_merged_steps_and_asks_for_no_machine(caplog):
    with caplog.at_level("INFO", "gradientmail"):
        Reporter().write(RunJoined("run", "a", 65, 9, (), "s3://bucket/run", 101))
    assert caplog.text.endswith("No other machine is training now. Steps merged in this run so far: 101.\n")


def test_whole_output_of_a_launched_job(lines, monkeypatch):
    monkeypatch.setenv(LAUNCHED, "folder")
    summary = replace(IDLE, steps=104, merges=30, shared_merges=28, other_nodes=("b",), fragments=4)
    assert lines(JOINED, NodeAppeared("b"), MERGED, replace(FINISHED, verdict="Twice as fast"), summary) == [
        "GradientMail: Joined the run at s3://bucket/run as machine a. Nobody else has joined yet.",
        "GradientMail: Machine b joined.",
        "GradientMail: First merge: 2 machines took part.",
        "GradientMail: This machine trained 104 of the 200 steps of the job (52%). All 200 took 61 s.",
        "GradientMail: Twice as fast.",
    ]


@pytest.mark.parametrize(
    "following", [StepAgreed("4", "2 x 2"), replace(MERGED, participants=1), SessionEnded("a", 0, "")]
)
def test_only_a_join_that_lasts_is_reported(lines, monkeypatch, following):
    monkeypatch.setenv(LAUNCHED, "folder")
    late = replace(JOINED, job_step=40)
    assert not lines(late, SessionEnded("a", 0, console_messages.ANOTHER_TRAINING), IDLE)
    assert lines(late, following)[0].startswith("GradientMail: Joined the run")


@pytest.mark.parametrize(("refusals", "warns"), [((), False), (("outlier",), True)])
def test_job_that_is_too_short_to_share_does_not_warn_that_it_was_not_shared(lines, refusals, warns):
    lines(TooManyNodes(2, ("b",), 24, 5.0))
    printed = lines(FINISHED, replace(IDLE, steps=9, other_nodes=("b",), refusals=refusals))
    assert any("trained alone" in line for line in printed) == warns


def test_lone_job_names_its_traffic_only_with_a_price(lines):
    assert lines(FINISHED, IDLE)[1:] == []
    assert lines(FINISHED, replace(IDLE, steps=9))[1].startswith("GradientMail warning: This machine trained alone")
    assert "$2.00" in lines(FINISHED, replace(IDLE, steps=9, store="S3", dollars=2.0))[1]


def test_ctrl_c_of_a_launcher_does_not_say_that_its_hosts_continue(lines, monkeypatch):
    summary = replace(IDLE, steps=9, merges=3, shared_merges=3, other_nodes=("b",), still_training=("b",))
    ending = (replace(FINISHED, missing_steps=50), summary)
    assert "Training continues on b" in lines(NodeInterrupted("a", 5.0), *ending)[-1]
    monkeypatch.setenv(console_messages.REPORT, "file")
    assert "Training continues on b" in lines(*ending)[-1]
    assert lines(NodeInterrupted("a", 5.0), *ending)[-1].endswith("aren't merged yet.")


def test_only_lost_partners_are_reported_as_lost(lines):
    lines(replace(JOINED, live_nodes=("b", "c", "d")), NodeGone("d", left=True))
    assert not lines(JobStepsFreed("earlier", 3), NodeSilent("earlier"), JobStepsFreed("d", 3))
    assert len(lines(NodeSilent("b"), NodeSilent("c"), NodeSilent("b"), JobStepsFreed("b", 3))) == 2


def test_end_of_a_stage_names_its_price_and_warns_of_nothing(lines):
    stage = replace(FINISHED, missing_steps=50, has_next_stage=True)
    first, second = lines(stage, replace(IDLE, steps=9, store="S3", other_nodes=("b",), still_training=("b",)))
    assert first.endswith("The job continues in its next stage.")
    assert second.startswith("GradientMail: ") and second.endswith("at the list prices of S3.")


def test_run_that_a_checkpoint_replaces_has_no_summary(lines):
    moved = SessionEnded("a", 0, console_messages.JOB_MOVED)
    assert lines(JOINED, moved, replace(FINISHED, missing_steps=50), replace(IDLE, steps=9))[1:] == []


def test_node_that_only_gets_the_model_counts_no_merges(lines):
    assert lines(FINISHED, replace(IDLE, other_nodes=("b",)))[1:] == []


@pytest.mark.parametrize(
    ("lone", "rest"),
    [
        (26, "For 26 merges, no other machine was training."),
        (25, "For 25 merges, no other machine was training. For 1 merge, only one machine's update was ready."),
        (0, "For 26 merges, only one machine's update was ready."),
    ],
)
def test_merges_without_company_are_explained(lone, rest):
    summary = replace(IDLE, steps=9, merges=70, shared_merges=44, lone_merges=lone)
    assert f"70 merges, 44 of them with other machines. {rest} Training paused" in str(summary)
