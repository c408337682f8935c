"""Requests about an S3 bucket as a whole: listings, settings and unfinished uploads."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from email.utils import parsedate_to_datetime

from botocore.exceptions import BotoCoreError, ClientError
from botocore.parsers import ResponseParserError

from gradientmail_core.mailbox.base import Entry
from gradientmail_core.mailbox.objectstore.s3_client import S3Response, SendS3Request, Untyped
from gradientmail_core.mailbox.objectstore.server_clock import parse_clock_offset
from gradientmail_core.mailbox.store_info import StoreInfo, UnfinishedWrites
from gradientmail_core.mailbox.urls import S3Location

_NOT_CONFIGURED_CODES = frozenset({"NoSuchLifecycleConfiguration", "ObjectLockConfigurationNotFoundError"})


async def list_pages(send: SendS3Request, bucket: str, prefix: str, after: str) -> AsyncIterator[Sequence[Entry]]:
    """Yield pages of the S3 objects whose path starts with ``prefix`` and is greater than ``after``."""
    query = {"Bucket": bucket, "Prefix": prefix} | ({"StartAfter": after} if after else {})
    while True:
        page = await _send(send, "list_objects_v2", **query)
        yield [_parse_entry(item) for item in page.get("Contents", ())]
        token = page.get("NextContinuationToken")
        if not page.get("IsTruncated") or not token:
            return
        query["ContinuationToken"] = token


async def find_unfinished_uploads(
    send: SendS3Request, bucket: str, prefix: str, older_than: float, remove: bool
) -> UnfinishedWrites:
    """Count the unfinished multipart uploads below ``prefix`` that began at least ``older_than`` seconds ago.

    With ``remove``, also abort them. Finds at most a thousand uploads per call, and counts the bytes of the first
    thousand parts of each.
    """
    listing = await _send(send, "list_multipart_uploads", Bucket=bucket, Prefix=prefix)
    try:
        now = parsedate_to_datetime(_get_date(listing))  # both times are the server's: clocks may differ
    except (TypeError, ValueError) as error:
        raise ResponseParserError("The response has no date.") from error
    begun_before = now - timedelta(seconds=older_than)

    size = 0
    count = 0
    for upload in listing.get("Uploads", ()):
        if not upload["Key"].startswith(prefix) or upload.get("Initiated", begun_before) > begun_before:
            continue
        target = {"Bucket": bucket, "Key": upload["Key"], "UploadId": upload["UploadId"]}
        parts = await _send(send, "list_parts", **target)
        # Older versions of SeaweedFS list no start, so the first part stands for it.
        first_part_at = min((part.get("LastModified", now) for part in parts.get("Parts", ())), default=now)
        if upload.get("Initiated", first_part_at) > begun_before:
            continue
        size += sum(part["Size"] for part in parts.get("Parts", ()))
        count += 1
        if remove:
            await _send(send, "abort_multipart_upload", **target)
    return UnfinishedWrites(count, size)


async def read_bucket_info(send: SendS3Request, location: S3Location) -> StoreInfo:
    """Read the bucket's versioning, lifecycle rules and object lock, and its servers' clock.

    A setting stays None if it can't be read: credentials that may use a bucket often may not read its settings, and
    some stores lack some of them.
    """
    (versioning, date), (lifecycle, _), (lock, _) = await asyncio.gather(
        _read_setting(send, "get_bucket_versioning", location.bucket),
        _read_setting(send, "get_bucket_lifecycle_configuration", location.bucket),
        _read_setting(send, "get_object_lock_configuration", location.bucket),
    )
    object_lock = None
    if lock is not None:
        object_lock = lock.get("ObjectLockConfiguration", {}).get("ObjectLockEnabled") == "Enabled"
    info = StoreInfo(
        clock_offset=parse_clock_offset(date),
        versioned=None if versioning is None else versioning.get("Status") == "Enabled",
        object_lock=object_lock,
    )
    return info if lifecycle is None else _add_lifecycle_rules(info, lifecycle, location)


async def _read_setting(send: SendS3Request, operation: str, bucket: str) -> tuple[S3Response | None, str]:
    """Read one setting of a bucket with botocore's ``operation``, such as ``get_bucket_versioning``.

    Returns:
        The setting and the response's ``Date`` header. The setting is empty if it isn't configured, and None if it
        can't be read. The date is empty without a response.
    """
    try:
        response = await _send(send, operation, Bucket=bucket)
        return response, _get_date(response)
    except ClientError as error:
        is_unset = error.response.get("Error", {}).get("Code") in _NOT_CONFIGURED_CODES
        return ({} if is_unset else None), _get_date(error.response)
    except (BotoCoreError, ResponseParserError, OSError):
        return None, ""


def _add_lifecycle_rules(info: StoreInfo, lifecycle: S3Response, location: S3Location) -> StoreInfo:
    """Return ``info`` with the effects of the bucket's lifecycle rules that apply to the mailbox."""
    rules = [rule for rule in lifecycle.get("Rules", ()) if _covers_mailbox(rule, location)]
    return replace(
        info,
        old_versions_expire=any("NoncurrentVersionExpiration" in rule for rule in rules),
        uploads_expire=any("AbortIncompleteMultipartUpload" in rule for rule in rules),
        expiration_rules=tuple(text for rule in rules for text in _describe_removals(rule)),
    )


def _covers_mailbox(rule: Mapping[str, Untyped], location: S3Location) -> bool:
    """Return True if a lifecycle rule is enabled, and its prefix overlaps the mailbox's.

    Conditions on tags and sizes are ignored.
    """
    rule_filter = rule.get("Filter", {})
    rule_prefix = rule_filter.get("Prefix") or rule_filter.get("And", {}).get("Prefix") or rule.get("Prefix") or ""
    root = f"{location.prefix}/" if location.prefix else ""
    return rule.get("Status") == "Enabled" and (root.startswith(rule_prefix) or rule_prefix.startswith(root))


def _describe_removals(rule: Mapping[str, Untyped]) -> Iterator[str]:
    """Yield a description of each action of a lifecycle rule that deletes or archives current objects."""
    name = str(rule.get("ID") or "without a name")[:80]
    actions = [("deletes", rule.get("Expiration", {}))]
    actions += [("archives", transition) for transition in rule.get("Transitions", ())]
    for verb, action in actions:
        if "Days" in action:
            yield f"rule {name!r} {verb} objects after {action['Days']} days"
        elif isinstance(date := action.get("Date"), datetime):
            yield f"rule {name!r} {verb} objects on {date:%Y-%m-%d}"


async def _send(send: SendS3Request, operation: str, **arguments: object) -> S3Response:
    """Send one S3 request and return the response. Raises :class:`ResponseParserError` if that is malformed."""
    try:
        return await send(operation, **arguments)
    except ValueError as error:  # botocore converts numbers and times without checking them
        raise ResponseParserError("The response is malformed.") from error


def _get_date(response: Mapping[str, Untyped]) -> str:
    """Return the ``Date`` header of a botocore response, or an empty string if it has none."""
    return str(response.get("ResponseMetadata", {}).get("HTTPHeaders", {}).get("date", ""))


def _parse_entry(item: Mapping[str, Untyped]) -> Entry:
    """Convert one item of an S3 listing to an :class:`Entry` with the object's full path."""
    modified = item.get("LastModified")
    return Entry(item.get("Key", ""), item.get("Size", 0), modified.timestamp() if modified else None)
