import json
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from gradientmail_core import MemoryMailbox, Session
from gradientmail_core.errors import ConfigurationError, MailboxDenied, RunMismatch, SchemaMismatch
from gradientmail_core.inspect.job_outcome import JobOutcome, KeptStatus
from gradientmail_core.mailbox import open_mailbox
from gradientmail_core.tools.cli import status, status_text
from gradientmail_core.tools.cli.main import INTERRUPTED, run_command
from tests.core.mailbox.servers import ACCESS_KEY, SECRET_KEY, S3Server
from tests.core.tools.cli.runs import DILOCO, GOSSIP, train
from tests.simulator.node import ToyModel


def read_times(place: Path) -> dict[str, int]:
    return {str(path): path.stat().st_mtime_ns for path in place.rglob("*")}


def test_status_during_and_after_training(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place, report = tmp_path / "run", tmp_path / "status.json"
    model = ToyModel()
    with Session(model, mailbox=str(place), algorithm=DILOCO, node="a") as session:
        for _ in range(15):
            model._flat -= 1e-3
            session.step(8)
        assert run_command(["status", str(place), "--details", "--json", str(report)]) == 0
    output = capsys.readouterr().out
    assert output.startswith("1 machine is training. Last merge: version 3, ")
    assert "a: training, step 15" in output and "step 12, fragment 0: a (5 steps)" in output
    assert f"settings: diloco, sync_every={DILOCO.sync_every}" in output and "master_dtype" not in output
    result = json.loads(report.read_text())
    assert result["summary"].startswith("1 machine is training") and result["parameters"] == 128
    assert result["requests"] <= 21  # one asks whether the run's training was removed
    before = read_times(place)
    assert run_command(["status", str(place)]) == 0
    assert "No machine is training. Last merge: version " in capsys.readouterr().out
    assert read_times(place) == before


def test_gossip_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    train(str(tmp_path), 30, algorithm=GOSSIP)
    assert run_command(["status", str(tmp_path), "--details"]) == 0
    output = capsys.readouterr().out
    assert "factored_gossip" in output and "No machine is training. Last merge: round" in output
    assert "mix1=All, mix2=Nothing" in " ".join(output.split()) and "Recent merges\n  round " in output
    assert run_command(["status", str(tmp_path), "--html", str(page := tmp_path.with_suffix(".html"))]) == 0
    assert "keeps no log of its merges" in page.read_text(encoding="utf-8")


def test_framework_is_shown(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    torch = pytest.importorskip("torch")
    model = torch.nn.Linear(4, 4)
    with Session(model, mailbox=str(tmp_path), algorithm=DILOCO, node="a") as session:
        session.step(8)
        run_command(["status", str(tmp_path), "--details"])
    assert ", torch, " in capsys.readouterr().out


def test_run_in_memory(capsys: pytest.CaptureFixture[str]) -> None:
    assert isinstance(open_mailbox("memory://status-of"), MemoryMailbox)
    train("memory://status-of")
    assert run_command(["status", "memory://status-of"]) == 0
    assert "No machine is training. Last merge: version 4" in capsys.readouterr().out


def test_run_in_a_bucket(
    moto_server: S3Server, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
    url = moto_server.url("status")
    train(url)
    assert run_command(["status", url]) == 0
    output = capsys.readouterr().out
    assert "No machine is training. Last merge: version 4" in output and "s ago" in output and "unknown" not in output
    assert SECRET_KEY not in output and ACCESS_KEY not in output
    with pytest.raises(MailboxDenied, match="NoSuchBucket"):
        run_command(["status", S3Server(moto_server.endpoint_url, "nosuchbucket").url("run")])


def test_no_run(tmp_path: Path) -> None:
    with pytest.raises(RunMismatch, match="There is no run at"):
        run_command(["status", str(tmp_path)])
    with pytest.raises(ConfigurationError, match="no directory"):
        run_command(["status", str(tmp_path / "typo")])
    with pytest.raises(ConfigurationError, match="neither a path nor a URL"):
        run_command(["status", "s3:/bucket/run"])
    (tmp_path / "photo.jpg").write_bytes(b"x")
    with pytest.raises(RunMismatch, match=r"photo\.jpg"):
        run_command(["status", str(tmp_path)])


def test_refused_node_is_not_listed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with Session(ToyModel(), mailbox=tmp_path, algorithm=DILOCO, node="a", callbacks=[]) as session:
        session.step(8)
        with pytest.raises(SchemaMismatch):
            Session(ToyModel(tensors=3), mailbox=tmp_path, algorithm=DILOCO, node="b", callbacks=[]).join()
        run_command(["status", str(tmp_path)])
    output = capsys.readouterr().out
    assert "a: training, step " in output and "  b: " not in output


def test_watching_waits_for_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def stop(*args: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(status, "REFRESH_SECONDS", 0.1)
    monkeypatch.setattr(status, "render_report", stop)
    starting = threading.Timer(0.5, train, [str(tmp_path / "run")])
    starting.start()
    with pytest.raises(KeyboardInterrupt):
        run_command(["status", str(tmp_path / "run"), "--watch"])
    starting.join()
    first_line = f"There is no directory {tmp_path / 'run'}. Waiting for the first machine. Press Ctrl-C to stop.\n"
    assert capsys.readouterr().out == first_line


def test_watching_ends_with_ctrl_c_and_writes_nothing(tmp_path: Path) -> None:
    train(str(tmp_path / "run"), 30)
    before, page = read_times(tmp_path / "run"), tmp_path / "page.html"
    program = "from gradientmail_core.tools.cli.main import main; import sys; sys.exit(main())"
    command = [sys.executable, "-c", program, "status", str(tmp_path / "run"), "--watch", "--html", str(page)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        deadline = time.monotonic() + 60
        while not page.exists() and process.poll() is None and time.monotonic() < deadline:
            time.sleep(0.05)
        time.sleep(0.5)
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate(timeout=30)
    assert process.returncode == INTERRUPTED and errors == "\nInterrupted.\n"
    assert "No machine is training. Last merge: step 30" in output
    assert read_times(tmp_path / "run") == before


@pytest.mark.parametrize("secret", [None, "correct horse battery staple"])
def test_newest_stage_is_shown(tmp_path, capsys, monkeypatch, secret):
    if secret:
        monkeypatch.setenv("GRADIENTMAIL_SECRET", secret)
    train(str(tmp_path), node="first")
    train(str(tmp_path / "stage-1-0123abcd"), node="second")
    assert run_command(["status", str(tmp_path)]) == 0
    output = capsys.readouterr().out
    assert "stage-1-0123abcd" in output and "second: " in output and "first: " not in output


def test_watching_follows_a_new_stage(tmp_path, monkeypatch):
    train(str(tmp_path / "run"))
    train(str(tmp_path / "later"))
    shown = []

    def render(report, *size):
        shown.append(report.url)
        if len(shown) == 1:
            (tmp_path / "later").rename(tmp_path / "run" / "stage-1-0123abcd")
        if len(shown) == 3:
            raise KeyboardInterrupt
        return ""

    monkeypatch.setattr(status, "render_report", render)
    monkeypatch.setattr(status, "REFRESH_SECONDS", 0.0)
    with pytest.raises(KeyboardInterrupt):
        run_command(["status", str(tmp_path / "run"), "--watch"])
    assert [url.rpartition("/")[2] for url in shown] == ["run", "stage-1-0123abcd", "stage-1-0123abcd"]


def test_watching_writes_each_view_to_a_pipe_at_once(tmp_path, monkeypatch, capsys):
    train(str(tmp_path))
    capsys.readouterr()
    written = []

    def render(*args):
        written.append(capsys.readouterr().out)
        if len(written) == 3:
            raise KeyboardInterrupt
        return f"view {len(written)}"

    monkeypatch.setattr(status, "render_report", render)
    monkeypatch.setattr(status, "REFRESH_SECONDS", 0.0)
    with pytest.raises(KeyboardInterrupt):
        run_command(["status", str(tmp_path), "--watch"])
    assert written == ["", "view 1\n", "view 2\n"]


def test_kept_model_with_another_number_of_steps_says_why():
    outcome = JobOutcome(kept_models=(KeptStatus(1000, 1000), KeptStatus(2000, 2001)))
    assert list(status_text._format_kept(outcome)) == [
        "step 1000: contains 1,000 merged steps",
        "step 2000: contains 2,001 merged steps, as its merge came at another step",
    ]
