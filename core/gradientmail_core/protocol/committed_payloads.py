"""Upload and download the payloads that records name: parameters, outer state, and long lists of participants."""

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox.base import Body, Mailbox
from gradientmail_core.protocol.create_once import bounded_get, get_payload
from gradientmail_core.protocol.keys import blob_key, participants_key
from gradientmail_core.protocol.records import (
    MAX_PARTICIPANTS_BYTES,
    RoundRecord,
    Section,
    SectionName,
    digest,
    encode_participants,
    has_too_many_listed,
    restore_participants,
    shorten_record,
)
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.protocol.upload_compression import Compression, PayloadUploader
from gradientmail_core.tensors.codec_buffers import wire_codec
from gradientmail_core.tensors.codecs import Codec, get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment, is_plain_fp32
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.payload import Malformed, encode_payload, max_payload_bytes, parse_payload
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.tensors.zstd_compression import decompress_if_needed
from gradientmail_core.utils import large_arrays
from gradientmail_core.utils.clock import Clock


async def store_participants(mailbox: Mailbox, record: RoundRecord) -> RoundRecord:
    """Return a round's record in the form to commit, with its lists of snapshots shortened if necessary.

    If the record has too many participants or refusals, the complete lists are uploaded as a separate object, which the
    shortened record names. Any other record is returned unchanged.
    """
    if not has_too_many_listed(record):
        return record
    body = encode_participants(record)
    sha256 = digest(body)
    key = participants_key(record.round, record.node, content_digest("participants", sha256))
    await mailbox.put(key, body)
    return shorten_record(record, Section("participants", key, sha256, "JSON"))


async def load_participants(mailbox: Mailbox, record: RoundRecord) -> RoundRecord | Rejected:
    """Return a round's record with its complete lists of merged and refused snapshots.

    If the record holds only the start of the lists, they are downloaded. The result is :class:`Rejected` if that object
    is missing or invalid.
    """
    if record.participants_section is None:
        return record
    body = await bounded_get(mailbox, record.participants_section.key, MAX_PARTICIPANTS_BYTES)
    return Rejected("missing") if body is None else restore_participants(record, body)


async def put_section(
    mailbox: Mailbox,
    clock: Clock,
    name: SectionName,
    round: int,
    node: str,
    layout: FragmentLayout,
    values: FlatArray | InMemoryFragment,
    *,
    codec: str = "F32",
    uploader: PayloadUploader | None = None,
    compression: Compression | None = None,
    has_checksum: bool = False,
) -> Section:
    """Encode and upload one payload of a commit, and return the :class:`Section` that names it in the record.

    Encoding and compression run on the compute thread. A ``"change"`` takes turns with the other uploads that a round
    waits for; any other payload is uploaded at once.

    Args:
        name: What the payload contains, such as ``"parameters"``.
        node: The uploading node. Its name, the round and the data's digest make up the key.
        values: The fragment's values, in fp32 or already encoded with ``codec``.
        codec: The name of the number format to store.
        uploader: The node's connection, which measures its speed. By default, a new one is used.
        compression: When to compress with zstd; None for never.
        has_checksum: Name the data by its checksum instead of its sha256. Only a ``"change"`` may have one.
    """
    uploader = uploader or PayloadUploader()
    wire_format = _find_codec(name, layout, codec)

    def encode() -> tuple[Body, bool, str]:
        """Return the bytes to upload, whether they are compressed, and the sha256 of the uncompressed data."""
        plain, sha256 = encode_section(name, layout, wire_format, values, has_checksum=has_checksum)
        body = uploader.compress_body(plain, wire_format, compression)
        return body, body is not plain, sha256

    body, is_compressed, sha256 = await clock.compute(encode)
    key = blob_key(round, node, content_digest(name, sha256), compressed=is_compressed)
    upload = uploader.upload_in_turn if name == "change" else uploader.upload
    await upload(mailbox, clock, key, body)
    return Section(name, key, sha256, wire_format.name)


def _find_codec(name: SectionName, layout: FragmentLayout, codec: str) -> Codec:
    """Look up the codec of a section by its name. For a ``"change"``, it keeps the fragment's buffers in fp32."""
    return wire_codec(layout, codec) if name == "change" else get_codec(codec)


def content_digest(name: SectionName, sha256: str) -> str:
    """Return the digest to put into a payload's key, given the sha256 of its data.

    For ``"parameters"``, that is the sha256 itself. For other sections, it also depends on the section's name.
    """
    # Two sections of a round may hold the same numbers, such as zeros, and still need different keys.
    return sha256 if name == "parameters" else digest(f"{name}/{sha256}")


def encode_section(
    name: str, layout: FragmentLayout, codec: Codec, values: FlatArray | InMemoryFragment, *, has_checksum: bool = False
) -> tuple[Body, str]:
    """Encode a fragment's values as a safetensors file whose metadata has the section's ``name``.

    Returns:
        The file's bytes, and the digest of its data without the header: the sha256, unless it ``has_checksum``.
    """
    digests: list[str] = []

    def make_metadata(sha256: str) -> dict[str, str]:
        digests.append(sha256)
        return {"section": name}

    body = encode_payload(layout, codec, values, make_metadata, has_checksum=has_checksum)
    return body, digests[-1]


async def get_section(mailbox: Mailbox, clock: Clock, section: Section, layout: FragmentLayout) -> FlatArray | Rejected:
    """Download a committed payload of a fragment, check its digest, and decode it to a flat fp32 array.

    Returns :class:`Rejected` with the reason if the payload is missing or invalid.
    """
    encoded = await get_encoded_section(mailbox, clock, section, layout)
    if isinstance(encoded, Rejected):
        return encoded
    if is_plain_fp32(encoded.codec):
        return encoded.parts[0].view("<f4")
    return await clock.compute(lambda: encoded.read(0, layout.size, large_arrays.empty(layout.size)))


async def get_encoded_section(
    mailbox: Mailbox, clock: Clock, section: Section, layout: FragmentLayout
) -> InMemoryFragment | Rejected:
    """Download a committed payload of a fragment, check its digest, and return its values still encoded.

    Returns :class:`Rejected` with the reason if the codec is unknown, or the payload is missing or invalid.
    """
    try:
        codec = _find_codec(section.name, layout, section.codec)
    except ConfigurationError:
        return Rejected(f"unknown codec {section.codec[:40]!r}")
    body = await get_payload(mailbox, section.key, max_payload_bytes(layout, codec))
    if body is None:
        return Rejected("missing")
    return await clock.compute(lambda: parse_section(body, section, layout, codec))


def parse_section(body: Body, section: Section, layout: FragmentLayout, codec: Codec) -> InMemoryFragment | Rejected:
    """Decompress and check a downloaded payload, and return its values still encoded.

    Returns :class:`Rejected` if the payload doesn't fit the layout and codec, or its digest isn't the section's.
    """
    plain = decompress_if_needed(body, max_payload_bytes(layout, codec))
    payload = plain if isinstance(plain, Malformed) else parse_payload(plain, layout, codec)
    if isinstance(payload, Malformed):
        return Rejected(payload.reason)
    is_intact = payload.has_digest(section.sha256) if section.name == "change" else payload.sha256 == section.sha256
    if not is_intact:
        return Rejected("its digest differs from the one in the record")
    return InMemoryFragment(codec, payload.parts)
