import asyncio
import contextlib
import random

import pytest

from gradientmail_core.errors import MailboxUnavailable, PayloadTooLarge
from gradientmail_core.mailbox.base import Mailbox, MailboxThrottled
from gradientmail_core.mailbox.objectstore import object_mailbox, s3fs
from tests.core.mailbox.objectstore.scripted import Reply, Request, in_turn, scripted
from tests.core.mailbox.servers import S3Server, client

MIB = 1 << 20


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> int:
    """Use the smallest parts that S3 allows, so that a few MiB need several."""
    for name, size in (("PART_BYTES", 5), ("RANGE_BYTES", 5), ("RANGED_READ_MIN_BYTES", 10)):
        monkeypatch.setattr(s3fs, name, size * MIB)
    return 5 * MIB


@pytest.mark.parametrize("size", [10 * MIB, 10 * MIB + 1, 17 * MIB + 13])
async def test_large_bodies_use_parts_and_ranges(moto_server: S3Server, small_parts: int, size: int) -> None:
    body = random.Random(size).randbytes(size)
    mailbox = moto_server.mailbox("parts")
    await mailbox.put("large", body)
    assert await mailbox.get("large", limit=1 << 30) == body
    assert await mailbox.get("large") == body
    with pytest.raises(PayloadTooLarge):
        await mailbox.get("large", limit=size - 1)
    await mailbox.close()
    etag = client(moto_server.endpoint_url).head_object(Bucket=moto_server.bucket, Key="parts/large")["ETag"]
    assert ("-" in etag) == (size > 2 * small_parts)


async def test_part_size_grows_with_the_body(
    moto_server: S3Server, small_parts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(object_mailbox, "MAX_PARTS", 2)
    body = random.Random(1).randbytes(3 * small_parts)
    mailbox = moto_server.mailbox("larger")
    await mailbox.put("large", body)
    assert await mailbox.get("large") == body
    await mailbox.close()
    etag = client(moto_server.endpoint_url).head_object(Bucket=moto_server.bucket, Key="larger/large")["ETag"]
    assert etag.strip('"').endswith("-2")


async def test_server_that_ignores_ranges(small_parts: int) -> None:
    """It sends the whole body for each range."""
    with scripted(in_turn(Reply(body=bytes(3 * small_parts)))) as endpoint:
        mailbox = endpoint.mailbox()
        with pytest.raises(PayloadTooLarge):
            await mailbox.get("a")
        await mailbox.close()


async def test_large_create_is_one_request(small_parts: int) -> None:
    with scripted(in_turn(Reply())) as endpoint:
        mailbox = endpoint.mailbox()
        await mailbox.create("a", bytes(3 * small_parts))
        await mailbox.close()
    assert [(request.method, request.query) for request in endpoint.requests] == [("PUT", {})]
    assert endpoint.requests[0].headers["if-none-match"] == "*"


def uploading(request: Request) -> Reply:
    """A server on which the second part always fails."""
    if request.method == "POST":
        return Reply(body=b"<R><UploadId>upload-1</UploadId></R>")
    return Reply(503, "SlowDown") if request.query.get("partNumber") == "2" else Reply()


async def test_failed_upload_is_aborted(small_parts: int) -> None:
    with scripted(uploading) as endpoint:
        mailbox = endpoint.mailbox()
        with pytest.raises(MailboxUnavailable):
            await mailbox.put("a", bytes(3 * small_parts))
        await mailbox.close()
    aborted = [request for request in endpoint.requests if request.method == "DELETE"]
    assert [request.query for request in aborted] == [{"uploadId": "upload-1"}]


async def test_cancelled_upload_is_aborted(small_parts: int) -> None:
    def slow(request: Request) -> Reply:
        reply = uploading(request)
        return Reply(body=reply.body, silence=0.3) if request.query.get("partNumber") else reply

    with scripted(slow) as endpoint:
        mailbox = endpoint.mailbox()
        upload = asyncio.ensure_future(mailbox.put("a", bytes(3 * small_parts)))
        while not any(request.query.get("partNumber") for request in endpoint.requests):
            await asyncio.sleep(0.01)
        upload.cancel()
        with pytest.raises(asyncio.CancelledError):
            await upload
        await mailbox.close()
    assert [request.query for request in endpoint.requests if request.method == "DELETE"] == [{"uploadId": "upload-1"}]


async def put_once_ready(mailbox: Mailbox, body: bytes) -> None:
    """Store an object. On a busy machine the server returns 500 until it has created a volume."""
    for _ in range(20):
        with contextlib.suppress(MailboxUnavailable):
            return await mailbox.put("warm", body)
        await asyncio.sleep(0.5)
    raise AssertionError("the server never accepted the object")


async def test_cancelled_put_leaves_no_empty_object(seaweedfs_server: S3Server) -> None:
    """With "Expect: 100-continue", SeaweedFS would store an empty object."""
    body = bytes(2 * MIB)
    mailbox = seaweedfs_server.mailbox("cut")
    await put_once_ready(mailbox, body)
    for turn in range(30):
        call = asyncio.ensure_future(mailbox.put(f"k/{turn}", body))
        await asyncio.sleep(turn / 2000)
        call.cancel()
        await asyncio.gather(call, return_exceptions=True)
    await asyncio.sleep(0.2)
    sizes = {entry.size async for entry in mailbox.list("k/")}
    assert sizes <= {len(body)}
    await mailbox.close()


async def test_foreign_keys_do_not_break_a_listing(moto_server: S3Server) -> None:
    s3 = client(moto_server.endpoint_url)
    for key in ("a//b", "leases/", "ä", "a b", ".hidden", "\x01", "ok"):
        s3.put_object(Bucket=moto_server.bucket, Key=f"foreign/{key}", Body=b"1")
    mailbox = moto_server.mailbox("foreign")
    assert [entry.key async for entry in mailbox.list("")] == ["ok"]
    await mailbox.close()


async def test_throttled_requests_wait_as_long_as_the_store_asks() -> None:
    with scripted(lambda _: Reply(429, headers={"retry-after": "3600"})) as endpoint:
        mailbox = endpoint.mailbox()
        for request in (mailbox.get, mailbox.delete, lambda key: mailbox.put(key, b"1")):
            with pytest.raises(MailboxThrottled) as raised:
                await request("a")
            assert raised.value.seconds == 3600
        await mailbox.close()
    assert [one.method for one in endpoint.requests] == ["GET", "DELETE", "PUT"]


def test_mailbox_serves_one_event_loop_after_another() -> None:
    with scripted(in_turn(Reply(body=b"body"))) as endpoint, asyncio.Runner() as first, asyncio.Runner() as second:
        mailbox = endpoint.mailbox()
        assert first.run(mailbox.get("a")) == b"body"
        first.run(mailbox._transport.close())  # only avoids aiohttp's warning
        first.close()
        assert second.run(mailbox.get("a")) == b"body"
        second.run(mailbox.close())
