"""An S3 mailbox over HTTP: its requests, and what it makes of the responses."""

import asyncio
import logging
import random
import socket
import ssl
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from gradientmail_core.errors import (
    ConfigurationError,
    MailboxDenied,
    MailboxError,
    MailboxUnavailable,
    MailboxUnsupported,
)
from gradientmail_core.mailbox import (
    CreateOutcome,
    DirectoryMailbox,
    Mailbox,
    MemoryMailbox,
    MeteredMailbox,
    RetryingMailbox,
    RetryPolicy,
    open_mailbox,
    probe_store,
)
from gradientmail_core.mailbox.objectstore import Credentials, S3Mailbox
from gradientmail_core.utils.clock import SystemClock
from tests.core.mailbox.objectstore.scripted import (
    SECRETS,
    Reply,
    Request,
    Script,
    given_credentials,
    in_turn,
    listing_document,
    scripted,
)
from tests.core.mailbox.providers import Bucket, Profile
from tests.core.mailbox.simulated_faults import Faults, FaultyMailbox

QUICK = RetryPolicy(deadline=2.0, first_wait=0.01, max_wait=0.02, retries_per_second=1000.0)


@asynccontextmanager
async def open_scripted(script: Script) -> AsyncIterator[tuple[S3Mailbox, list[Request]]]:
    """A mailbox on a scripted server, and the requests that arrive there."""
    with scripted(script) as endpoint:
        mailbox = endpoint.mailbox()
        try:
            yield mailbox, endpoint.requests
        finally:
            await mailbox.close()


@pytest.mark.parametrize(
    ("replies", "expected"),
    [
        ([Reply(200)], CreateOutcome.CREATED),
        ([Reply(409, "ConditionalRequestConflict")] * 3 + [Reply(200)], CreateOutcome.CREATED),
        ([Reply(409, "ConditionalRequestConflict"), Reply(412, "PreconditionFailed")], CreateOutcome.TAKEN),
        ([Reply(412, "PreconditionFailed")], CreateOutcome.TAKEN),
        ([Reply(412)], CreateOutcome.TAKEN),
        ([Reply(304)], CreateOutcome.TAKEN),
        ([Reply(404, "NoSuchBucket")], MailboxDenied),
        ([Reply(404)], MailboxDenied),
        ([Reply(501, "NotImplemented")], MailboxUnsupported),
        ([Reply(503, "SlowDown"), Reply(500), Reply(200)], CreateOutcome.CREATED),
        ([Reply(silence=5.0), Reply(412)], CreateOutcome.TAKEN),
        ([Reply(400, "ClientDisconnect"), Reply(400, "XAmzContentSHA256Mismatch"), Reply(200)], CreateOutcome.CREATED),
        ([Reply(403, "AccessDenied")], MailboxDenied),
    ],
    ids=lambda value: "-".join(str(reply.status) for reply in value) if isinstance(value, list) else "",
)
async def test_results_of_a_conditional_write(
    replies: list[Reply], expected: CreateOutcome | type[MailboxError]
) -> None:
    async with open_scripted(in_turn(*replies)) as (mailbox, requests):
        # A client's first request loads its library, which may miss a short deadline on a busy computer.
        policy = QUICK if any(reply.silence for reply in replies) else replace(QUICK, deadline=60.0)
        create = RetryingMailbox(mailbox, SystemClock(), random.Random(0), policy=policy).create("a", b"x")
        if isinstance(expected, CreateOutcome):
            assert await create is expected
        else:
            with pytest.raises(expected):
                await create
    assert len(requests) == len(replies), "the client library must not retry creates"
    assert {request.headers["if-none-match"] for request in requests} == {"*"}
    assert {request.body for request in requests} == {b"x"}


async def test_one_request_per_operation() -> None:
    def script(request: Request) -> Reply:
        document = listing_document(["run/live/a"])
        return Reply(body=document if "list-type" in request.query else b"body" if request.method == "GET" else b"")

    async with open_scripted(script) as (mailbox, requests):
        await mailbox.put("p", b"123")
        await mailbox.create("c", b"45")
        assert await mailbox.get("g", limit=1000) == b"body"
        await mailbox.delete("d")
        assert [entry.key async for entry in mailbox.list("live/")] == ["live/a"]
    seen = [(request.method, request.path) for request in requests]
    assert seen == [
        ("PUT", "/bucket/run/p"),
        ("PUT", "/bucket/run/c"),
        ("GET", "/bucket/run/g"),
        ("DELETE", "/bucket/run/d"),
        ("GET", "/bucket"),
    ]
    assert ["if-none-match" in request.headers for request in requests] == [False, True, False, False, False]
    assert not any("expect" in request.headers for request in requests)
    assert not any(name.startswith("x-amz-checksum") for request in requests for name in request.headers)
    assert requests[0].body == b"123"


