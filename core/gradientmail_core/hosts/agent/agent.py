"""Carries out the calls of the user's computer: it takes files, installs packages, and runs nodes."""

from __future__ import annotations

import errno
import json
import os
import platform
import shutil
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from gradientmail_core.errors import ConfigurationError, GradientMailError
from gradientmail_core.hosts.agent.busy_gpus import choose_free_gpus
from gradientmail_core.hosts.agent.files.file_calls import FileCalls
from gradientmail_core.hosts.agent.files.mirror import FILES, Mirror
from gradientmail_core.hosts.agent.gpus import VISIBLE, divide_by_gpu, list_gpus
from gradientmail_core.hosts.agent.installing.compiling import warn_of_compiler
from gradientmail_core.hosts.agent.installing.environment import Environment
from gradientmail_core.hosts.agent.installing.environment_calls import EnvironmentCalls
from gradientmail_core.hosts.agent.installing.gpu_facts import read_gpu_facts
from gradientmail_core.hosts.agent.node import Node, NodeCommand
from gradientmail_core.hosts.agent.node_state import is_machine_done
from gradientmail_core.hosts.agent.tools import ToolFailed, Tools
from gradientmail_core.ssh.link import Message

LOG_BYTES = 1 << 16
"""Of more output between two polls, only the end is passed on, so that it can't crowd out the merges."""
ASSIGNED_MAILBOXES = "_GRADIENTMAIL_MAILBOXES"
"""The variable that names the file in which a script looks up the URL for each mailbox that it names."""
PROJECT_COPY = "_GRADIENTMAIL_PROJECT_COPY"
LEAD_FILE = "lead.json"


def explain_disk_error(error: OSError, folder: Path) -> ConfigurationError:
    """Turn a file system error on a host into an error with a remedy, such as for a full disk.

    The message names ``folder`` if the error has no file name.
    """
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return ConfigurationError(
            f"The disk is full at {error.filename or folder}: {error.strerror}.",
            "Free some space, choose another disk with --host-folder PATH, or send less with --exclude PATTERN.",
        )
    return ConfigurationError(
        f"{error.filename or folder} can't be used: {error.strerror}.", "Choose another place with --host-folder PATH."
    )


def _inherit(sent: dict[str, str]) -> dict[str, str]:
    """Return the login's variables that the script gets, besides those that the user's computer has ``sent``."""
    prefixes = ["ACCELERATE_"]  # they change the training
    if "AWS_ACCESS_KEY_ID" in sent:  # these would belong to another key, or lead to another store
        prefixes += ["AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN", "AWS_PROFILE", "AWS_ENDPOINT_URL"]
    return {name: value for name, value in os.environ.items() if not name.startswith(tuple(prefixes))}


