"""How hosts reach the run's mailbox: by themselves if they can, and otherwise through this computer."""

import asyncio
import os
import shlex
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path

from gradientmail_core.errors import GradientMailError
from gradientmail_core.inspect.status_data import read_status
from gradientmail_core.mailbox.conditional_write_probe import make_probe_key
from gradientmail_core.mailbox.directory_files import is_on_local_file_system
from gradientmail_core.mailbox.directory_server import DirectoryServer
from gradientmail_core.mailbox.routes import SshRoute
from gradientmail_core.mailbox.urls import AZURE_SCHEMES, GOOGLE_SCHEMES, find_scheme, parse_file_url
from gradientmail_core.session.admin.command_connection import Connection, run_connected
from gradientmail_core.ssh.link import Link, Message, refuse
from gradientmail_core.utils.launch_environment import OWN_FOLDER


@dataclass(frozen=True, slots=True)
class Access:
    """How one host reaches the run's mailbox.

    Attributes:
        url: The URL or path that the host opens itself; None if it must go through this computer.
        holds: Whether the mailbox is on this host's disk, so that the other nodes need the host.
    """

    url: str | None
    holds: bool = False


def find_directory(url: str) -> str | None:
    """Return the path in a mailbox's URL if that is a plain path or ``file://``; None for any other scheme."""
    if find_scheme(url) == "file":
        return parse_file_url(url)
    return None if find_scheme(url) else url


class Store:
    """The launcher's handle on a mailbox: it finds out how hosts can reach it, and serves their requests.

    The mailbox is a bucket, a directory of this computer, or a directory behind ``ssh://``.

    Args:
        url: The mailbox's URL or path.
        must_exist: Whether a missing directory is an error.

    Attributes:
        is_private: Whether the mailbox is in the project's ``.gradientmail`` folder. Hosts then always use it through
            this computer.
    """

    def __init__(self, url: str, *, must_exist: bool = True) -> None:
        self.url = url
        self.is_private = os.path.dirname(url) == os.path.abspath(OWN_FOLDER)
        self._directory = find_directory(url)
        self._server = DirectoryServer(self._directory, must_exist) if self._directory else None
        self._route = SshRoute(url, must_exist=must_exist) if find_scheme(url) == "ssh" else None

    @property
    def is_bucket(self) -> bool:
        """Whether the mailbox is neither a directory of this computer nor one behind ``ssh://``."""
        return self._server is None and self._route is None

    @property
    def extra(self) -> str:
        """The extra of this library that has the mailbox's client; empty if it needs none."""
        if not self.is_bucket:
            return ""
        scheme = find_scheme(self.url)
        if scheme in GOOGLE_SCHEMES:
            return "gcs"
        return "azure" if scheme in AZURE_SCHEMES else "s3"

    @property
    def is_on_this_disk(self) -> bool:
        """Whether the mailbox is a directory on this computer's own disk, and not on a network file system."""
        return self._directory is not None and is_on_local_file_system(Path(self._directory))

    def answer(self, call: Message) -> Message | Future[Message]:
        """Carry out a host's storage request, such as a get or a put, and return the reply.

        For ``ssh://``, the request is forwarded and a future is returned. Requests for a bucket are refused.
        """
        if self._route is not None:
            return self._route.connect().call(call)
        return self._server.answer(call) if self._server else refuse(call)

    def find_access(self, host: Link) -> Access:
        """Find out whether a host can reach this mailbox by itself, or must go through this computer.

        For a directory, this writes a temporary object and lets the host look for it. The same path or host name may
        mean another place there, in which the host would train alone.

        Args:
            host: The link to the host's agent.
        """

        def succeeds_on_host(call: str, *words: str) -> bool:
            return bool(host.ask(call, words=words).head["has_worked"])

        if self.is_bucket:
            return Access(self.url)
        if self.is_private:
            return Access(None)

        key = make_probe_key()
        path = self._route.path if self._route else str(self._directory)
        test_command = f"cd; test -f {shlex.quote(path.removeprefix('~/'))}/{key}"
        self._request("put", key)
        try:
            if succeeds_on_host("try", "sh", "-c", test_command):
                return Access(path, holds=self._route is not None)
            reaches_by_ssh = self._route and succeeds_on_host("try_login", *self._route.address.command, test_command)
            return Access(self.url if reaches_by_ssh else None)
        finally:
            self._request("delete", key)

    def _request(self, do: str, key: str) -> None:
        """Run the operation ``do``, such as ``"put"`` or ``"delete"``, on a key of the mailbox, and wait for it."""
        reply = self.answer(Message({"do": do, "key": key}))
        if isinstance(reply, Future):
            reply.result()

    def has_live_nodes(self, lease_timeout: float) -> bool:
        """Return whether any node is still up in the mailbox's run. Returns True if the mailbox can't be read."""

        async def check_status(connection: Connection) -> bool:
            status = await read_status(connection.host, connection.now(), lease_timeout)
            # A node in the state "x" has left the run.
            return status is not None and any(node.is_alive and node.state != "x" for node in status.nodes)

        try:
            return asyncio.run(run_connected(self.url, lease_timeout, False, check_status, newest_stage=True))
        except GradientMailError:
            return True

    def close(self) -> None:
        """Close the ssh connection of an ``ssh://`` mailbox. Other mailboxes have nothing to close."""
        if self._route is not None:
            self._route.close()