@pytest.mark.parametrize("limit", [None, 4, 1 << 40])
async def test_server_without_range_requests(limit: int | None) -> None:
    async with open_scripted(in_turn(Reply(body=b"body"))) as (mailbox, _):
        assert await mailbox.get("a", limit=limit) == b"body"


async def test_listing_with_several_pages() -> None:
    def script(request: Request) -> Reply:
        token = request.query.get("continuation-token", "0")
        following = str(int(token) + 1) if token != "3" else ""
        return Reply(body=listing_document([f"run/k/{token}"], following))

    async with open_scripted(script) as (mailbox, requests):
        assert [entry.key async for entry in mailbox.list("k/", after="k/")] == ["k/0", "k/1", "k/2", "k/3"]
    assert requests[0].query["start-after"] == "run/k/"


async def test_truncated_body_is_an_error() -> None:
    async with open_scripted(in_turn(Reply(body=b"x" * 1000, cut=10))) as (mailbox, _):
        with pytest.raises(MailboxUnavailable):
            await mailbox.get("a")
        with pytest.raises(MailboxUnavailable):
            await mailbox.get("a", limit=1000)


async def test_listing_without_its_body_is_not_empty() -> None:
    document = listing_document(["run/a"])
    async with open_scripted(in_turn(Reply(body=document, cut=len(document)))) as (mailbox, _):
        with pytest.raises(MailboxUnavailable):
            await anext(mailbox.list(""), None)


async def test_unreachable_server_is_unavailable() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unused.getsockname()[1]}"
    mailbox = S3Mailbox("b", endpoint_url=url, credential_provider=given_credentials)
    for call in (mailbox.get("a"), mailbox.put("a", b""), mailbox.create("a", b""), mailbox.delete("a")):
        with pytest.raises(MailboxUnavailable):
            await call
    with pytest.raises(MailboxUnavailable):
        _ = [entry async for entry in mailbox.list("")]
    await mailbox.close()


async def test_expired_credentials_are_renewed_once() -> None:
    keys = ["OLDKEY"]
    asked_for = []

    def provide() -> Credentials:
        asked_for.append(keys[0])
        return Credentials(keys[0], "secret")

    def script(request: Request) -> Reply:
        if "NEWKEY" in request.headers["authorization"]:
            return Reply(body=b"body")
        keys[0] = "NEWKEY"
        return Reply(400, "ExpiredToken", silence=0.05)

    with scripted(script) as endpoint:
        mailbox = endpoint.mailbox(provide)
        assert await asyncio.gather(*(mailbox.get(f"k/{n}") for n in range(8))) == [b"body"] * 8
        await mailbox.close()
    assert asked_for == ["OLDKEY", "NEWKEY"]


async def test_credentials_are_renewed_before_they_expire() -> None:
    made = iter(range(1000))

    def provide() -> Credentials:
        return Credentials(f"KEY{next(made)}", "secret", None, datetime.now(UTC) + timedelta(seconds=60))

    with scripted(in_turn(Reply(body=b"x"))) as endpoint:
        mailbox = endpoint.mailbox(provide)
        for _ in range(3):
            await mailbox.get("a")
        await mailbox.close()
    used = [request.headers["authorization"].split("Credential=")[1].split("/")[0] for request in endpoint.requests]
    assert len(set(used)) == 3, used


async def test_ignored_conditions_are_detected() -> None:
    kept: dict[str, bytes] = {}

    def script(request: Request) -> Reply:
        if request.method == "PUT":
            kept[request.path] = request.body
        found = kept.get(request.path)
        return Reply(404, "NoSuchKey") if found is None else Reply(body=found if request.method == "GET" else b"")

    async with open_scripted(script) as (mailbox, _):
        assert (await probe_store(mailbox)).create_guarantee == "none"


