"""Lists and downloads the files that scripts have written on a host. Nothing that the host says is trusted."""

import json
import os
import re
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import wait
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Final

from gradientmail_core.errors import GradientMailError
from gradientmail_core.hosts.agent.files.file_calls import digest_piece
from gradientmail_core.hosts.agent.files.mirror import FILES, SET_ASIDE
from gradientmail_core.hosts.files.listing import describe_file
from gradientmail_core.hosts.files.transfer import MOST_FILES, PIECE_BYTES, list_digests
from gradientmail_core.ssh.link import Link, Message

CALL_BYTES: Final = 1 << 24
"""The size of one download. Each costs a round trip, which is small beside its transfer."""


class Cancelled(GradientMailError):
    """The time for a host's files is over, or the user doesn't want to wait."""


@dataclass(frozen=True, slots=True)
class Output:
    """A file that a script has written on a host.

    Attributes:
        name: Its name there, relative to our folder.
        size: Its size in bytes.
        modified: Its modification time there, in nanoseconds.
    """

    name: str
    size: int
    modified: int

    @property
    def start(self) -> str | None:
        """The name of the start that has set this file aside; None if it is still where the script wrote it."""
        return self.name.split("/")[1] if self.name.startswith(f"{SET_ASIDE}/") else None

    @property
    def path(self) -> str:
        """The absolute path at which the script would have written this file on this computer."""
        return self.name.removeprefix(FILES if self.start is None else f"{SET_ASIDE}/{self.start}")

    def show(self, project: Path) -> str:
        """Return the path for messages: relative to the project's folder, if the file is in that."""
        return self.path.removeprefix(f"{project}/")


class Outputs:
    """The files that scripts have written in one project's folder on a host.

    Args:
        link: The link to the host's agent or cleaner.
        is_cancelled: Asked while a reply is awaited. If it returns True, the method raises :class:`Cancelled`.

    Attributes:
        free: The bytes that were free on the host's disk at the last :meth:`find`.
    """

    def __init__(self, link: Link, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        self.free = 0
        self._link = link
        self._is_cancelled = is_cancelled

    def find(self, *trees: str, follows_links: bool = False) -> list[Output]:
        """Return the files in ``files`` or ``set-aside`` that only the host has, the smallest first."""
        reply = self._ask("list_outputs", trees=trees, follows_links=follows_links)
        self.free = int(reply.head["free"])
        outputs = [
            Output(name, max(int(size), 0), int(modified))
            for name, (size, modified) in json.loads(zlib.decompress(reply.body)).items()
            if name.partition("/")[0] in trees and name == os.path.normpath(name)  # no name may contain ..
        ]
        return sorted((output for output in outputs if output.path.startswith("/")), key=lambda output: output.size)

    def download(
        self, targets: Mapping[Output, Path], show: Callable[[int, int], None], call_bytes: int = CALL_BYTES
    ) -> Iterator[Output]:
        """Download files to new paths, and yield each one that has arrived whole. Parts of others are deleted.

        Args:
            targets: The path on this computer for each file.
            show: Gets the bytes fetched so far, and their total.
            call_bytes: The size of one download.
        """
        total = sum(output.size for output in targets)
        fetched_bytes = 0
        unfinished = None
        try:
            for pieces in _divide(targets, call_bytes):
                reply = self._ask("read", pieces=[(output.name, offset, count) for output, offset, count in pieces])
                unwritten = memoryview(reply.body)
                for (output, offset, count), received in zip(pieces, reply.head["counts"], strict=True):
                    target = targets[output]
                    if not offset:
                        target.parent.mkdir(parents=True, exist_ok=True)
                    with target.open("ab" if offset else "xb") as file:
                        unfinished = target
                        fetched_bytes += file.write(unwritten[: min(int(received), count)])
                        size = file.tell()
                    unwritten = unwritten[int(received) :]
                    if offset + count == output.size:
                        unfinished = None
                        if size == output.size:
                            yield output
                        else:  # it has shrunk or vanished there
                            target.unlink()
                show(fetched_bytes, total)
        finally:
            if unfinished is not None:
                unfinished.unlink(missing_ok=True)

    def is_here_too(self, output: Output) -> bool:
        """Return whether this computer has the same bytes at the same path, as with the final model of a job."""
        if not os.path.isfile(output.path) or os.path.getsize(output.path) != output.size:
            return False
        with open(output.path, "rb") as file:
            own_digests = map(digest_piece, iter(lambda: file.read(PIECE_BYTES), b""))
            pairs = zip_longest(own_digests, list_digests(self._ask, output.name, output.size))
            return all(here == there for here, there in pairs)

    def mark_fetched(self, outputs: Iterable[Output], in_place: Iterable[Output] = ()) -> None:
        """Let the host delete files, now if they are set aside, and otherwise at the next start.

        Args:
            outputs: Files that are safe on this computer, or that the user has given up.
            in_place: Files that this computer has at their own paths. The next start needn't send these back.
        """
        versions: dict[Output, str | None] = dict.fromkeys(outputs)
        for output in in_place:
            versions[output] = describe_file(output.path, os.stat(output.path), may_read=True).version
        records = {output.name: [version, output.size, output.modified] for output, version in versions.items()}
        if records:
            self._ask("mark_fetched", json.dumps(records).encode())

    def _ask(self, do: str, body: bytes = b"", **arguments: object) -> Message:
        """Make a call like :meth:`Link.ask`, unless it is cancelled."""
        return await_reply(self._link, Message({"do": do, **arguments}, body), self._is_cancelled)


def await_reply(link: Link, call: Message, is_cancelled: Callable[[], bool]) -> Message:
    """Make a call and return its reply, but raise :class:`Cancelled` as soon as ``is_cancelled`` returns True."""
    reply = link.call(call)
    while not is_cancelled():
        if wait([reply], timeout=0.1).done:
            return reply.result()
    reply.cancel()
    raise Cancelled("The host hasn't answered in time.")


def make_dated_folder(parent: Path) -> Path:
    """Create a new folder that is named after this minute, and return it."""
    stamp = time.strftime("%Y-%m-%d-%H%M")
    folder = parent / stamp
    number = 1
    while True:
        try:
            folder.mkdir()
            return folder
        except FileExistsError:
            number += 1
            folder = parent / f"{stamp}-{number}"


def _divide(outputs: Iterable[Output], call_bytes: int) -> Iterator[Sequence[tuple[Output, int, int]]]:
    """Yield the pieces of each download: the file, the offset and the length. Small files share one."""
    pieces: list[tuple[Output, int, int]] = []
    size = 0
    for output in outputs:
        for offset in range(0, output.size or 1, call_bytes):  # an empty file has one, too
            count = min(call_bytes, output.size - offset)
            if size + count > call_bytes or len(pieces) >= MOST_FILES:
                yield pieces
                pieces = []
                size = 0
            pieces.append((output, offset, count))
            size += count
    if pieces:
        yield pieces


def is_log(path: str) -> bool:
    """Return whether a file is one of the logs that a trainer writes all the time."""
    return re.search(r"\.(log|out)$|/lightning_logs/|\.tfevents\.", path) is not None
