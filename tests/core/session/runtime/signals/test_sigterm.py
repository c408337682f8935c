import asyncio
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

import gradientmail_core as gm
from gradientmail_core.session.runtime.signals import sigterm
from tests.simulator.node import ToyModel
from tests.simulator.stored_run import read_commit_log

SCRIPT = Path(__file__).with_name("terminated_node.py")


def run_and_signal(directory: Path, kind: str, number: signal.Signals = signal.SIGTERM) -> tuple[int, list[str]]:
    """Send a signal to a process that trains. Returns its exit code and the state in its last heartbeat."""
    command = [sys.executable, str(SCRIPT), str(directory), kind]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    assert process.stdout is not None and process.stdout.readline().strip() == "training"
    process.send_signal(number)
    process.communicate(timeout=60)
    heartbeats = sorted(path.name for path in (directory / "live/heartbeats/a").iterdir())
    return process.returncode, [name.split("-")[1][0] for name in heartbeats][-1:]


@pytest.mark.parametrize(
    ("kind", "code", "state"), [("with", 143, "x"), ("joined", 143, "x"), ("own", 7, "x"), ("off", -15, "t")]
)
def test_terminated_process_leaves_the_run(tmp_path: Path, kind: str, code: int, state: str) -> None:
    assert run_and_signal(tmp_path, kind) == (code, [state])
    assert kind == "off" or not [
        path for path in tmp_path.rglob("*") if ".tmp" in path.name or path.name.startswith(".")
    ]


@pytest.mark.parametrize("kind", ["with", "join", "step"])
def test_control_c_leaves_the_run(tmp_path: Path, kind: str) -> None:
    assert run_and_signal(tmp_path, kind, signal.SIGINT) == (-signal.SIGINT, ["x"])
    assert not [path for path in tmp_path.rglob("*") if ".tmp" in path.name or path.name.startswith(".")]


@pytest.fixture(autouse=True)
def default_handler():
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, before)


def test_sigterm_raises_system_exit():
    sigterm.exit_on_sigterm()
    with pytest.raises(SystemExit) as ended:
        signal.raise_signal(signal.SIGTERM)
    assert ended.value.code == 143
    sigterm.restore_default_sigterm()
    sigterm.restore_default_sigterm()
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def test_existing_handler_stays():
    def own_handler(number, frame):
        received.append(number)

    received = []
    signal.signal(signal.SIGTERM, own_handler)
    sigterm.exit_on_sigterm()
    signal.raise_signal(signal.SIGTERM)
    sigterm.restore_default_sigterm()
    assert received == [signal.SIGTERM]
    assert signal.getsignal(signal.SIGTERM) is own_handler


def test_later_handler_stays():
    sigterm.exit_on_sigterm()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sigterm.restore_default_sigterm()
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_IGN


def test_other_threads_change_nothing():
    failures = []

    def exit_and_restore():
        try:
            sigterm.exit_on_sigterm()
            sigterm.restore_default_sigterm()
        except ValueError as error:
            failures.append(error)

    thread = threading.Thread(target=exit_and_restore)
    thread.start()
    thread.join()
    assert not failures
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def make_session(**options: Any) -> gm.Session:
    algorithm = gm.DiLoCo(sync_every=5)
    return gm.Session(ToyModel(), mailbox=gm.MemoryMailbox(), algorithm=algorithm, callbacks=[], **options)


def test_default_returns_after_the_last_session() -> None:
    with make_session():
        with make_session():
            handler = signal.getsignal(signal.SIGTERM)
            assert handler != signal.SIG_DFL
        assert signal.getsignal(signal.SIGTERM) == handler
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def test_sigterm_ends_a_session_once() -> None:
    with pytest.raises(SystemExit) as end, make_session() as session:
        session.step()
        signal.raise_signal(signal.SIGTERM)
    assert end.value.code == 143 and session.has_ended
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def test_program_can_go_on_after_sigterm() -> None:
    """Even if it never closes the session that was interrupted."""
    forgotten = make_session().join()
    with pytest.raises(SystemExit), make_session() as session:
        signal.raise_signal(signal.SIGTERM)
        session.step()
    with make_session() as session:
        session.step()
        session.step()
    forgotten.close()


def test_sigterm_publishes_the_last_steps() -> None:
    mailbox = gm.MemoryMailbox()
    session = gm.Session(ToyModel(), mailbox=mailbox, algorithm=gm.DiLoCo(sync_every=100), node="a", callbacks=[])
    with pytest.raises(SystemExit) as end, session:
        for step in range(100):
            if step == 30:
                signal.raise_signal(signal.SIGTERM)  # in the middle of a step
            session.step()
    assert end.value.code == 143 and session.has_ended
    records = asyncio.run(read_commit_log(mailbox))
    assert sum(participant.steps for record in records for participant in record.participants) == 31


def test_sigterm_does_not_wait_for_a_long_step() -> None:
    with pytest.raises(SystemExit) as end, make_session(grace="1s") as session:
        session.step()
        signal.raise_signal(signal.SIGTERM)
        time.sleep(30)
    assert end.value.code == 143 and session.has_ended and not sigterm.TERMINATION.is_requested


class SignallingMailbox(gm.DirectoryMailbox):
    """Sends this process SIGTERM, as a launcher would, while a node writes that it has left."""

    async def put(self, key, *args, **options):
        if "/heartbeats/" in key and key.rpartition("/")[2].split("-")[1][0] == "x":
            sigterm.send_sigterm()
            await asyncio.sleep(0.2)
        return await super().put(key, *args, **options)


@pytest.mark.parametrize("is_own_handler", [False, True])
def test_sigterm_waits_until_a_failed_node_has_released_its_lease(tmp_path, monkeypatch, is_own_handler):
    monkeypatch.setenv("WORLD_SIZE", "2")
    if is_own_handler:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    before = signal.getsignal(signal.SIGTERM)
    session = gm.Session(ToyModel(), mailbox=SignallingMailbox(tmp_path), node="a", callbacks=[]).join()
    with pytest.raises(SystemExit) as end:
        session.abort("another rank has failed")
    assert end.value.code == (7 if is_own_handler else 143)
    assert max(path.name for path in (tmp_path / "live/heartbeats/a").iterdir()).split("-")[1][0] == "x"
    assert signal.getsignal(signal.SIGTERM) == before and not sigterm.TERMINATION.is_requested


def test_session_keeps_an_existing_handler() -> None:
    def own(number: int, frame: object) -> None: ...

    signal.signal(signal.SIGTERM, own)
    with make_session():
        assert signal.getsignal(signal.SIGTERM) is own
    assert signal.getsignal(signal.SIGTERM) is own


def test_session_keeps_a_later_handler() -> None:
    def own(number: int, frame: object) -> None: ...

    with make_session():
        signal.signal(signal.SIGTERM, own)
    assert signal.getsignal(signal.SIGTERM) is own


def test_no_handler_on_other_threads_or_in_notebooks(monkeypatch: pytest.MonkeyPatch) -> None:
    def run_session() -> None:
        with make_session():
            handlers.append(signal.getsignal(signal.SIGTERM))

    handlers: list[Any] = []
    thread = threading.Thread(target=run_session)
    thread.start()
    thread.join()
    monkeypatch.setattr(sigterm, "is_notebook", lambda: True)
    run_session()
    assert handlers == [signal.SIG_DFL] * 2
