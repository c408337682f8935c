"""A host's side of the talk with the user's computer: asks what its cache has, and fetches files from it."""

from __future__ import annotations

import fcntl
import importlib
import os
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from . import LENDER, LENT_LIST, relay
from .calls import Call, is_offline

POLL_SECONDS = 0.1
PATIENCE = 60.0
"""A host that reaches the mailbox by itself waits this long for the user's computer, which may sleep until the end."""
PROBE_SECONDS = 10.0
"""The hub's client waits as long for a file's metadata by default."""
LEAST_PIECE = 1 << 18
LARGEST_PIECE = 1 << 25
PIECE_SECONDS = 2.0
"""Pieces grow until one takes this long. The pause between two then hardly counts, and a cut loses little."""


class Lender:
    """The user's computer, as a host's script sees it. ``hosts/hub/supply.py`` describes the questions."""

    def __init__(self) -> None:
        number, _, self._socket = os.environ[LENDER].partition(" ")
        self._number = int(number)
        self._is_needed = os.environ.get("GRADIENTMAIL_MAILBOX", "").startswith("relay://")
        self._is_away = False
        self._piece = LEAST_PIECE

    def ask(self, question: str, call: Call, **fields: object) -> dict[str, Any]:
        """Return the answer to a question about a call's repository, once it is final.

        The answer is empty if that computer has nothing to offer, or is away and the job doesn't depend on it.
        """
        fields = {"repository": call.repository, "revision": call.revision, "subject": call.subject, **fields}
        while True:
            reply = self._call(question, fields, may_give_up=not self._is_needed)[0]
            if not reply.get("must_wait"):
                return reply
            time.sleep(POLL_SECONDS)

    def fetch(self, source: str, name: str, size: int, version: str, path: str) -> None:
        """Fetch a file unless it is there. It gets its name only when it is whole, and continues after a cut.

        Args:
            source: The folder that has it, as an answer has named it.
            name: Its name in that folder.
            size: Its size in bytes.
            version: A text that changes with its content.
            path: Where to save it.
        """
        if has_size(path, size):
            return
        os.makedirs(os.path.dirname(path), exist_ok=True)
        draft = f"{path}.{version}.incomplete"  # the hub's tools clean up files with this suffix
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
            # Ranks take turns. On a file system without locks, they write the same bytes to the same places.
            with suppress(OSError):
                fcntl.flock(file, fcntl.LOCK_EX)
            if has_size(path, size):
                with suppress(FileNotFoundError):
                    os.unlink(draft)
                return
            offset = file.seek(0, os.SEEK_END)
            while offset < size:
                offset += file.write(self._read({"source": source, "name": name, "version": version}, offset))
                file.flush()
            os.fsync(file.fileno())
            with suppress(FileNotFoundError):  # another rank was quicker
                os.replace(draft, path)

    def _read(self, file: dict[str, object], offset: int) -> bytearray:
        """Return the next piece of a file, and adapt the size of pieces to the connection."""
        started_at = time.monotonic()
        piece = self._call("read", {**file, "offset": offset, "count": self._piece}, may_give_up=False)[1]
        if time.monotonic() - started_at > PIECE_SECONDS:
            self._piece = max(self._piece // 2, LEAST_PIECE)
        elif len(piece) == self._piece:
            self._piece = min(self._piece * 2, LARGEST_PIECE)
        return piece

    def _call(self, question: str, fields: dict[str, object], may_give_up: bool) -> tuple[dict[str, Any], bytearray]:
        """Make one call, again after each cut, and return the head and the body of its reply.

        Raises:
            OSError: If the user's computer refuses.
        """
        deadline = time.monotonic() + (0 if self._is_away else PATIENCE)
        while True:
            try:
                head, body = relay.call(self._socket, {"do": "hub", "ask": question, "host": self._number, **fields})
            except (FileNotFoundError, ConnectionRefusedError):  # this process has outlived the host's daemon
                if question == "read":
                    raise
                return {}, bytearray()
            except ConnectionError:
                head, body = {"error": "MailboxUnavailable"}, bytearray()
            if "error" not in head:
                self._is_away = False
                return head, body
            if head["error"] != "MailboxUnavailable":
                raise OSError(f"The cache of the computer that has started this script can't be read: {head['cause']}")
            if may_give_up and time.monotonic() >= deadline:
                self._is_away = True
                return {}, bytearray()
            time.sleep(POLL_SECONDS)


def note_lent(path: str) -> None:
    """Note a cached file that comes from the user's computer, so that ``gradientmail clean`` removes it."""
    with suppress(OSError, KeyError), open(os.environ[LENT_LIST], "ab", buffering=0) as file:
        file.write(os.fsencode(path) + b"\0")


def has_size(path: str, size: int) -> bool:
    """Return whether there is a file of this size at ``path``."""
    return os.path.isfile(path) and os.path.getsize(path) == size


def can_download(call: Call, name: str, commit: str) -> bool:
    """Return whether this host can download a file of the call's repository. If not, the user's terminal says why."""
    if is_offline():
        return False
    try:
        return _ask_hub(call, name, commit) is not None
    except Exception as error:  # each release and each way to fail has its own class
        tell_failed(call, error)
        return False


def is_outdated(call: Call, name: str, commit: str) -> bool:
    """Return whether the hub says that the call's revision means another commit by now."""
    with suppress(Exception):
        return _ask_hub(call, name, call.revision) not in (None, commit)
    return False


def tell_failed(call: Call, error: Exception) -> None:
    """Let the user's terminal show the error for which this host turns from the hub to the user's computer."""
    lender.ask("tell_failed", call, error=f"{type(error).__name__}: {error}"[:1000])


def _ask_hub(call: Call, name: str, revision: str) -> str | None:
    """Return the commit with which the hub answers a request for a file. Raises the errors of the hub's client."""
    hub = importlib.import_module("huggingface_hub")
    client = call.arguments.get("self")
    endpoint = call.arguments.get("endpoint") or getattr(client, "endpoint", None)
    token = call.arguments.get("token", getattr(client, "token", None))
    url = hub.hf_hub_url(call.repo_id, name, repo_type=call.repo_type, revision=revision, endpoint=endpoint)
    commit: Future[str | None] = Future()

    def ask() -> None:
        try:
            commit.set_result(hub.get_hf_file_metadata(url, token=token, timeout=PROBE_SECONDS).commit_hash)
        except hub.utils.EntryNotFoundError as error:  # libraries ask for optional files, too
            commit.set_result(error.response.headers.get("X-Repo-Commit"))
        except Exception as error:
            commit.set_exception(error)

    # The client's timeout covers neither the lookup of the name, nor its further addresses.
    threading.Thread(target=ask, name="gradientmail-probe", daemon=True).start()
    return commit.result(PROBE_SECONDS)


lender = Lender()
