"""Answers the requests of a :class:`LinkedMailbox` from a directory of this machine.

Other machines run this module with only the standard library of Python 3.8; see :mod:`gradientmail_core.ssh`.
"""

from __future__ import annotations

import json
import os
from concurrent.futures import Future, ThreadPoolExecutor

from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.mailbox.directory_files import DirectoryFiles
from gradientmail_core.mailbox.file_arrivals import settle
from gradientmail_core.ssh.link import Link, Message, allocate_bytes, refuse
from gradientmail_core.ssh.streams import open_pipe
from gradientmail_core.utils.keep_awake import keep_awake


class DirectoryServer:
    """Serves a mailbox directory to other machines, and nothing else of this machine.

    A :class:`Link` calls :meth:`answer` for each request, on a thread of its own. The first request opens the
    directory.

    Args:
        path: The mailbox's directory.
        must_exist: If True, a missing directory is an error. If False, it is created.
        was_open: Whether the client has been connected before. A missing directory is then a temporary fault, and isn't
            created.
    """

    def __init__(self, path: str, must_exist: bool, was_open: bool = False) -> None:
        self._was_open = was_open
        self._path = path
        self._must_exist = must_exist
        self._flusher = ThreadPoolExecutor(1, "gradientmail-flush")
        self._files: DirectoryFiles | None = None

    def answer(self, call: Message) -> Message | Future[Message]:
        """Carry out one mailbox request and return the reply. Raises what a :class:`DirectoryMailbox` would.

        A wait for an object returns a future, so that the caller can cancel it.
        """
        if self._was_open and self._files is None and not os.path.isdir(os.path.expanduser(self._path)):
            # After a reboot, its disk may not be mounted yet. A new directory in its place would split the run.
            raise MailboxUnavailable(f"The directory {self._path} is missing.", "Check that its disk is mounted.")
        files = self._files or DirectoryFiles(self._path, self._must_exist, self._flusher)
        self._files = files
        if call.head["do"] == "wait_for":
            return _announce(files.watch(call.head["key"]))
        return files.translate_errors(lambda: self._carry_out(files, call))

    def _carry_out(self, files: DirectoryFiles, call: Message) -> Message:
        """Run the file operation that the field ``do`` of the request names, and return the reply."""
        head = call.head
        if head["do"] == "get":
            body = files.get(head["key"], head["limit"], allocate_bytes, may_map=True)  # sending begins at once
            return Message({"is_found": body is not None}, body or b"")
        if head["do"] == "put":
            files.put(head["key"], call.body)
            return Message({})
        if head["do"] == "create":
            return Message({"is_created": files.create(head["key"], call.body)})
        if head["do"] == "list":
            return Message({}, json.dumps(files.list(head["prefix"], head["after"])).encode())
        if head["do"] == "delete":
            self._flusher.submit(files.delete, head["key"]).result()
            return Message({})
        if head["do"] == "find_unfinished_writes":
            return Message({"found": files.find_unfinished_writes(head["older_than"], head["remove"])})
        if head["do"] == "read_time":
            return Message({"time": files.read_time()})
        return refuse(call)


def _announce(arrival: Future[bool] | None) -> Message | Future[Message]:
    """Return the reply to a wait for an object. Cancelling the reply ends the wait."""
    if arrival is None:
        return Message({"is_found": False})
    reply: Future[Message] = Future()
    arrival.add_done_callback(lambda done: settle(reply, Message({"is_found": not done.cancelled() and done.result()})))
    reply.add_done_callback(lambda _: arrival.cancel())
    return reply


def main(path: str, must_exist: bool, was_open: bool) -> None:
    """Serve the directory on the standard streams, until the connection ends."""
    keep_awake()
    Link(open_pipe(0, "r"), open_pipe(1, "w"), DirectoryServer(path, must_exist, was_open).answer).ended.wait()
