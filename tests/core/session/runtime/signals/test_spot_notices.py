"""Notices of the clouds, from local servers that answer as the documented addresses do."""

import json
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

import gradientmail_core as gm
from gradientmail_core.session.runtime.signals import sigterm, spot_notices
from gradientmail_core.session.runtime.signals.spot_notices import (
    Amazon,
    Azure,
    File,
    Google,
    Metadata,
    Watcher,
    find_source,
)
from tests.simulator.node import ToyModel

Answers = dict[str, str]


@contextmanager
def metadata(
    answers: Answers,
    headers: Mapping[str, str],
    *,
    needs_token: bool = False,
    delay: Callable[[str], float] = lambda path: 0.0,
) -> Iterator[str]:
    """Serve ``answers`` by path to requests with these headers. With a token as EC2 does, if that is needed."""

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            is_valid = self.path == "/latest/api/token" and "X-aws-ec2-metadata-token-ttl-seconds" in self.headers
            self.answer(200 if is_valid else 400, "secret-token")

        def do_GET(self) -> None:
            has_token = not needs_token or self.headers["X-aws-ec2-metadata-token"] == "secret-token"
            if not has_token or any(self.headers[name] != value for name, value in headers.items()):
                return self.answer(403, "forbidden")
            self.answer(200 if self.path in answers else 404, answers.get(self.path, "not found"))

        def answer(self, status: int, text: str) -> None:
            time.sleep(delay(self.path))
            with suppress(OSError):
                self.send_response(status)
                self.end_headers()
                self.wfile.write(text.encode())

        def log_message(self, *arguments: object) -> None: ...

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    try:
        yield f"127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()


def soon(seconds: float) -> datetime:
    return datetime.now(UTC) + timedelta(seconds=seconds)


def test_amazon() -> None:
    answers = {"/latest/meta-data/instance-life-cycle": "spot"}
    with metadata(answers, {}, needs_token=True) as host:
        assert Amazon(host).is_expected() and Amazon(host).seconds_left() is None
        notice = {"action": "terminate", "time": soon(120).strftime("%Y-%m-%dT%H:%M:%SZ")}
        answers["/latest/meta-data/spot/instance-action"] = json.dumps(notice)
        assert Amazon(host).seconds_left() == pytest.approx(120, abs=3)
        answers["/latest/meta-data/instance-life-cycle"] = "on-demand"
        assert not Amazon(host).is_expected()


def test_google() -> None:
    path = "/computeMetadata/v1/instance/"
    answers = {f"{path}scheduling/preemptible": "TRUE", f"{path}preempted": "FALSE"}
    with metadata(answers, {"Metadata-Flavor": "Google"}) as host:
        machine = Google(host)
        assert machine.is_expected() and machine.seconds_left() is None
        answers[f"{path}preempted"] = "TRUE"
        time.sleep(0.1)
        seconds = machine.seconds_left()
        assert seconds is not None and 23 <= seconds <= 29.9, "the notice may be as old as the last request"
        assert Google(host).seconds_left() == 30


def test_azure() -> None:
    def events(machine: str) -> str:
        event = {"EventType": "Preempt", "Resources": [machine], "NotBefore": format_datetime(soon(45), usegmt=True)}
        return json.dumps({"DocumentIncarnation": 1, "Events": [event]})

    compute = "/metadata/instance/compute?api-version=2021-02-01&format=json"
    scheduled = "/metadata/scheduledevents?api-version=2020-07-01"
    answers = {compute: json.dumps({"name": "gpu-1", "priority": "Spot"}), scheduled: events("gpu-2")}
    with metadata(answers, {"Metadata": "true"}) as host:
        machine = Azure(host)
        assert machine.is_expected() and machine.seconds_left() is None, "another machine is taken away"
        answers[scheduled] = events("gpu-1")
        assert machine.seconds_left() == pytest.approx(45, abs=3)


@pytest.mark.parametrize(
    ("vendor", "kind"),
    [("Amazon EC2", Amazon), ("Google", Google), ("Microsoft Corporation", Azure), ("Dell Inc.", None), (None, None)],
)
def test_firmware_names_the_cloud(tmp_path: Path, vendor: str | None, kind: type[Metadata] | None) -> None:
    if vendor is not None:
        (tmp_path / "sys_vendor").write_text(vendor + "\n")
    source = find_source({}, tmp_path)
    assert source is None if kind is None else isinstance(source, kind)


def test_silent_address_is_asked_three_times() -> None:
    started_at, watcher = time.monotonic(), Watcher()
    watcher.watch(Amazon("127.0.0.1:9"), poll_seconds=0.01)
    assert time.monotonic() - started_at < 5 and not watcher.expects_preemption


