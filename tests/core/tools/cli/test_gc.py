import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from gradientmail_core.errors import ConfigurationError, MailboxDenied, RunMismatch
from gradientmail_core.node.rounds import takeover_timeout
from gradientmail_core.protocol.keys import SnapshotKey, blob_key
from gradientmail_core.session.admin.download import download_model
from gradientmail_core.tools.cli.main import run_command
from tests.core.mailbox.servers import ACCESS_KEY, SECRET_KEY, S3Server, client
from tests.core.tools.cli.runs import GOSSIP, train

ORPHAN, SNAPSHOT = blob_key(2, "dead", "ab" * 32), SnapshotKey(3, "dead").path
BODY = b"x" * 1000


@pytest.fixture(autouse=True)
def short_takeover(monkeypatch: pytest.MonkeyPatch) -> None:
    """New nodes don't know that the last aggregator has left if its heartbeats are deleted. So they wait for it."""
    monkeypatch.setattr(takeover_timeout, "MIN_OVERDUE_SECONDS", 0.2)


def make_older(place: Path, seconds: float = 7200.0) -> None:
    """Make every file of a directory older."""
    for path in place.rglob("*"):
        if path.is_file():
            os.utime(path, (time.time() - seconds,) * 2)


def add_garbage(place: Path) -> None:
    shutil.rmtree(place / "live/deltas", ignore_errors=True)  # a training rarely leaves a snapshot, which would count
    for key in (ORPHAN, SNAPSHOT):
        (place / key).parent.mkdir(parents=True, exist_ok=True)
        (place / key).write_bytes(BODY)
    (place / "blobs" / f".{'0' * 16}.tmp").write_bytes(BODY)
    (place / "mine.txt").write_bytes(b"mine")


def files(place: Path) -> set[str]:
    walk = os.walk(place)  # ignores files that are deleted meanwhile
    return {os.path.relpath(os.path.join(folder, name), place) for folder, _, names in walk for name in names}


