"""Sends a host the files that it lacks.

rsync sends the data, because it continues after a cut and sends only the changed parts of a file. The link sends the
source code, and all else if rsync is missing or fails, as it does after a login script that prints.
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from gradientmail_core.errors import GradientMailError
from gradientmail_core.hosts.listing import File, Listing
from gradientmail_core.hosts.project import FILES
from gradientmail_core.ssh.address import Address
from gradientmail_core.ssh.connection import LOGIN_SECONDS, make_ssh_environment
from gradientmail_core.ssh.link import Link, Message

PIECE_BYTES: Final = 1 << 21
"""With :data:`PIECES_UNDER_WAY`, enough to fill a link. Fewer bytes than this don't pay for a login of rsync."""
PIECES_UNDER_WAY: Final = 3
MOST_FILES: Final = 1000
"""In one call, so that their names fit into its head."""
_PROGRESS: Final = re.compile(r"\s+(\d[\d,.]*)\s+\d+%(.*xfe?r#)?")


class Transfer:
    """Asks the host what is ``missing`` of the ``listing``. ``show`` gets the bytes that were sent, and their total."""

    def __init__(self, link: Link, listing: Listing, show: Callable[[int, int], None]) -> None:
        self._link = link
        self._show = show
        wanted = {name: [one.version, one.size, one.modified, one.mode] for name, one in listing.files.items()}
        reply = link.ask("compare", zlib.compress(json.dumps([listing.list_folders(), wanted]).encode(), 1))
        names = set(json.loads(zlib.decompress(reply.body)))
        self.missing = {name: file for name, file in listing.files.items() if name in names}
        self.size = sum(file.size for file in self.missing.values())
        self._sent = 0
        self._rsync: subprocess.Popen[str] | None = None
        self._is_stopped = False

    def send(self, address: Address, root: str, *, has_rsync: bool) -> None:
        """Send them to the folder ``root``. A file that was deleted since the start is left out."""
        files = {name: one for name, one in self.missing.items() if one.content is not None or os.path.isfile(one.path)}
        data = {name: one for name, one in files.items() if one.content is None and name.startswith(FILES)}
        size = sum(one.size for one in data.values())
        if has_rsync and shutil.which("rsync") and size >= PIECE_BYTES and self._run_rsync(address, root, data):
            self._link.ask("accept", json.dumps(dict.fromkeys(data)).encode())
            self._sent = size
            files = {name: one for name, one in files.items() if name not in data}
        self._stream(files)

    def find_changed(self) -> list[str]:
        """Return the paths of the sent files that aren't as they were at the start."""
        changed = []
        for file in self.missing.values():
            with suppress(OSError):
                if file.content is None and os.stat(file.path).st_mtime_ns != file.modified:
                    changed.append(file.path)
        return changed

    def stop(self) -> None:
        """Let :meth:`send` fail soon."""
        self._is_stopped = True
        if self._rsync is not None and self._rsync.poll() is None:
            with suppress(OSError):
                os.killpg(self._rsync.pid, signal.SIGTERM)

    def _run_rsync(self, address: Address, root: str, files: dict[str, File]) -> bool:
        # The folder isn't a part of the destination, because versions of rsync quote that differently.
        remote = f"cd {shlex.quote(f'{root}/{FILES}')} && rsync"
        user, at, host = address.destination.rpartition("@")
        words = ["rsync", "--files-from=-", "--from0", "--copy-links", "--ignore-times", "--partial", "--compress"]
        words += ["--progress", f"--timeout={LOGIN_SECONDS:.0f}", f"--rsync-path={remote}"]
        words += ["--rsh", " ".join(address.command[:-1]), "/", f"{user}{at}{f'[{host}]' if ':' in host else host}:."]
        with tempfile.TemporaryFile() as names:
            names.write(b"".join(os.fsencode(file.path) + b"\0" for file in files.values()))
            names.seek(0)
            self._rsync = subprocess.Popen(
                words,
                stdin=names,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,  # the link then meets the same fault, and names it
                env=make_ssh_environment(),
                errors="replace",
                start_new_session=True,
            )
        finished = 0
        with self._rsync as process:
            for progress in filter(None, map(_PROGRESS.match, process.stdout or ())):
                count = int(re.sub(r"\D", "", progress[1]))
                self._show(finished + count, self.size)
                finished += count if progress[2] else 0
        return process.returncode == 0

    def _stream(self, files: dict[str, File]) -> None:
        under_way = deque[tuple[Future[Message], int, dict[str, int]]]()
        for pieces, body, whole in _pack(files):
            if self._is_stopped:
                raise GradientMailError("The host was stopped.")
            sample = body[: 1 << 16]
            is_compressed = len(zlib.compress(sample, 1)) < len(sample) / 2  # text, but not weights or pictures
            head = {"do": "write", "pieces": pieces, "is_compressed": is_compressed}
            call = self._link.call(Message(head, zlib.compress(body, 1) if is_compressed else body))
            under_way.append((call, len(body), whole))
            if len(under_way) > PIECES_UNDER_WAY:
                self._settle(*under_way.popleft())
        for one in under_way:
            self._settle(*one)

    def _settle(self, call: Future[Message], size: int, whole: dict[str, int]) -> None:
        call.result()
        if whole:
            self._link.ask("accept", json.dumps(whole).encode())
        self._sent += size
        self._show(self._sent, self.size)


def _pack(files: dict[str, File]) -> Iterator[tuple[list[tuple[str, int, int]], bytes, dict[str, int]]]:
    """Yield the pieces of each call, their bytes, and the sizes of the files that are whole after it."""
    pieces = []
    body = bytearray()
    whole: dict[str, int] = {}
    for name, file in files.items():
        offset = 0
        with suppress(FileNotFoundError):
            for piece in _read_pieces(file):
                pieces.append((name, offset, len(piece)))
                body += piece
                offset += len(piece)
                if len(body) >= PIECE_BYTES or len(pieces) >= MOST_FILES:
                    yield pieces, bytes(body), whole
                    pieces = []
                    body = bytearray()
                    whole = {}
            whole[name] = offset
    if whole:
        yield pieces, bytes(body), whole


def _read_pieces(file: File) -> Iterator[bytes]:
    if file.content is not None:
        yield file.content
        return
    with open(file.path, "rb") as source:
        yield source.read(PIECE_BYTES)  # an empty file has one, too
        while piece := source.read(PIECE_BYTES):
            yield piece
