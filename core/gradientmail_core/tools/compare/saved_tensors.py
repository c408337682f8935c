"""Checksums of the tensors in a saved file, for any memory layout. Nothing in the file is executed."""

import json
import math
import re
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from gradientmail_core.tools.compare.pickle_outline import PickledObject, read_outline
from gradientmail_core.tools.compare.record import SavedFile, SavedTensor

UNREADABLE: Final = (
    OSError,
    EOFError,
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    zipfile.BadZipFile,
)
"""What reading raises for a file that is damaged, or has another format."""
REPORTS: Final = re.compile(rb"\x89PNG|\xff\xd8\xff|GIF8|RIFF|%PDF|SQLite format|:W&B|.{,32}brain\.Event", re.DOTALL)
"""Matches the start of pictures, sounds and the logs of trackers, which hold no model."""
GENERATOR_TYPES: Final = frozenset({"ByteStorage", "U8", "U32"})
"""PyTorch and MLX keep a random state as one row of these types."""
CHUNK_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class _View:
    """The layout of a saved PyTorch tensor in a storage of ``count`` elements. All sizes count elements."""

    count: int
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]

    def is_part(self) -> bool:
        """Return whether the tensor is a slice of its storage, or has another order. An expanded one is neither."""
        contiguous_strides = tuple(math.prod(self.shape[axis + 1 :]) for axis in range(len(self.shape)))
        is_whole = self.strides == contiguous_strides and math.prod(self.shape) == self.count
        return 0 < math.prod(self.shape) <= self.count and not is_whole

    def digest(self, storage: bytes) -> int:
        """Return the CRC-32 of the tensor's values in row-major order, given the bytes of its storage."""
        element_bytes = len(storage) // self.count
        strides = [element_bytes * stride for stride in self.strides]
        return zlib.crc32(
            np.ndarray(self.shape, f"V{element_bytes}", storage, element_bytes * self.offset, strides).tobytes()
        )


def read_file(path: Path) -> SavedFile:
    """Return the checksums of a file's tensors if it is one of PyTorch or safetensors, or else that of its bytes."""
    status = path.stat()
    with suppress(*UNREADABLE):
        tensors = list(_read_safetensors(path) if path.suffix == ".safetensors" else _read_archive(path))
        checksums = frozenset(tensor.checksum for tensor, _ in tensors)
        common = frozenset(tensor for tensor, may_differ in tensors if not may_differ)
        return SavedFile(status.st_mtime, checksums, status.st_size, common)
    return SavedFile(status.st_mtime, size=status.st_size, unread_checksum=_digest_unknown(path))


def _is_bookkeeping(shape: tuple[int, ...], type_name: str) -> bool:
    """Return whether a tensor is a single number, such as a loss, a count or a time, or a random state."""
    return math.prod(shape) <= 1 or (len(shape) == 1 and type_name in GENERATOR_TYPES)


def _read_safetensors(path: Path) -> Iterator[tuple[SavedTensor, bool]]:
    """Yield each tensor of a safetensors file, and whether each machine may have its own."""
    with path.open("rb") as file:
        header_length = min(int.from_bytes(file.read(8), "little"), path.stat().st_size)
        header = json.loads(file.read(header_length))
        header.pop("__metadata__", None)
        for name, entry in sorted(header.items(), key=lambda item: item[1]["data_offsets"]):
            start, end = entry["data_offsets"]
            shape = tuple(entry["shape"])
            yield SavedTensor(name, shape, zlib.crc32(file.read(end - start))), _is_bookkeeping(shape, entry["dtype"])


def _read_archive(path: Path) -> Iterator[tuple[SavedTensor, bool]]:
    """Yield each tensor of a ``torch.save`` file, and whether each machine may have its own."""
    with zipfile.ZipFile(path) as archive:
        [pickle_name] = [name for name in archive.namelist() if name.endswith("/data.pkl")]
        content = read_outline(archive.read(pickle_name))
        read_storage = lru_cache(1)(archive.read)  # all weights may be slices of one storage
        for name, value, is_in_optimizer in _walk(content):
            match value:
                case (
                    ("storage", str(kind), str(key), _, int(count)),
                    int(offset),
                    tuple(shape),
                    tuple(strides),
                    *_,
                ):
                    view = _View(count, offset, shape, strides)
                    member = archive.getinfo(f"{pickle_name.removesuffix('.pkl')}/{key}")
                    # Most tensors are a whole storage, whose checksum the archive lists.
                    checksum = view.digest(read_storage(member.filename)) if view.is_part() else member.CRC
                    may_differ = is_in_optimizer or _is_bookkeeping(view.shape, kind)
                    yield SavedTensor(name, view.shape, checksum), may_differ


def _walk(content: object) -> Iterator[tuple[str, object, bool]]:
    """Yield each value of a pickle with the keys that lead to it, and whether it is part of an optimizer's state."""
    pending: list[tuple[str, Any, bool]] = [("", content, False)]
    seen = set()
    while pending:
        name, value, is_in_optimizer = pending.pop()
        if (id(value), is_in_optimizer) in seen:
            continue
        seen.add((id(value), is_in_optimizer))
        yield name, value, is_in_optimizer

        children: list[tuple[str, object]] = []
        if isinstance(value, PickledObject):
            is_in_optimizer |= {"state", "param_groups"} <= value.entries.keys()  # the format of all PyTorch optimizers
            children = [(name, item) for item in value.parts]
            children += [(f"{name}.{key}".lstrip("."), item) for key, item in value.entries.items()]
        elif isinstance(value, tuple):
            children = [(name, item) for item in value]
        pending += [(key, item, is_in_optimizer) for key, item in children]


def _digest_unknown(path: Path) -> int | None:
    """Return a checksum of a file in an unknown format; None if it is text, a picture or a log, or can't be opened."""
    with suppress(OSError, zipfile.BadZipFile), path.open("rb") as file:
        start = file.read(CHUNK_BYTES)
        if b"\0" not in start or REPORTS.match(start):
            return None
        if start.startswith(b"PK\3\4"):  # an archive's own bytes include the time
            with zipfile.ZipFile(path) as archive:
                return zlib.crc32(repr(sorted(member.CRC for member in archive.infolist())).encode())
        checksum = zlib.crc32(start)
        for chunk in iter(partial(file.read, CHUNK_BYTES), b""):
            checksum = zlib.crc32(chunk, checksum)
        return checksum
    return None