def test_dry_run_and_deletion(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place, report = tmp_path / "run", tmp_path / "out" / "gc.json"
    train(str(place))
    add_garbage(place)
    before = files(place)
    assert run_command(["gc", str(place), "--dry-run"]) == 0
    output = capsys.readouterr().out
    assert "Nothing to delete." in output and "too recent" in output and files(place) == before
    make_older(place)
    assert run_command(["gc", str(place), "--dry-run", "--json", str(report)]) == 0
    output = capsys.readouterr().out
    assert "Would delete" in output and files(place) == before
    result = json.loads(report.read_text())
    assert result["removed"]["payloads"] == result["removed"]["snapshots"] == {"objects": 1, "bytes": 1000}
    assert result["removed"]["unfinished uploads"] == {"objects": 1, "bytes": 1000}
    assert run_command(["gc", str(place), "--json", str(report)]) == 0
    assert json.loads(report.read_text())["removed"] == result["removed"]
    gone = before - files(place)
    assert {ORPHAN, SNAPSHOT} < gone and all(name.startswith(("blobs/", "live/", "creation/")) for name in gone)
    assert run_command(["gc", str(place)]) == 0
    assert "Nothing to delete." in capsys.readouterr().out
    train(str(place), node="b")


def test_recent_uploads_stay_while_a_node_runs(tmp_path: Path) -> None:
    place = tmp_path / "run"
    train(str(place))
    add_garbage(place)
    make_older(place)
    (place / "live/heartbeats/b").mkdir()
    (place / f"live/heartbeats/b/0000000000-t0-{'0' * 16}").write_bytes(b"{}")
    assert run_command(["gc", str(place)]) == 0
    assert ORPHAN not in files(place) and (place / "blobs" / f".{'0' * 16}.tmp").exists()


def test_gossip_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place = tmp_path / "run"
    for _ in range(4):  # each time, it gets at least one round further
        train(str(place), 60, algorithm=GOSSIP)
    (place / "live/gossip/0000000001").mkdir(exist_ok=True)
    (place / "live/gossip/0000000001/start-0-000-dead").write_bytes(BODY)
    make_older(place)
    assert run_command(["gc", str(place)]) == 0
    assert "shares" in capsys.readouterr().out
    train(str(place), 20, node="b", algorithm=GOSSIP)


def test_no_run(tmp_path: Path) -> None:
    with pytest.raises(RunMismatch, match="There is no run at"):
        run_command(["gc", str(tmp_path)])
    with pytest.raises(ConfigurationError, match="no directory"):
        run_command(["gc", str(tmp_path / "typo")])
    (tmp_path / "photo.jpg").write_bytes(b"x")
    with pytest.raises(RunMismatch, match=r"photo\.jpg"):
        run_command(["gc", str(tmp_path)])
    assert files(tmp_path) == {"photo.jpg"}


@pytest.mark.skipif(os.geteuid() == 0, reason="root may do everything")
def test_read_only_directory(tmp_path: Path) -> None:
    train(str(tmp_path))
    tmp_path.chmod(0o500)
    with pytest.raises(MailboxDenied, match="permission"):
        run_command(["gc", str(tmp_path)])
    tmp_path.chmod(0o700)


def test_interrupted_gc_can_be_repeated(tmp_path: Path) -> None:
    place = tmp_path / "run"
    train(str(place))
    for node in range(300):
        (place / SnapshotKey(3, f"dead-{node}").path).parent.mkdir(parents=True, exist_ok=True)
        (place / SnapshotKey(3, f"dead-{node}").path).write_bytes(BODY)
    make_older(place)
    program = "import sys; from gradientmail_core.tools.cli.gc import collect_garbage; collect_garbage(sys.argv[1])"
    command = [sys.executable, "-c", program, str(place)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        before = len(files(place))
        while len(files(place)) == before and process.poll() is None:
            time.sleep(0.005)
        process.send_signal(signal.SIGKILL)
    assert process.returncode == -signal.SIGKILL and (place / "live/deltas/0000000003").exists()
    assert run_command(["gc", str(place)]) == 0
    assert not (place / "live/deltas/0000000003").exists()
    train(str(place), node="b")


@pytest.fixture
def credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)


def test_bucket_with_unfinished_uploads_and_versioning(
    moto_server: S3Server, credentials: None, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    s3, bucket, prefix = client(moto_server.endpoint_url), "versioned", "run"
    s3.create_bucket(Bucket=bucket)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    url = S3Server(moto_server.endpoint_url, bucket).url(prefix)
    train(url)
    s3.put_object(Bucket=bucket, Key=f"{prefix}/{ORPHAN}", Body=BODY)
    upload = s3.create_multipart_upload(Bucket=bucket, Key=f"{prefix}/{SNAPSHOT}")["UploadId"]
    s3.upload_part(Bucket=bucket, Key=f"{prefix}/{SNAPSHOT}", UploadId=upload, PartNumber=1, Body=BODY)
    time.sleep(1.1)  # S3 reports times in whole seconds
    assert run_command(["gc", url, "--older-than", "1ms", "--json", str(tmp_path / "gc.json")]) == 0
    removed = json.loads((tmp_path / "gc.json").read_text())["removed"]
    assert removed["payloads"] == removed["unfinished uploads"] == {"objects": 1, "bytes": 1000}
    output = capsys.readouterr().out
    assert "keeps old versions" in output and SECRET_KEY not in output and ACCESS_KEY not in output
    remaining = s3.list_objects_v2(Bucket=bucket, Prefix=f"{prefix}/{ORPHAN}")
    assert "Contents" not in remaining and not s3.list_multipart_uploads(Bucket=bucket).get("Uploads")


def test_bucket_without_access(seaweedfs_server: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(MailboxDenied, match="refused") as caught:
        run_command(["gc", seaweedfs_server.url("gc")])
    assert "wrong" not in str(caught.value)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
    with pytest.raises(MailboxDenied, match="NoSuchBucket"):
        run_command(["gc", S3Server(seaweedfs_server.endpoint_url, "nosuchbucket").url("gc")])


def test_all_stages_are_cleaned(tmp_path):
    run, report = tmp_path / "run", tmp_path / "gc.json"
    places = [run, run / "stage-1-0123abcd", run / "stage-2-4567abcd"]
    for place in places:
        train(str(place))
        add_garbage(place)
    make_older(run)
    assert run_command(["gc", str(run), "--json", str(report)]) == 0
    assert json.loads(report.read_text())["removed"]["snapshots"] == {"objects": 3, "bytes": 3000}
    for place in places:
        assert not {ORPHAN, SNAPSHOT} & files(place)
    assert download_model(run).step >= 15