@pytest.mark.parametrize("status", [301, 403, 409, 500])
async def test_credentials_are_never_shown(
    status: int, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    caplog.set_level(logging.INFO)
    shown: list[str] = []

    async with open_scripted(in_turn(Reply(status, "SignatureDoesNotMatch"))) as (mailbox, _):
        calls = [
            mailbox.get("a"),
            mailbox.put("a", b""),
            mailbox.create("a", b""),
            mailbox.delete("a"),
            list_keys(mailbox),
        ]
        for call in calls:
            try:
                await call
            except MailboxError as error:
                shown.extend([repr(error), str(error), repr(error.__cause__), repr(error.__context__)])
        clock, seeded = SystemClock(), random.Random(0)
        shown.append(repr(MeteredMailbox(mailbox)))
        shown.extend(
            map(repr, (RetryingMailbox(mailbox, clock, seeded), FaultyMailbox(mailbox, clock, seeded, Faults())))
        )
        shown.append(mailbox.url)
    printed = capfd.readouterr()
    everything = "\n".join([*shown, caplog.text, printed.out, printed.err])
    assert len(shown) >= 5
    assert [secret for secret in SECRETS if secret in everything] == []


async def list_keys(mailbox: Mailbox) -> list[str]:
    return [entry.key async for entry in mailbox.list("")]


async def test_missing_bucket_error() -> None:
    async with open_scripted(in_turn(Reply(404, "NoSuchBucket"))) as (mailbox, _):
        for call in (mailbox.get("a"), mailbox.put("a", b""), list_keys(mailbox)):
            with pytest.raises(MailboxDenied, match="bucket"):
                await call


@pytest.mark.parametrize("url", ["gs://bucket/run", "az://container/run?account=me", "memory-stick://x"])
def test_other_url_schemes(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GOOGLE_APPLICATION_CREDENTIALS", raising=False)
    if url.startswith("memory"):
        with pytest.raises(ConfigurationError):
            open_mailbox(url)
    else:
        mailbox = open_mailbox(url)
        assert mailbox.url == url.partition("?")[0]
        assert not isinstance(mailbox, MemoryMailbox | DirectoryMailbox)


async def test_endpoint_of_the_url_beats_the_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    with scripted(Bucket(Profile())) as other:
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", other.url)
        monkeypatch.setenv("AWS_ENDPOINT_URL", other.url)
        async with open_scripted(Bucket(Profile())) as (mailbox, _):
            await mailbox.put("a", b"x")
            assert await list_keys(mailbox) == ["a"]
    assert other.requests == []


async def test_bucket_is_followed_to_its_region() -> None:
    async with open_scripted(Bucket(Profile(region="eu-west-1"))) as (mailbox, requests):
        outcomes = await asyncio.gather(*(mailbox.create("a", b"x") for _ in range(4)))
        assert outcomes.count(CreateOutcome.CREATED) == 1 and await list_keys(mailbox) == ["a"]
        requests.clear()
        assert await mailbox.get("a", limit=1) == b"x" and len(requests) == 1


async def test_private_certificate_authority(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    def issue(name: str, *options: str) -> None:
        files = ["-keyout", f"{name}.key", "-out", f"{name}.pem", "-subj", f"/CN={name}"]
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        subprocess.run(["openssl", "req", "-x509", *key, *files, *options], cwd=tmp_path, check=True)

    issue("ca", "-addext", "keyUsage=keyCertSign")
    uses = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    issue("server", "-CA", "ca.pem", "-CAkey", "ca.key", *uses)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    with scripted(Bucket(Profile()), context) as endpoint:
        untrusting = endpoint.mailbox()
        for call in (untrusting.get("a"), list_keys(untrusting)):
            with pytest.raises(MailboxUnavailable, match=r"certificate isn't trusted.*AWS_CA_BUNDLE"):
                await call
        await untrusting.close()
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        mailbox = endpoint.mailbox()
        await mailbox.put("a", b"x")
        assert await list_keys(mailbox) == ["a"]
        await mailbox.close()


@pytest.mark.parametrize("url", ["az://c/run?region=x", "gs://b/run?endpoint_url=http://x"])
def test_unknown_settings_in_cloud_urls(url: str) -> None:
    with pytest.raises(ConfigurationError, match="unknown settings"):
        open_mailbox(url)
