"""What happens to the last steps when somebody presses Ctrl-C."""

import asyncio
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import gradientmail_core as gm
from gradientmail_core.events import Callback, Event, NodeInterrupted, SessionEnded
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from tests.simulator.node import ToyModel
from tests.simulator.stored_run import read_commit_log


def count_merged_steps(mailbox: gm.Mailbox) -> int:
    records = asyncio.run(read_commit_log(mailbox))
    return sum(participant.steps for record in records for participant in record.participants)


def open_session(mailbox: gm.Mailbox, callback: Callback, model: ToyModel | None = None) -> gm.Session:
    """A session whose first regular merge is far away."""
    settings = gm.DiLoCo(sync_every=1000)
    return gm.Session(model or ToyModel(), mailbox=mailbox, algorithm=settings, node="a", callbacks=[callback])


@contextmanager
def ignored_control_c() -> Iterator[None]:
    """Ignore Ctrl-C, as Lightning does while it shuts down."""
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
        assert signal.getsignal(signal.SIGINT) == signal.SIG_IGN
    finally:
        signal.signal(signal.SIGINT, before)


def test_control_c_publishes_the_last_steps() -> None:
    mailbox, events = gm.MemoryMailbox(), list[Event]()
    started_at = time.monotonic()
    with pytest.raises(KeyboardInterrupt), open_session(mailbox, events.append) as session:
        for _ in range(30):
            session.step()
        signal.raise_signal(signal.SIGINT)
    assert time.monotonic() - started_at < 10
    assert count_merged_steps(mailbox) == 30
    assert [str(event) for event in events if isinstance(event, NodeInterrupted)] == [
        "publishing the last steps; press Ctrl-C again to leave at once"
    ]


def test_second_control_c_leaves_at_once() -> None:
    """Also if the trainer ignores the signal by then."""
    mailbox, reasons = gm.MemoryMailbox(), list[str]()

    def press_again(event: Event) -> None:
        if isinstance(event, NodeInterrupted):
            signal.raise_signal(signal.SIGINT)
        elif isinstance(event, SessionEnded):
            reasons.append(event.reason)

    session = open_session(mailbox, press_again).join()
    session.step()
    try:
        signal.raise_signal(signal.SIGINT)
    except KeyboardInterrupt:
        with ignored_control_c():
            session.abort("KeyboardInterrupt")
    assert session.has_ended and reasons == ["KeyboardInterrupt while closing"]
    assert count_merged_steps(mailbox) == 0


def test_half_written_model_is_not_published() -> None:
    class InterruptedModel(ToyModel):
        is_complete = True

        def write(self, layout: FragmentLayout, values: FlatArray) -> None:
            super().write(layout, values)
            if not self.is_complete:
                signal.raise_signal(signal.SIGINT)

    mailbox, events, model = gm.MemoryMailbox(), list[Event](), InterruptedModel()
    with pytest.raises(KeyboardInterrupt), open_session(mailbox, events.append, model) as session:
        session.step()
        model.is_complete = False
        session.close()
    assert not any(isinstance(event, NodeInterrupted) for event in events)


PROGRAM = """
import sys, time, torch
from gradientmail_core import DiLoCo, Session

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
Session(model, mailbox=sys.argv[1], algorithm=DiLoCo(sync_every=1000)).attach(optimizer)
for step in range(20):
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
print("trained", flush=True)
time.sleep(60)
"""


def test_control_c_publishes_the_last_steps_of_an_attached_optimizer(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert process.stdout is not None and process.stdout.readline().strip() == "trained"
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=30)
    assert process.returncode == -signal.SIGINT
    assert "GradientMail: Publishing the last steps; press Ctrl-C again to leave at once." in errors
    assert count_merged_steps(gm.DirectoryMailbox(tmp_path)) == 20
