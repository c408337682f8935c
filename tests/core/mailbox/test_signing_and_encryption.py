import os
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradientmail_core.mailbox.signing_and_encryption import (
    FRAME_BYTES,
    SealingKeys,
    count_content_bytes,
    expand_key,
    max_sealed_bytes,
    seal,
    tag_name,
    unseal,
)

SIGNED = expand_key(b"s" * 32, encrypted=False)
ENCRYPTED = expand_key(b"s" * 32, encrypted=True)
BOTH = pytest.mark.parametrize("keys", [SIGNED, ENCRYPTED], ids=["signed", "encrypted"])
KEY = "commits/000000/0000000002-0"


def test_names_are_tagged() -> None:
    tags = {tag_name(SIGNED, KEY), tag_name(SIGNED, KEY + "0"), tag_name(expand_key(b"t" * 32, encrypted=False), KEY)}
    assert len(tags) == 3 and all(len(tag) == 16 for tag in tags)


@BOTH
@pytest.mark.parametrize("size", [0, 1, 100, FRAME_BYTES - 1, FRAME_BYTES, FRAME_BYTES + 1, 2 * FRAME_BYTES])
def test_content_survives(keys: SealingKeys, size: int) -> None:
    body = os.urandom(size)
    sealed = seal(keys, KEY, body)
    assert unseal(keys, KEY, sealed) == body
    assert count_content_bytes(keys, len(sealed)) == size and len(sealed) <= max_sealed_bytes(size)
    assert unseal(keys, "commits/000000/0000000003-0", sealed) is None, "moved to another key"


@BOTH
@given(position=st.integers(0, 131), flip=st.integers(1, 255))
def test_altered_content_is_rejected(keys: SealingKeys, position: int, flip: int) -> None:
    sealed = bytearray(seal(keys, KEY, b"x" * 100))
    sealed[position] ^= flip
    assert unseal(keys, KEY, sealed) is None


@BOTH
def test_truncated_content_is_rejected(keys: SealingKeys) -> None:
    sealed = bytes(seal(keys, KEY, b"x" * 100))
    assert all(unseal(keys, KEY, sealed[:size]) is None for size in range(len(sealed)))
    assert unseal(keys, KEY, sealed + b"x") is None


def test_frames_can_not_be_moved_or_left_out() -> None:
    sealed = bytes(seal(ENCRYPTED, KEY, os.urandom(3 * FRAME_BYTES)))
    salt, size = sealed[:32], FRAME_BYTES + 16
    frames = [sealed[start : start + size] for start in range(32, len(sealed), size)]
    assert unseal(ENCRYPTED, KEY, salt + b"".join(frames)) is not None
    for order in ((0, 1), (1, 0, 2), (0, 1, 1, 2), (2,), (0, 2)):
        assert unseal(ENCRYPTED, KEY, salt + b"".join(frames[index] for index in order)) is None


def test_equal_contents_are_encrypted_differently() -> None:
    first, second = (bytes(seal(ENCRYPTED, KEY, b"x" * 1000)) for _ in range(2))
    assert first != second and b"x" * 4 not in first


def test_signed_only_key_can_not_read_encrypted_content() -> None:
    sealed = seal(ENCRYPTED, KEY, b"x")
    assert unseal(replace(ENCRYPTED, encryption=None), KEY, sealed) is None
