from contextlib import nullcontext

import obstore as library
import pytest
from obstore.exceptions import AlreadyExistsError, GenericError
from obstore.store import MemoryStore

from gradientmail_core.errors import MailboxDenied, MailboxUnavailable, MailboxUnsupported
from gradientmail_core.mailbox import CreateOutcome
from gradientmail_core.mailbox.objectstore.object_mailbox import ObjectMailbox
from gradientmail_core.mailbox.objectstore.obstore import ObstoreTransport, open_azure_store, open_google_store
from gradientmail_core.mailbox.objectstore.retryable_errors import ErrorResponse
from tests.core.mailbox.objectstore.scripted import Reply, in_turn, scripted


@pytest.mark.parametrize(
    ("error", "response"),
    [
        (
            AlreadyExistsError("x: status code: 412 Precondition Failed: <Error><Code>Pre</Code>"),
            ErrorResponse(412, "Pre"),
        ),
        (AlreadyExistsError("x: status code: 409 Conflict: <Code>Odd</Code>"), ErrorResponse(409, "Odd")),
        (FileNotFoundError("Object at location x not found: No data in memory found."), ErrorResponse(404)),
        (GenericError("status code: 503 Slow Down"), ErrorResponse(503)),
        (GenericError("status code: 400 <Code>not a code!</Code>"), ErrorResponse(400)),
        (GenericError("Received redirect without LOCATION"), ErrorResponse(301, "PermanentRedirect")),
        (GenericError("Error parsing Path: empty path segment"), ErrorResponse(400, "InvalidKey")),
        (
            GenericError("error sending request for url (http://169.254.169.254/latest)"),
            ErrorResponse(401, "NoCredentials"),
        ),
        (GenericError("error sending request"), ErrorResponse(None)),
        (OSError("broken pipe"), ErrorResponse(None)),
        (ValueError("a bug"), None),
    ],
)
def test_errors_become_responses(error: Exception, response: ErrorResponse | None) -> None:
    assert ObstoreTransport(MemoryStore()).parse_error(error) == response


async def test_instance_role_fails_temporarily_once_it_has_worked() -> None:
    transport = ObstoreTransport(MemoryStore())
    await transport.put("a", b"")
    assert transport.parse_error(GenericError("http://169.254.169.254")) == ErrorResponse(None)


async def test_basic_operations() -> None:
    store = MemoryStore()
    mailbox = ObjectMailbox(ObstoreTransport(store), "gs://bucket/run", "run", max_concurrency=4)
    for key in ("live/a", "live/b", "lively"):
        assert await mailbox.create(key, b"x") is CreateOutcome.CREATED
    await library.put_async(store, "elsewhere", b"")
    assert [entry.key async for entry in mailbox.list("live", after="live/a")] == ["live/b", "lively"]
    assert await mailbox.create("live/a", b"y") is CreateOutcome.TAKEN
    with pytest.raises(MailboxUnsupported, match="lifecycle"):
        await mailbox.find_unfinished_writes(0, remove=True)


async def test_invalid_foreign_key_error() -> None:
    properties = (
        "<Properties><Last-Modified>Mon, 01 Jan 2024 00:00:00 GMT</Last-Modified>"
        "<Content-Length>1</Content-Length><Content-Type>t</Content-Type></Properties>"
    )
    blob = f"<Blob><Name>run//x</Name>{properties}</Blob>"
    page = f"<EnumerationResults><Blobs>{blob}</Blobs></EnumerationResults>".encode()
    with scripted(in_turn(Reply(body=page, headers={"content-type": "application/xml"}))) as endpoint:
        store = open_azure_store("container", "me", endpoint.url, skip_signature=True)
        mailbox = ObjectMailbox(ObstoreTransport(store), "az://container/run", "run", max_concurrency=4)
        with pytest.raises(MailboxDenied, match="Delete the objects"):
            _ = [entry async for entry in mailbox.list("")]


def test_google_and_azure_stores() -> None:
    assert "bucket" in repr(open_google_store("bucket"))
    assert "container" in repr(open_azure_store("container", "account"))


@pytest.mark.parametrize(("status", "error"), [(403, MailboxDenied), (503, MailboxUnavailable), (404, None)])
async def test_refusal_within_a_batch_of_azure(status, error) -> None:
    part = f"Content-Type: application/http\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status} No\r\nContent-Length: 0\r\n\r\n"
    body = f"--batch\r\n{part}\r\n--batch--\r\n".encode()
    with scripted(
        in_turn(Reply(202, body=body, headers={"content-type": "multipart/mixed; boundary=batch"}))
    ) as endpoint:
        store = open_azure_store("container", "me", endpoint.url, skip_signature=True)
        mailbox = ObjectMailbox(ObstoreTransport(store), "az://container/run", "run", max_concurrency=4)
        with pytest.raises(error, match=str(status)) if error else nullcontext():
            await mailbox.delete("a")