class Agent:
    """Does the work on a host for the user's computer: receives files, installs packages, and runs the script.

    The host's daemon passes it each call from the user's computer, on a thread of its own. The call named ``X`` runs
    the method ``do_X`` of this class, of :class:`FileCalls` or of :class:`EnvironmentCalls`. So the names of these
    methods and of their parameters are part of the protocol.

    Args:
        root: The folder for this project and host name.
        shared: The folder above it, whose caches all projects share.
        private: A temporary folder for sockets and credentials. It is deleted when the agent ends.
        python: The host's own environment from ``--python``; None to build a new environment.

    Attributes:
        nodes: The started copies of the script: one, or one for each GPU.
        needs_launcher: Whether the nodes reach the mailbox only through the user's computer.
        preparing: Held while packages are installed or nodes are started.
    """

    def __init__(self, root: Path, shared: Path, private: Path, python: str | None) -> None:
        self.nodes: list[Node] = []
        self.needs_launcher = True
        self.preparing = threading.Lock()
        self._root = root
        self._private = private
        self._tools = Tools()
        self._mirror = Mirror(root)
        self._environment = Environment(root, shared, python, self._tools)
        self._handlers = (self, FileCalls(self._mirror), EnvironmentCalls(self._environment, self.preparing))
        self._when_done: str | None = None
        self._variables: dict[str, str] = {}

    def answer(self, call: Message) -> Message:
        """Run the ``do_...`` method that a call from the user's computer names, and return its reply.

        The call's head and body become the arguments. An OSError is raised as a :class:`ConfigurationError` about the
        disk.
        """
        arguments = dict(call.head)
        name = "do_" + arguments.pop("do")
        handler = next((handler for handler in self._handlers if hasattr(handler, name)), self)
        method: Callable[..., Message | None] = getattr(handler, name)
        if call.body:
            arguments["body"] = call.body
        try:
            return method(**arguments) or Message({})
        except OSError as error:
            raise explain_disk_error(error, self._root) from error

    @property
    def is_running(self) -> bool:
        """Whether any copy of the script is still running on this host."""
        return any(node.state.is_running for node in self.nodes)

    @property
    def is_done(self) -> bool:
        """Whether the nodes have ended, and the job needs nothing more of this host."""
        return is_machine_done([node.state for node in self.nodes])

    def stop(self, number: int) -> None:
        """Kill any running installation, and send the signal ``number`` to all nodes. Returns without waiting."""
        self.do_stop(number, spares_joined=False)

    def release(self) -> None:
        """Run the ``--when-done`` command, if there is one and it hasn't run yet. Failures are ignored.

        The daemon calls this when the host is done and the user's computer is no longer connected.
        """
        with suppress(ToolFailed, OSError):
            if self._when_done:
                self.do_release(self._when_done, self._variables)

    # -- preparing -----------------------------------------------------------------------------------------

    def do_greet(self) -> Message:
        """Describe this host to the user's computer: its folder, relay URL, platform and started nodes."""
        system = {"sys_platform": sys.platform, "platform_system": platform.system()}
        return Message(
            {
                "root": str(self._root),
                "relay": f"relay://{self._private}/mailbox",
                "platform": {**system, "platform_machine": platform.machine()},
                "has_nodes": bool(self.nodes),
                "compiler_warning": warn_of_compiler(self._tools),
            }
        )

    def do_try(self, words: list[str]) -> Message:
        """Run a command on this host, and reply whether it has succeeded."""
        try:
            self._tools.run(*words)
        except ToolFailed:
            return Message({"has_worked": False})
        return Message({"has_worked": True})

    # -- training ------------------------------------------------------------------------------------------

    def do_start(
        self,
        command: dict[str, Any],
        paths: list[str],
        credentials: dict[str, str],
        each_gpu: bool,
        uses_one_card: bool,
        needs_launcher: bool,
        when_done: str | None,
    ) -> Message:
        """Start the user's script on this host, unless it was started before. Reply with the names of the GPUs.

        The reply's ``notice`` names those that are left out, because somebody else is using them.

        Args:
            command: Fields of a :class:`NodeCommand`. Its variables are added to those of the host.
            paths: The folders for the script's ``PYTHONPATH``.
            credentials: Each text is written to a private file, and the variable of its name gets that file's path.
            each_gpu: Whether to start one node for each GPU.
            uses_one_card: The same, but the user hasn't asked for it, so the further nodes leave if they are spare.
            needs_launcher: Whether the nodes reach the mailbox only through the user's computer.
            when_done: The shell command to run if the host finishes while the user's computer is away.

        Raises:
            GradientMailError: If the host was stopped, all its GPUs are busy, or the command can't be started.
        """
        reply = Message({"gpus": self._environment.name_gpus()})
        with self.preparing:
            if self.nodes:
                return reply
            self._mirror.save()

            self._variables = command.pop("variables")
            for name, text in credentials.items():
                (self._private / name).write_text(text, "utf-8")
                self._variables[name] = str(self._private / name)
            variables = {**_inherit(self._variables), **self._variables, **self._environment.activate(paths)}
            variables[ASSIGNED_MAILBOXES] = str(self._private / "mailboxes.json")
            variables[PROJECT_COPY] = str(self._root / FILES)
            self.do_assign_mailboxes({})
            if VISIBLE not in self._variables:  # otherwise the user has chosen
                choice = choose_free_gpus(str(self._environment.python), variables, self._root)
                variables.update(choice.variables)
                reply.head["notice"] = choice.notice

            log = self._root / "node-0.log"
            host_command = NodeCommand(**command, variables=variables, log=log, restarts=True, halves_batch=True)
            # Counting the cards may take an import of PyTorch, so the driver's tools are asked first.
            is_divided = each_gpu or (
                uses_one_card and (VISIBLE in variables or len(read_gpu_facts(self._tools).cards) > 1)
            )
            gpus = list_gpus(str(self._environment.python), variables) if is_divided else []
            if self._tools.is_stopped:
                raise GradientMailError("The host was stopped.")
            self.needs_launcher = needs_launcher
            self._when_done = when_done
            first, *further = divide_by_gpu(host_command, gpus, self._root)
            self.nodes.append(Node(first))
            for node_command in further:  # even a resting node downloads every merge
                self.nodes.append(Node(node_command if each_gpu else replace(node_command, leaves_if_spare=True)))
        return reply

    def do_assign_mailboxes(self, urls: dict[str, str | None]) -> None:
        """Write the file that tells the script which URL to use for each mailbox that it has named.

        None as a URL means that the host has no mailbox to use for that name.
        """
        self._tell_script("mailboxes.json", urls)

    def do_pass_lead(self, lead: dict[str, Any]) -> None:
        """Write the file that tells the script what the machine that defines the job has decided."""
        self._tell_script(LEAD_FILE, lead)

    def _tell_script(self, name: str, value: object) -> None:
        """Atomically replace a private JSON file that the script reads."""
        draft = self._private / f"{name}.draft"
        draft.write_text(json.dumps(value), "utf-8")
        draft.replace(self._private / name)

    def do_poll(self, offsets: list[int]) -> Message:
        """Reply with each node's state and new output, and the free disk space.

        Args:
            offsets: For each node, the position in its log up to which the user's computer has read.
        """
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
        return Message({"nodes": nodes, "free": shutil.disk_usage(self._root).free})

    def do_stop(self, number: int, spares_joined: bool) -> None:
        """Kill any running installation, record the received files, and signal the nodes.

        Args:
            number: The signal.
            spares_joined: Whether nodes that have joined the run are left running.
        """
        self._tools.stop()
        with suppress(OSError):
            self._mirror.save()
        for node in self.nodes:
            if not (spares_joined and node.state.has_joined):
                node.stop(number)

    # -- afterwards ----------------------------------------------------------------------------------------

    def do_release(self, command: str, variables: dict[str, str]) -> None:
        """Run the shell command of ``--when-done`` in the home folder, with these additional variables.

        Raises:
            ToolFailed: With the command's output, if it fails.
        """
        self._when_done = None
        # Not into a pipe, which a command that continues in the background would hold open.
        script = 'cd; sh -c "$0" >"$1" 2>&1 || { code=$?; cat "$1"; exit $code; }'
        Tools().run("sh", "-c", script, command, self._private / "when-done.log", variables=variables)
