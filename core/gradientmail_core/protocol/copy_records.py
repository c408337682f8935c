"""Records that point to a full copy of a fragment's parameters, in a shared job.

Usually the next commit names such a copy. But that commit may be minutes away, or never come.

Created once, and never changed or deleted::

    full/{round:010d}       the payload with all parameters that this round has committed

The payload is deleted like any other of its round, so a record doesn't prove that it is still there.
"""

from dataclasses import dataclass

from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.keys import FULL, is_blob_key, parse_blob_round
from gradientmail_core.protocol.records import MAX_RECORD_BYTES, Manifest, Section
from gradientmail_core.protocol.strict_json import Name, Rejected, Sha256, Text, canonical_json, decode
from gradientmail_core.utils.clock import Clock


@dataclass(frozen=True, slots=True)
class _CopyRecord:
    """It needs no nonce, because it doesn't matter which node has written it."""

    run: str
    key: Text
    sha256: Sha256
    codec: Name


def copy_record_key(round: int) -> str:
    """Return the key of the record that points to a full copy of the parameters committed in a round."""
    return f"{FULL}{round:010d}"


def encode_copy_record(run: str, copy: Section) -> bytes:
    """Return the canonical JSON of a record that points to a full copy of a fragment's parameters."""
    return canonical_json(_CopyRecord(run, copy.key, copy.sha256, copy.codec))


async def record_copy(mailbox: Mailbox, clock: Clock, run: str, copy: Section) -> bool:
    """Create the record that points readers to an uploaded full copy of a fragment's parameters.

    Returns:
        True if the record of the copy's round names this copy, and False if the round already has another record.
    """
    key = copy_record_key(parse_blob_round(copy.key) or 0)
    return isinstance(await create_once(mailbox, clock, key, encode_copy_record(run, copy)), Created)


async def read_copy_record(mailbox: Mailbox, manifest: Manifest, round: int) -> Section | None:
    """Look up where a full copy of the parameters that a round has committed is stored.

    Returns None if the round has no valid record of a copy, or if the run isn't a shared job. The payload itself isn't
    read, and may have been deleted.
    """
    body = await bounded_get(mailbox, copy_record_key(round), MAX_RECORD_BYTES) if manifest.splits_work else None
    if body is None:
        return None
    copy = decode(body, _CopyRecord, MAX_RECORD_BYTES, run=manifest.run)
    if isinstance(copy, Rejected) or not is_blob_key(copy.key) or parse_blob_round(copy.key) != round:
        return None
    return Section("copy", copy.key, copy.sha256, copy.codec)
