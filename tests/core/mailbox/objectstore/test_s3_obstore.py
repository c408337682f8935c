"""Requests through botocore; test_client_library_choice.py and test_s3_bucket.py cover the rest of this backend."""

import pytest

from gradientmail_core.mailbox.base import MailboxThrottled
from gradientmail_core.mailbox.urls import Backend
from tests.core.mailbox.objectstore.scripted import Reply, scripted
from tests.core.mailbox.servers import S3Server, client

FOREIGN_KEYS = ("foreign/a//b", "foreign/leases/", "foreign/ä", "foreign/a b", "foreign/.hidden", "foreign/\x01")


@pytest.mark.parametrize("backend", ["obstore", "s3fs"])
async def test_foreign_keys_do_not_break_a_listing(moto_server: S3Server, backend: Backend) -> None:
    s3 = client(moto_server.endpoint_url)
    for key in (*FOREIGN_KEYS, "foreign/ok"):
        s3.put_object(Bucket=moto_server.bucket, Key=key, Body=b"1")
    mailbox = moto_server.mailbox("foreign", backend)
    assert [entry.key async for entry in mailbox.list("")] == ["ok"]
    await mailbox.close()


async def test_throttled_requests_wait_as_long_as_the_store_asks() -> None:
    with scripted(lambda _: Reply(429, headers={"retry-after": "3600"})) as endpoint:
        mailbox = endpoint.mailbox("obstore")
        for request in (mailbox.get, mailbox.delete, lambda key: mailbox.put(key, b"1")):
            with pytest.raises(MailboxThrottled) as raised:
                await request("a")
            assert 3000 < raised.value.seconds <= 3600
        await mailbox.close()
    assert [one.method for one in endpoint.requests] == ["GET", "HEAD", "DELETE", "PUT"]
