"""Sends a host the files that it lacks.

A large file is compared in pieces at fixed offsets, so only changed pieces travel, and a cut transfer continues.
"""

import json
import os
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from typing import Final, NamedTuple

from gradientmail_core.errors import GradientMailError
from gradientmail_core.hosts.agent.files.file_calls import digest_piece
from gradientmail_core.hosts.files.listing import File, Listing
from gradientmail_core.ssh.link import Link, Message

PIECE_BYTES: Final = 1 << 21
"""The size of one call over the link. :data:`PIECES_UNDER_WAY` of them fill it."""
PIECES_UNDER_WAY: Final = 3
MOST_FILES: Final = 1000
"""The most files in one call, so that their names fit into its head."""
COMPARED_PIECES: Final = 32
"""The host hashes this many pieces of a file in one call, which takes it less than a second."""
_SAMPLE_BYTES: Final = 1 << 16
"""This much of each call is compressed as a trial."""


class _Batch(NamedTuple):
    """The file data of one call to a host.

    Attributes:
        pieces: The file name, the offset and the length of each piece.
        body: The bytes of all pieces, one after the other.
        finished_sizes: The size, by name, of each file that is complete after this call.
        size: The bytes of the body, and of the pieces that were skipped because the host has them.
    """

    pieces: list[tuple[str, int, int]]
    body: bytes
    finished_sizes: dict[str, int]
    size: int


class Transfer:
    """Sends one host the files of a listing that it lacks.

    The constructor asks the host what it lacks, and the host then clears away all files that the listing lacks.
    :meth:`send` does the transfer.

    Args:
        link: The link to the host's agent.
        listing: All files that the host should have.
        show: Gets the bytes sent so far, and their total.

    Attributes:
        missing: The files that the host lacks or has in another version, by their names there.
        size: Their total size in bytes.
        aside: The host's folder, relative to ours, to which it has moved what the last script wrote; None for nothing.
    """

    def __init__(self, link: Link, listing: Listing, show: Callable[[int, int], None]) -> None:
        self._link = link
        self._show = show
        wanted = {name: [file.version, file.size, file.modified, file.mode] for name, file in listing.files.items()}
        reply = link.ask("compare", zlib.compress(json.dumps([listing.list_folders(), wanted]).encode(), 1))
        missing_names = set(json.loads(zlib.decompress(reply.body)))
        self.missing = {name: file for name, file in listing.files.items() if name in missing_names}
        self.size = sum(file.size for file in self.missing.values())
        self.aside: str | None = reply.head["aside"]
        self._sent_bytes = 0
        self._is_stopped = False

    def send(self) -> None:
        """Send the missing files, in batches of which several are in flight at a time. Blocks until done.

        A file that was deleted since the start is left out.
        """
        files = {
            name: file for name, file in self.missing.items() if file.content is not None or os.path.isfile(file.path)
        }
        under_way = deque[tuple[Future[Message], int, dict[str, int]]]()
        for pieces, body, finished_sizes, size in _make_batches(files, self._link):
            if self._is_stopped:
                raise GradientMailError("The host was stopped.")
            sample = body[:_SAMPLE_BYTES]
            is_compressed = len(zlib.compress(sample, 1)) < len(sample) / 2  # text, but not weights or pictures
            head = {"do": "write", "pieces": pieces, "is_compressed": is_compressed}
            call = self._link.call(Message(head, zlib.compress(body, 1) if is_compressed else body))
            under_way.append((call, size, finished_sizes))
            if len(under_way) > PIECES_UNDER_WAY:
                self._await_batch(*under_way.popleft())
        for call, size, finished_sizes in under_way:
            self._await_batch(call, size, finished_sizes)
        self._link.ask("settle")

    def find_changed(self) -> list[str]:
        """Return the local paths of the sent files that were modified after the launcher had listed them."""
        changed = []
        for file in self.missing.values():
            with suppress(OSError):
                if file.content is None and os.stat(file.path).st_mtime_ns != file.modified:
                    changed.append(file.path)
        return changed

    def stop(self) -> None:
        """Abort the transfer from another thread: :meth:`send` raises before its next call."""
        self._is_stopped = True

    def _await_batch(self, call: Future[Message], size: int, finished_sizes: dict[str, int]) -> None:
        """Wait until the host has written a batch, tell it which files are complete now, and show the progress.

        Args:
            call: The future reply to the batch's call.
            size: The bytes that the batch stands for.
            finished_sizes: The size, by name, of each file that is complete after this batch.
        """
        call.result()
        if finished_sizes:
            self._link.ask("accept", json.dumps(finished_sizes).encode())
        self._sent_bytes += size
        self._show(self._sent_bytes, self.size)


def list_digests(ask: Callable[..., Message], name: str, size: int) -> Iterator[str]:
    """Yield the hash of each piece in the first ``size`` bytes of a host's file, as far as it has any.

    Args:
        ask: Makes a call to the host, like :meth:`Link.ask`. It is used only when further hashes are needed.
        name: The file's name on the host.
        size: The size of this computer's file.
    """
    offsets = range(0, size, PIECE_BYTES)
    for first in range(0, len(offsets), COMPARED_PIECES):
        asked = list(offsets[first : first + COMPARED_PIECES])
        digests = ask("digest", name=name, offsets=asked, count=PIECE_BYTES).head["digests"]
        yield from digests
        if len(digests) < len(asked):
            return


def _make_batches(files: dict[str, File], link: Link) -> Iterator[_Batch]:
    """Read files, and yield their contents in batches of a few megabytes. A file that was deleted is skipped.

    Small files share a batch, and a large file is spread over several. Pieces of a large file that the host has already
    are left out, so that it continues after a cut.
    """
    pieces = []
    body = bytearray()
    finished_sizes: dict[str, int] = {}
    size = 0
    for name, file in files.items():
        offset = 0
        # Asking costs a round trip, during which nothing is sent.
        is_large = file.size > PIECES_UNDER_WAY * PIECE_BYTES
        digests = list_digests(link.ask, name, file.size if is_large else 0)
        with suppress(FileNotFoundError):
            for piece in _read_pieces(file):
                digest = next(digests, None)
                if digest is None or digest != digest_piece(piece):
                    pieces.append((name, offset, len(piece)))
                    body += piece
                offset += len(piece)
                size += len(piece)
                if len(body) >= PIECE_BYTES or len(pieces) >= MOST_FILES or size >= COMPARED_PIECES * PIECE_BYTES:
                    yield _Batch(pieces, bytes(body), finished_sizes, size)
                    pieces = []
                    body = bytearray()
                    finished_sizes = {}
                    size = 0
            finished_sizes[name] = offset
    if finished_sizes:
        yield _Batch(pieces, bytes(body), finished_sizes, size)


def _read_pieces(file: File) -> Iterator[bytes]:
    """Yield a file's bytes in at least one piece: its content from the listing, or else pieces from the disk."""
    if file.content is not None:
        yield file.content
        return
    with open(file.path, "rb") as source:
        yield source.read(PIECE_BYTES)  # an empty file has one, too
        while piece := source.read(PIECE_BYTES):
            yield piece
