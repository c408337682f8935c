"""Carries out the calls of the user's computer: it takes files, installs packages, and runs nodes."""

from __future__ import annotations

import errno
import json
import os
import platform
import shutil
import sys
import threading
import zlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from gradientmail_core.errors import ConfigurationError, GradientMailError
from gradientmail_core.hosts.agent.environment import Environment
from gradientmail_core.hosts.agent.gpus import divide_by_gpu, list_gpus
from gradientmail_core.hosts.agent.mirror import Mirror
from gradientmail_core.hosts.agent.node import Node, NodeCommand
from gradientmail_core.hosts.agent.node_state import is_machine_done
from gradientmail_core.hosts.agent.tools import ToolFailed, Tools
from gradientmail_core.ssh.link import Message

LOG_BYTES = 1 << 16
"""Of more output between two polls, only the end is passed on, so that it can't crowd out the merges."""
ASSIGNED_MAILBOXES = "_GRADIENTMAIL_MAILBOXES"


def explain_disk_error(error: OSError, folder: Path) -> ConfigurationError:
    """Return the error for the user."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return ConfigurationError(
            f"The disk is full at {error.filename or folder}: {error.strerror}.",
            "Free some space, choose another disk with --host-folder PATH, or send less with --exclude PATTERN.",
        )
    return ConfigurationError(
        f"{error.filename or folder} can't be used: {error.strerror}.", "Choose another place with --host-folder PATH."
    )


class Agent:
    """Works in ``root``, which is below ``shared``. The folder ``private`` ends with the agent."""

    def __init__(self, root: Path, shared: Path, private: Path, python: str | None) -> None:
        self.nodes: list[Node] = []
        self.needs_launcher = True
        self.preparing = threading.Lock()
        self._root = root
        self._private = private
        self._tools = Tools()
        self._mirror = Mirror(root)
        self._environment = Environment(root, shared, python, self._tools)
        self._when_done: str | None = None
        self._variables: dict[str, str] = {}

    def answer(self, call: Message) -> Message:
        """Return the reply of the method that the call names."""
        arguments = dict(call.head)
        method: Callable[..., Message | None] = getattr(self, "_do_" + arguments.pop("do"))
        if call.body:
            arguments["body"] = call.body
        try:
            return method(**arguments) or Message({})
        except OSError as error:
            raise explain_disk_error(error, self._root) from error

    @property
    def is_running(self) -> bool:
        return any(node.state.is_running for node in self.nodes)

    @property
    def is_done(self) -> bool:
        """Whether the nodes have ended, and the job needs nothing more of this host."""
        return is_machine_done([node.state for node in self.nodes])

    def stop(self, number: int) -> None:
        """End the preparation, and send a signal to the nodes."""
        self._do_stop(number, spares_joined=False)

    def release(self) -> None:
        """Run the user's command for a host that is done, in the absence of the user's computer."""
        with suppress(ToolFailed, OSError):
            if self._when_done:
                self._do_release(self._when_done, self._variables)

    # -- preparing -----------------------------------------------------------------------------------------

    def _do_greet(self) -> Message:
        system = {"sys_platform": sys.platform, "platform_system": platform.system()}
        return Message(
            {
                "root": str(self._root),
                "relay": f"relay://{self._private}/mailbox",
                "platform": {**system, "platform_machine": platform.machine()},
                "has_rsync": shutil.which("rsync") is not None,
                "has_nodes": bool(self.nodes),
            }
        )

    def _do_describe(self) -> Message:
        return Message(self._environment.describe())

    def _do_install(self, version: str, requirements: list[str]) -> None:
        with self.preparing:  # after a cut, the first call may still be at work
            self._environment.install(version, requirements)

    def _do_try(self, words: list[str]) -> Message:
        try:
            self._tools.run(*words)
        except ToolFailed:
            return Message({"has_worked": False})
        return Message({"has_worked": True})

    def _do_compare(self, body: memoryview) -> Message:
        missing = self._mirror.compare(*json.loads(zlib.decompress(body)))
        return Message({}, zlib.compress(json.dumps(missing).encode(), 1))

    def _do_write(self, pieces: list[tuple[str, int, int]], is_compressed: bool, body: bytes = b"") -> None:
        rest = memoryview(zlib.decompress(body) if is_compressed else body)
        for name, offset, count in pieces:
            self._mirror.write(name, offset, rest[:count])
            rest = rest[count:]

    def _do_accept(self, body: memoryview) -> None:
        self._mirror.accept(json.loads(bytes(body)))

    # -- training ------------------------------------------------------------------------------------------

    def _do_start(
        self,
        command: dict[str, Any],
        paths: list[str],
        credentials: dict[str, str],
        each_gpu: bool,
        needs_launcher: bool,
        when_done: str | None,
    ) -> Message:
        reply = Message({"gpus": self._environment.name_gpus()})
        with self.preparing:
            if self.nodes:
                return reply
            self._mirror.save()
            self._variables = command.pop("variables")
            for name, text in credentials.items():
                (self._private / name).write_text(text, "utf-8")
                self._variables[name] = str(self._private / name)
            variables = {**os.environ, **self._variables, **self._environment.activate(paths)}
            variables[ASSIGNED_MAILBOXES] = str(self._private / "mailboxes.json")
            self._do_assign_mailboxes({})
            whole = NodeCommand(**command, variables=variables, log=self._root / "node-0.log", restarts=True)
            gpus = list_gpus(str(self._environment.python), variables) if each_gpu else []
            if self._tools.is_stopped:
                raise GradientMailError("The host was stopped.")
            self.needs_launcher = needs_launcher
            self._when_done = when_done
            for one in divide_by_gpu(whole, gpus, self._root):
                self.nodes.append(Node(one))
        return reply

    def _do_assign_mailboxes(self, urls: dict[str, str | None]) -> None:
        draft = self._private / "mailboxes.draft"
        draft.write_text(json.dumps(urls), "utf-8")
        draft.replace(self._private / "mailboxes.json")

    def _do_poll(self, offsets: list[int]) -> Message:
        nodes = []
        for number, node in enumerate(self.nodes):
            state = asdict(node.state)  # before the log, so that an ended node comes with its last words
            output = b""
            offset = offsets[number] if number < len(offsets) else 0
            with suppress(OSError), open(node.command.log or "", "rb") as log:
                log.seek(max(offset, log.seek(0, os.SEEK_END) - LOG_BYTES))
                output = log.read(LOG_BYTES)
                offset = log.tell()
            nodes.append({"state": state, "output": output.decode(errors="replace"), "offset": offset})
        return Message({"nodes": nodes, "doing": self._tools.last_line, "free": shutil.disk_usage(self._root).free})

    def _do_stop(self, number: int, spares_joined: bool) -> None:
        self._tools.stop()
        with suppress(OSError):
            self._mirror.save()
        for node in self.nodes:
            if not (spares_joined and node.state.has_joined):
                node.stop(number)

    # -- afterwards ----------------------------------------------------------------------------------------

    def _do_list_outputs(self) -> Message:
        return Message({}, json.dumps(self._mirror.find_outputs()).encode())

    def _do_read(self, name: str, offset: int, count: int) -> Message:
        return Message({}, self._mirror.read(name, offset, count))

    def _do_release(self, command: str, variables: dict[str, str]) -> None:
        self._when_done = None
        # Not into a pipe, which a command that continues in the background would hold open.
        script = 'cd; sh -c "$0" >"$1" 2>&1 || { code=$?; cat "$1"; exit $code; }'
        Tools().run("sh", "-c", script, command, self._private / "when-done.log", variables=variables)