@pytest.fixture
def default_handler() -> Iterator[None]:
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, before)


def train_until(announce: Callable[[], object]) -> float:
    """Train until the session leaves after a notice; return how many seconds that took."""
    settings = gm.DiLoCo(sync_every=5)
    session = gm.Session(ToyModel(), mailbox=gm.MemoryMailbox(), algorithm=settings, callbacks=[], grace=1)
    started_at = time.monotonic()
    with pytest.raises(SystemExit) as end, session:
        announce()
        while time.monotonic() - started_at < 20:
            session.step()
            time.sleep(0.01)
    assert end.value.code == 143 and session.has_ended
    return time.monotonic() - started_at


def test_file_ends_training(tmp_path: Path, default_handler: None) -> None:
    notice = tmp_path / "notice"
    source = find_source({spot_notices.FILE_VARIABLE: str(notice)}, tmp_path)
    assert isinstance(source, File)
    threading.Thread(target=Watcher().watch, args=(source, 0.05), daemon=True).start()
    assert train_until(notice.touch) < 10


def test_training_continues_until_the_time_is_just_enough(default_handler: None) -> None:
    assert 1.9 < train_until(lambda: gm.announce_preemption(3.0)) < 10


def test_programs_without_a_session_go_on(default_handler: None) -> None:
    gm.announce_preemption(0.1)
    time.sleep(0.5)
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


@pytest.fixture
def notices(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """What the watcher announces. Requests time out sooner than usual."""
    announced: list[float] = []
    monkeypatch.setattr(spot_notices, "announce_preemption", announced.append)
    monkeypatch.setattr(spot_notices, "POLL_SECONDS", 0.2)
    return announced


def test_azure_may_take_long_to_start_its_service(notices: list[float]) -> None:
    scheduled = "/metadata/scheduledevents?api-version=2020-07-01"
    answers = {
        "/metadata/instance/compute?api-version=2021-02-01&format=json": '{"name": "gpu-1", "priority": "Spot"}',
        scheduled: '{"Events": [{"EventType": "Preempt", "Resources": ["gpu-1"]}]}',
    }
    with metadata(answers, {}, delay=lambda path: 0.5 * (path == scheduled)) as host:
        Watcher().watch(Azure(host), poll_seconds=0.0)
    assert notices == [30.0]


def test_watcher_outlasts_an_outage(notices: list[float], caplog: pytest.LogCaptureFixture) -> None:
    failures = iter(range(30))

    class Interrupted(File):
        def seconds_left(self) -> float:
            if next(failures, None) is not None:
                raise TimeoutError("timed out")
            return 20.0

    Watcher().watch(Interrupted(Path()), poll_seconds=0.0)
    assert notices == [20.0] and caplog.text.count("doesn't say whether") == 1


@pytest.mark.parametrize("needs_token", [False, True])
def test_token_does_not_reach_a_container(
    needs_token: bool, notices: list[float], caplog: pytest.LogCaptureFixture
) -> None:
    answers = {
        "/latest/meta-data/instance-life-cycle": "spot",
        "/latest/meta-data/spot/instance-action": json.dumps({"time": soon(120).isoformat()}),
    }
    with metadata(answers, {}, needs_token=needs_token, delay=lambda path: 0.5 * path.endswith("token")) as host:
        Watcher().watch(Amazon(host), poll_seconds=0.0)
    assert (len(notices), "hop limit to 2" in caplog.text) == (int(not needs_token), needs_token)


@pytest.mark.parametrize(("text", "seconds"), [("90", 90), ("1m30s\r\n", 90), ("0", 0), ("", 7), ("nan", 7)])
def test_seconds_in_the_file(text: str, seconds: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sigterm.TERMINATION, "grace", 7)
    (tmp_path / "notice").write_text(text, "utf-16")
    assert File(tmp_path / "notice").seconds_left() == seconds


@pytest.mark.parametrize(("signal_after", "seconds"), [(100.0, 12), (0.0, 120)])
def test_signal_of_a_launcher_shortens_the_notice(signal_after: float, seconds: float) -> None:
    termination = sigterm.Termination()
    termination.grace = 12
    termination.begin_session(float)
    termination.announce(120, signal_after)
    termination.request()
    termination.begin_leaving()
    assert termination.seconds_left == pytest.approx(seconds, abs=3)


@pytest.mark.parametrize("text", ["90", "90S", "90 seconds", "1m30s", '"90s"\r'])
def test_forms_of_the_grace_period(text: str) -> None:
    assert sigterm.read_grace({"GRADIENTMAIL_GRACE": text}) == 90
