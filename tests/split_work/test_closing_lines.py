"""What a machine says at the end of a job that it has trained alone."""

import threading

import numpy as np
import pytest

from gradientmail_core import Session
from gradientmail_core.events import JobSummary, NodeSilent, SessionSummary
from gradientmail_core.membership import pulse
from gradientmail_core.protocol.keys import HeartbeatKey
from gradientmail_core.utils.user_text import LAUNCHED
from tests.simulator.node import ToyModel

HEARTBEAT = HeartbeatKey(node="crashed", incarnation="aaaaaaaaaaaaaaaa", number=1, state="t", step=3)


def train(mailbox, after_step=lambda step: None, on_event=lambda event: None, **options):
    """Return the summaries. The loop ends when ``after_step`` returns True."""
    model, events = ToyModel(), []
    with Session(model, mailbox=mailbox, split_work=True, callbacks=[events.append, on_event], **options) as session:
        for step in session.split(range(12)):
            model.train(np.random.default_rng(step))
            session.step()
            if after_step(step):
                break
    return [event for event in events if isinstance(event, JobSummary | SessionSummary)]


@pytest.mark.parametrize("plugin", ["hf"])
def test_change_of_stage_is_not_the_end(job, caplog):
    with caplog.at_level("INFO", "gradientmail"):
        job.run_here("a", hooks=["Watcher"], unfreezes_at=5, run_options={"callbacks": None})
    assert "isn't finished" not in caplog.text
    assert caplog.text.count("its next stage") == caplog.text.count("trained alone") == 1


@pytest.mark.usefixtures("resumes")
def test_rerun_is_no_second_machine(tmp_path, monkeypatch):
    monkeypatch.setenv(LAUNCHED, str(tmp_path / "first"))
    train(tmp_path / "run", node="a")
    rerun, _ = train(tmp_path / "run", node="b")
    assert (rerun.own_steps, rerun.check) == (0, "All 12 steps are merged")


@pytest.mark.parametrize("finishes", [True, False])
def test_node_that_had_crashed_before_is_no_partner(finishes, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(pulse, "PULSE_SECONDS", 0.1)
    monkeypatch.setattr(pulse, "PULSES_PER_LEASE", 10_000)
    train(tmp_path, lambda step: step == 3, node="first")
    heartbeat = tmp_path / HEARTBEAT.path
    heartbeat.parent.mkdir(exist_ok=True)
    heartbeat.touch()
    caplog.clear()
    silence = threading.Event()

    def wait(_):
        assert silence.wait(60)
        return not finishes

    job, session = train(tmp_path, wait, lambda event: isinstance(event, NodeSilent) and silence.set())
    assert (job.verdict, session.other_nodes) == ("", ())
    assert ("NOT FINISHED" in caplog.text) != finishes
