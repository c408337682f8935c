"""The calls with which the user's computer sends files to a host, and fetches them."""

from __future__ import annotations

import hashlib
import json
import shutil
import zlib

from gradientmail_core.hosts.agent.files.host_folder import HostFolder
from gradientmail_core.hosts.agent.files.mirror import Mirror
from gradientmail_core.ssh.link import Message


def digest_piece(piece: bytes) -> str:
    """Return the hash by which both machines compare a piece of a file."""
    return hashlib.sha256(piece).hexdigest()


class FileCalls:
    """Carries out the calls about files. The call named ``X`` runs the method ``do_X``."""

    def __init__(self, mirror: Mirror) -> None:
        self._mirror = mirror
        self._folder = HostFolder(mirror.root.parent.parent)

    def do_claim(self) -> None:
        """Mark the agent's folder as in use, and the caches that don't exist yet as ours. This is the first call."""
        self._folder.claim(self._mirror.root)

    def do_compare(self, body: memoryview) -> Message:
        """Compare the host's files with the user's listing, clear all others away, and reply with the names to send.

        The listing in ``body`` and the reply's body are both compressed JSON. The reply's head names the folder to
        which the last script's files were moved, if any.
        """
        missing, aside = self._mirror.compare(*json.loads(zlib.decompress(body)))
        return Message({"aside": aside}, zlib.compress(json.dumps(missing).encode(), 1))

    def do_digest(self, name: str, offsets: list[int], count: int) -> Message:
        """Reply with the hash of the ``count`` bytes at each of these offsets in a file, as far as it has any."""
        pieces = (self._mirror.read(name, offset, count) for offset in offsets)
        return Message({"digests": [digest_piece(piece) for piece in pieces if piece]})

    def do_write(self, pieces: list[tuple[str, int, int]], is_compressed: bool, body: bytes = b"") -> None:
        """Write received pieces of files to the host's disk.

        Args:
            pieces: The file name, the offset and the length of each piece.
            is_compressed: Whether ``body`` is compressed with zlib.
            body: The bytes of all pieces, one after the other.
        """
        unwritten = memoryview(zlib.decompress(body) if is_compressed else body)
        for name, offset, count in pieces:
            self._mirror.write(name, offset, unwritten[:count])
            unwritten = unwritten[count:]

    def do_accept(self, body: memoryview) -> None:
        """Mark files as completely received. ``body`` is JSON that maps each name to its size."""
        self._mirror.accept(json.loads(bytes(body)))

    def do_settle(self) -> None:
        """End a transfer, and record what has arrived."""
        self._mirror.settle()

    def do_list_outputs(self, trees: list[str], follows_links: bool) -> Message:
        """Reply with the size and time, by name, of the files that scripts have written, and with the free space.

        The reply's body is compressed JSON. :meth:`Mirror.find_outputs` describes the arguments.
        """
        outputs = {}
        for tree in trees:
            outputs.update(self._mirror.find_outputs(tree, follows_links=follows_links))
        free = shutil.disk_usage(self._mirror.root).free
        return Message({"free": free}, zlib.compress(json.dumps(outputs).encode(), 1))

    def do_read(self, pieces: list[tuple[str, int, int]]) -> Message:
        """Reply with pieces of files, each given by name, offset and length. The head has the lengths that exist."""
        contents = [self._mirror.read(*piece) for piece in pieces]
        return Message({"counts": [len(content) for content in contents]}, b"".join(contents))

    def do_mark_fetched(self, body: memoryview) -> None:
        """Note that the user's computer has some outputs now. ``body`` is JSON for :meth:`Mirror.mark_fetched`."""
        self._mirror.mark_fetched(json.loads(bytes(body)))

    def do_measure_installation(self) -> None:
        """Count the bytes of the installed packages, which makes a later :meth:`do_measure` quick."""
        self._folder.measure_installation(self._mirror.root)

    def do_measure(self, seconds: float) -> Message:
        """Reply with the bytes that this project takes on the host, and whether these ``seconds`` sufficed to count.

        The reply also says whether a login finds a Python without ``--python``.
        """
        size, is_complete = self._folder.measure_project(self._mirror.root, seconds)
        has_python = bool(shutil.which("python3") or shutil.which("python"))
        return Message({"size": size, "is_complete": is_complete, "has_python": has_python})
