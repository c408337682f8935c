import secrets

import aiohttp
import pytest
from azure.core import exceptions as azure

from gradientmail_core.errors import ConfigurationError, MailboxUnsupported, PayloadTooLarge
from gradientmail_core.mailbox import CreateOutcome, Entry, open_mailbox, probe_store
from gradientmail_core.mailbox.objectstore import fsspec
from gradientmail_core.mailbox.objectstore.object_mailbox import ObjectMailbox
from gradientmail_core.mailbox.objectstore.retryable_errors import ErrorResponse


def on_memory(scheme: str) -> ObjectMailbox:
    """A mailbox on fsspec's memory file system that passes for one of ``scheme``."""
    bucket = secrets.token_hex(4)
    transport = fsspec.FsspecTransport(fsspec.open_file_system("memory"), scheme, bucket)
    return ObjectMailbox(transport, f"{scheme}://{bucket}/run", "run", max_concurrency=4)


async def test_basic_operations() -> None:
    mailbox = on_memory("memory")
    assert await mailbox.get("a") is None
    assert [entry async for entry in mailbox.list("")] == []
    await mailbox.put("live/a", b"123")
    await mailbox.put("live/b", bytearray(b"4"))
    await mailbox.put("lively", b"")
    assert await mailbox.get("live/a") == b"123"
    assert await mailbox.get("live/a", limit=3) == b"123"
    with pytest.raises(PayloadTooLarge):
        await mailbox.get("live/a", limit=2)
    assert {entry async for entry in mailbox.list("live/")} == {Entry("live/a", 3), Entry("live/b", 1)}
    await mailbox.delete("live/a")
    await mailbox.delete("live/a")
    assert await mailbox.get("live/a", limit=9) is None
    await mailbox.close()


async def test_unknown_file_systems_refuse_creates() -> None:
    mailbox = on_memory("memory")
    with pytest.raises(MailboxUnsupported, match="syncer=NAME"):
        await mailbox.create("a", b"x")
    assert (await probe_store(mailbox)).create_guarantee == "none"


async def test_known_file_systems_create_atomically() -> None:
    mailbox = on_memory("gs")
    assert await mailbox.create("a", b"x") is CreateOutcome.CREATED
    assert await mailbox.create("a", b"y") is CreateOutcome.TAKEN
    assert await mailbox.get("a") == b"x"
    assert (await probe_store(mailbox)).create_guarantee == "atomic"


class HttpError(Exception):
    """An error with a status, as cloud libraries raise it."""

    def __init__(self, **attributes: int) -> None:
        super().__init__("secret text")
        vars(self).update(attributes)


@pytest.mark.parametrize(
    ("error", "response"),
    [
        (FileExistsError("x"), ErrorResponse(412)),
        (FileNotFoundError("x"), ErrorResponse(404)),
        (PermissionError("x"), ErrorResponse(403, "AccessDenied")),
        (NotImplementedError("x"), ErrorResponse(501)),
        (HttpError(code=429), ErrorResponse(429)),
        (HttpError(status=503), ErrorResponse(503)),
        (HttpError(status_code=409), ErrorResponse(409)),
        (TimeoutError(), ErrorResponse(None, "TimeoutError")),
        (ConnectionResetError(), ErrorResponse(None, "ConnectionResetError")),
        (azure.ServiceRequestError("x"), ErrorResponse(None, "ServiceRequestError")),
        (azure.ServiceResponseError("x"), ErrorResponse(None, "ServiceResponseError")),
        (azure.IncompleteReadError("x"), ErrorResponse(None, "IncompleteReadError")),
        (azure.ClientAuthenticationError("x"), ErrorResponse(401, "NoCredentials")),
        (aiohttp.ServerDisconnectedError(), ErrorResponse(None, "ServerDisconnectedError")),
        (aiohttp.ClientPayloadError(), ErrorResponse(None, "ClientPayloadError")),
        (OSError("Forbidden: b/bucket/o\nno permission"), ErrorResponse(403, "AccessDenied")),
        (ValueError("a bug"), None),
    ],
)
def test_errors_become_responses(error: Exception, response: ErrorResponse | None) -> None:
    assert fsspec.FsspecTransport(fsspec.open_file_system("memory"), "gs", "b").parse_error(error) == response


def test_unknown_scheme() -> None:
    with pytest.raises(ConfigurationError, match="nosuch"):
        fsspec.open_file_system("nosuch")


def test_rejected_settings_are_not_quoted() -> None:
    with pytest.raises(ConfigurationError) as caught:
        fsspec.open_file_system("az", connection_string="AccountKey=" + "c2VjcmV0")
    assert "settings" in caught.value.cause and "c2Vj" not in str(caught.value)


def test_azure_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ACCOUNT_NAME", "ACCOUNT_KEY", "SAS_TOKEN"):
        monkeypatch.delenv(f"AZURE_STORAGE_{name}", raising=False)
    assert fsspec.make_azure_settings({}) == {"anon": False}
    assert fsspec.make_azure_settings({"account": "me"}) == {"anon": False, "account_name": "me"}
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "mine")
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", "sig=1")
    assert fsspec.make_azure_settings({}) == {"anon": False, "account_name": "mine", "sas_token": "sig=1"}
    given = fsspec.make_azure_settings({"endpoint_url": "http://host/mine"})
    assert given == {"connection_string": "BlobEndpoint=http://host/mine;AccountName=mine;SharedAccessSignature=sig=1"}


def test_unknown_settings_in_cloud_urls() -> None:
    for url in ("az://c/run?backend=s3fs", "gs://b/run?backend=nosuch", "gs://b/run?endpoint_url=http://x"):
        with pytest.raises(ConfigurationError):
            open_mailbox(url)
