"""Listings, settings and unfinished uploads of a bucket."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest
from botocore.exceptions import ClientError
from botocore.parsers import ResponseParserError

from gradientmail_core.mailbox import Entry, open_mailbox
from gradientmail_core.mailbox.objectstore import ObjectMailbox
from gradientmail_core.mailbox.objectstore.s3_bucket import find_unfinished_uploads, list_pages, read_bucket_info
from gradientmail_core.mailbox.objectstore.s3_client import SendS3Request
from gradientmail_core.mailbox.objectstore.s3_credentials import CredentialSource
from gradientmail_core.mailbox.objectstore.s3fs import S3fsTransport
from gradientmail_core.mailbox.store_info import StoreInfo, UnfinishedWrites
from gradientmail_core.mailbox.urls import S3Location
from tests.core.mailbox.objectstore.scripted import (
    Endpoint,
    Reply,
    Request,
    given_credentials,
    in_turn,
    listing_document,
    scripted,
)
from tests.core.mailbox.servers import S3Server, client

DATE = "Mon, 30 Nov 2026 12:00:00 GMT"


@asynccontextmanager
async def requests_to(script: Callable[[Request], Reply]) -> AsyncIterator[tuple[SendS3Request, Endpoint, S3Location]]:
    """A client of an endpoint that answers by ``script``."""
    source = CredentialSource(given_credentials)
    with scripted(script) as endpoint:
        location = S3Location("bucket", "runs/one", endpoint_url=endpoint.url, path_style=True)
        s3 = S3fsTransport(location, source)
        yield s3._request, endpoint, location
        await s3.close()


async def list_entries(document: bytes) -> list[Entry]:
    async with requests_to(in_turn(Reply(body=document))) as (send, _, _):
        return [entry async for page in list_pages(send, "bucket", "run/", "") for entry in page]


async def test_listing_decodes_foreign_keys() -> None:
    keys = ["run/a", "run//b", "run/%C3%A4", "run/a+b%2B", "run/..", "run/%01"]
    document = listing_document(keys).replace(b"<Contents>", b"<EncodingType>url</EncodingType><Contents>", 1)
    entries = await list_entries(document)
    assert [entry.key for entry in entries] == ["run/a", "run//b", "run/ä", "run/a b+", "run/..", "run/\x01"]
    assert entries[0] == Entry("run/a", 1)


async def test_listing_request() -> None:
    replies = in_turn(Reply(body=listing_document(["run/a"], "t +/=")), Reply(body=listing_document(["run/b"])))
    async with requests_to(replies) as (send, endpoint, _):
        pages = [page async for page in list_pages(send, "bucket", "run/", "run/0")]
    assert pages == [[Entry("run/a", 1)], [Entry("run/b", 1)]]
    first, second = (request.query for request in endpoint.requests)
    assert first == {"list-type": "2", "encoding-type": "url", "prefix": "run/", "start-after": "run/0"}
    assert second == first | {"continuation-token": "t +/="}


ENTITY_BOMB = (
    b'<!DOCTYPE a [<!ENTITY a "'
    + b"x" * 1000
    + b'">'
    + b"".join(b'<!ENTITY %c "%s">' % (98 + n, b"&%c;" % (97 + n) * 20) for n in range(8))
    + b"]><a>&i;</a>"
)


@pytest.mark.parametrize(
    "document",
    [b"not xml", b"<a>", b"\xff\xfe", b"<a><Contents><Key>k</Key><Size>many</Size></Contents></a>", ENTITY_BOMB],
    ids=["text", "unfinished", "binary", "size", "bomb"],
)
async def test_malformed_listing(document: bytes) -> None:
    with pytest.raises((ClientError, ResponseParserError)):
        await list_entries(document)


async def read_info(**replies: Reply) -> StoreInfo:
    """The information on a bucket with these settings; the others may not be read."""

    def script(request: Request) -> Reply:
        (setting,) = request.query
        return replies.get(setting.replace("-", "_"), Reply(403, "AccessDenied"))

    async with requests_to(script) as (send, _, location):
        return await read_bucket_info(send, location)


def lifecycle(*rules: str, status: str = "Enabled") -> Reply:
    text = "".join(f"<Rule><ID>r</ID><Status>{status}</Status>{rule}</Rule>" for rule in rules)
    return Reply(body=f'<L xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{text}</L>'.encode())


async def test_unreadable_settings_are_unknown() -> None:
    info = await read_info()
    assert info == StoreInfo(clock_offset=info.clock_offset)


async def test_clock_and_versioning() -> None:
    ahead = format_datetime(datetime.now(UTC) + timedelta(seconds=100), usegmt=True)
    info = await read_info(versioning=Reply(body=b"<V><Status>Enabled</Status></V>", headers={"date": ahead}))
    assert info.versioned is True
    for body, versioned in ((b"<V/>", False), (b"<V><Status>Suspended</Status></V>", False), (b"not xml", None)):
        assert (await read_info(versioning=Reply(body=body))).versioned is versioned


@pytest.mark.parametrize(
    ("rule", "removals"),
    [
        ("<Filter/><Expiration><Days>7</Days></Expiration>", ("rule 'r' deletes objects after 7 days",)),
        (
            "<Prefix>runs/</Prefix><Expiration><Date>2027-01-01T00:00:00Z</Date></Expiration>",
            ("rule 'r' deletes objects on 2027-01-01",),
        ),
        (
            "<Filter><And><Prefix>runs/one/blobs/</Prefix></And></Filter><Transition><Days>1</Days></Transition>",
            ("rule 'r' archives objects after 1 days",),
        ),
        ("<Filter><Prefix>logs/</Prefix></Filter><Expiration><Days>7</Days></Expiration>", ()),
        ("<Filter/><Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>", ()),
        ("<Filter/><NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>", ()),
    ],
)
async def test_lifecycle_rules(rule: str, removals: tuple[str, ...]) -> None:
    info = await read_info(lifecycle=lifecycle(rule))
    assert info.expiration_rules == removals
    assert info.old_versions_expire is ("Noncurrent" in rule)
    assert info.uploads_expire is False


async def test_no_active_lifecycle_rule() -> None:
    disabled = lifecycle("<Expiration><Days>1</Days></Expiration>", status="Disabled")
    assert (await read_info(lifecycle=disabled)).expiration_rules == ()
    assert (await read_info(lifecycle=Reply(404, "NoSuchLifecycleConfiguration"))).expiration_rules == ()
    assert (await read_info(lifecycle=Reply(501, "NotImplemented"))).expiration_rules is None


async def test_object_lock() -> None:
    enabled = Reply(body=b"<O><ObjectLockEnabled>Enabled</ObjectLockEnabled></O>")
    assert (await read_info(object_lock=enabled)).object_lock is True
    assert (await read_info(object_lock=Reply(404, "ObjectLockConfigurationNotFoundError"))).object_lock is False


async def test_settings_of_a_real_server(moto_server: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "a")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "b")
    bucket = "described"
    s3 = client(moto_server.endpoint_url)
    s3.create_bucket(Bucket=bucket)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 3}}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    mailbox = open_mailbox(f"s3://{bucket}/run?endpoint_url={moto_server.endpoint_url}")
    assert isinstance(mailbox, ObjectMailbox)
    info = await mailbox.read_store_info()
    await mailbox.close()
    assert info.versioned is True and info.expiration_rules == ("rule 'old' deletes objects after 3 days",)
    assert info.clock_offset is not None and abs(info.clock_offset) < 30.0


async def test_unfinished_uploads_are_aborted(seaweedfs_server: S3Server) -> None:
    s3, bucket, prefix = client(seaweedfs_server.endpoint_url), seaweedfs_server.bucket, "crashed"
    keys = (f"{prefix}/a", f"{prefix}/b c", "other/c")
    ids = {key: s3.create_multipart_upload(Bucket=bucket, Key=key)["UploadId"] for key in keys}
    s3.upload_part(Bucket=bucket, Key=keys[0], UploadId=ids[keys[0]], PartNumber=1, Body=b"x" * 1000)
    mailbox = seaweedfs_server.mailbox(prefix)
    assert await mailbox.find_unfinished_writes(3600, remove=True) == UnfinishedWrites(0, 0)
    for remove in (False, True):
        assert await mailbox.find_unfinished_writes(-60, remove=remove) == UnfinishedWrites(2, 1000)
    assert await mailbox.find_unfinished_writes(-60, remove=True) == UnfinishedWrites(0, 0)
    await mailbox.close()
    left = [upload["Key"] for upload in s3.list_multipart_uploads(Bucket=bucket).get("Uploads", [])]
    assert "other/c" in left and not any(key.startswith(prefix) for key in left)


def upload_script(date: str) -> Callable[[Request], Reply]:
    """An upload that began at 11:59 and has a part of 5 bytes and one of 7."""
    uploads = (
        b'<R xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Upload><Key>run/a</Key><UploadId>1</UploadId>'
        b"<Initiated>2026-11-30T11:59:00.000Z</Initiated></Upload></R>"
    )
    parts = b"<R><Part><Size>5</Size></Part><Part><Size>7</Size></Part></R>"
    return lambda request: Reply(body=uploads if "uploads" in request.query else parts, headers={"date": date})


async def test_upload_age_uses_the_servers_clock() -> None:
    async with requests_to(upload_script(DATE)) as (send, _, _):
        for older_than, found in ((60, UnfinishedWrites(1, 12)), (61, UnfinishedWrites())):
            assert await find_unfinished_uploads(send, "bucket", "run/", older_than, remove=False) == found
        assert await find_unfinished_uploads(send, "bucket", "other/", 0, remove=False) == UnfinishedWrites()


async def test_uploads_without_a_date() -> None:
    async with requests_to(upload_script("yesterday")) as (send, _, _):
        with pytest.raises(ResponseParserError):
            await find_unfinished_uploads(send, "bucket", "run/", 60, remove=True)
