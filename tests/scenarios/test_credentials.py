"""Credentials never appear in logs, errors, reports or the store."""

import logging
import traceback
from pathlib import Path

import pytest

from gradientmail_core import DiLoCo, MailboxDenied, Session, open_mailbox
from gradientmail_core.errors import GradientMailError
from gradientmail_core.events import Event, log_event
from gradientmail_core.mailbox.objectstore import Credentials, S3Mailbox
from gradientmail_core.tools.cli.main import run_command
from tests.core.mailbox.servers import ACCESS_KEY, SECRET_KEY, S3Server, client
from tests.simulator.node import ToyModel

WRONG_SECRET = "a-secret-that-is-not-the-stores"
UNKNOWN_KEY = "AKIDUNKNOWNTOTHESTORE"
SETTINGS = DiLoCo(sync_every=5, fragments=1, overlap_steps=0, delta_codec="F32")


def run_node(url: str) -> tuple[Session, list[Event]]:
    """Run a node with the default logging."""
    model, events = ToyModel(), list[Event]()
    callbacks = [events.append, log_event]
    with Session(model, mailbox=url, algorithm=SETTINGS, node="a", callbacks=callbacks) as session:
        for _ in range(15):
            model._flat -= 1e-3
            session.step(8)
    return session, events


def read_objects(server: S3Server, prefix: str) -> list[str]:
    """Return every key and body in the store as text."""
    s3 = client(server.endpoint_url)
    keys = [found["Key"] for found in s3.list_objects_v2(Bucket=server.bucket, Prefix=prefix).get("Contents", [])]
    bodies = [s3.get_object(Bucket=server.bucket, Key=key)["Body"].read().decode("latin-1") for key in keys]
    return [*keys, *bodies]


def test_credentials_are_not_written_or_logged(
    seaweedfs_server: S3Server,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
) -> None:
    caplog.set_level(logging.INFO)
    caplog.set_level(logging.DEBUG, logger="gradientmail")
    prefix, report, output = "secret", tmp_path / "doctor.json", list[str]()
    url = f"s3://{seaweedfs_server.bucket}/{prefix}?endpoint_url={seaweedfs_server.endpoint_url}"
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
    session, events = run_node(url)
    assert session.rounds_seen >= 3
    output += [repr(session), repr(session.__dict__), *(f"{event} {event!r}" for event in events)]
    output += read_objects(seaweedfs_server, f"{prefix}/")
    assert run_command(["doctor", url, "--mebibytes", "1", "--races", "1", "--json", str(report)]) == 0
    output.append(report.read_text())
    for command in ("status", "gc"):
        assert run_command([command, url, "--json", str(report)]) == 0
        output.append(report.read_text())
    for access_key, secret in ((ACCESS_KEY, WRONG_SECRET), (UNKNOWN_KEY, SECRET_KEY)):
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", access_key)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", secret)
        with pytest.raises(MailboxDenied) as caught:
            run_node(url)
        output += [str(caught.value), repr(caught.value), *traceback.format_exception(caught.value)]
        assert run_command(["doctor", url, "--json", str(report)]) == 1
        output.append(report.read_text())
        for command in ("status", "gc"):
            with pytest.raises(MailboxDenied) as caught:
                run_command([command, url, "--json", str(report)])
            output += [str(caught.value), repr(caught.value), *traceback.format_exception(caught.value)]
        output += [repr(open_mailbox(url)), repr(open_mailbox(url).__dict__)]
    printed = capsys.readouterr()
    output += [printed.out, printed.err, caplog.text]
    text = "\n".join(output)
    # Every source is there: errors, events, the store, and the commands.
    for part in ("refused (403", "committed round", "commits/", "Result: unsuitable", "No machine is training"):
        assert part in text, part
    for canary in (ACCESS_KEY, SECRET_KEY, WRONG_SECRET, UNKNOWN_KEY):
        assert canary not in text


def test_credentials_in_url_are_not_quoted() -> None:
    for url in (
        f"s3://{ACCESS_KEY}:{SECRET_KEY}@bucket/run",
        f"s3://bucket/run?endpoint_url=http://{ACCESS_KEY}:{SECRET_KEY}@host",
        f"s3://bucket/run?secret={SECRET_KEY}",
        f"az://container/run?account_key={SECRET_KEY}",
    ):
        with pytest.raises(GradientMailError) as caught:
            open_mailbox(url)
        text = f"{caught.value} {caught.value!r}"
        assert SECRET_KEY not in text and ACCESS_KEY not in text


def test_credentials_have_no_repr() -> None:
    mailbox = S3Mailbox(
        "bucket", "run", credential_provider=lambda: Credentials(ACCESS_KEY, SECRET_KEY, "token-canary")
    )
    text = repr(mailbox) + repr(Credentials(ACCESS_KEY, SECRET_KEY, "token-canary")) + str(mailbox.url)
    assert not any(canary in text for canary in (ACCESS_KEY, SECRET_KEY, "token-canary"))
