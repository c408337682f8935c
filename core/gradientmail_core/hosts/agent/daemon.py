"""Keeps a host's agent alive between connections, so that a cut costs neither its installation nor its loaded model."""

from __future__ import annotations

import array
import json
import os
import select
import signal
import socket
import time
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass

from gradientmail_core.hosts.agent.agent import Agent
from gradientmail_core.ssh.link import Link, LinkLost, Message
from gradientmail_core.ssh.streams import link_socket, open_pipe

TAKEN = b"t"
BUSY = b"b"
POLL_SECONDS = 0.1


@dataclass(frozen=True)
class Caller:
    """One start of ``gradientmail run`` on a ``computer``, for a ``mailbox``."""

    launch: str
    computer: str
    mailbox: str


class Daemon:
    """Serves one ``caller``. After ``patience`` seconds without it, a host that depends on it frees its GPUs.

    Each login passes its streams to the socket ``logins``. The nodes reach the caller's mailbox at ``relay``.
    """

    def __init__(self, agent: Agent, caller: Caller, patience: float, logins: socket.socket, relay: socket.socket):
        self._agent = agent
        self._caller = caller
        self._patience = patience
        self._logins = logins
        self._relay = relay
        self._link: Link | None = None
        self._is_dismissed = False
        self._is_signalled = False

    def serve(self) -> None:
        """Return when nothing is left to do, and all nodes have ended."""
        signal.signal(signal.SIGTERM, self._note_signal)
        signal.signal(signal.SIGINT, self._note_signal)  # nodes would inherit it if it were ignored
        seen_at = time.monotonic()
        while not self._is_dismissed or self._agent.is_running:
            for listener in select.select([self._logins, self._relay], [], [], POLL_SECONDS)[0]:
                with suppress(OSError, ValueError, TypeError, LookupError):
                    self._accept(listener)
            if self._is_signalled:
                self._wind_down()
            elif self._is_connected:
                seen_at = time.monotonic()
            elif not self._is_dismissed:
                self._continue_alone(is_late=time.monotonic() - seen_at > self._patience)
            if self._is_dismissed:
                self._agent.stop(signal.SIGTERM)

    @property
    def _is_connected(self) -> bool:
        return self._link is not None and not self._link.ended.is_set()

    def _dismiss(self) -> None:
        self._is_dismissed = True

    def _note_signal(self, *_: object) -> None:
        self._is_signalled = True

    def _wind_down(self) -> None:
        """Stop the nodes, but keep serving the caller, whose login a preemption may have ended too.

        The nodes need it to publish their last steps. Afterwards, it would take a missing agent for a reboot.
        """
        if self._agent.is_running:
            self._agent.stop(signal.SIGTERM)
        elif not (self._agent.nodes and self._is_connected):
            self._dismiss()

    def _continue_alone(self, is_late: bool) -> None:
        agent = self._agent
        if is_late and agent.is_done and not agent.needs_launcher:
            agent.release()
        if agent.is_running or agent.preparing.locked():
            self._is_dismissed = is_late and agent.needs_launcher
        else:  # a node may have failed because of the cut, so the next login begins again
            self._is_dismissed = is_late or not agent.is_done

    def _accept(self, listener: socket.socket) -> None:
        connected, _ = listener.accept()
        if listener is self._relay:
            link_socket(connected, self._forward)
            return
        descriptors = array.array("i")
        text, passed, _, _ = connected.recvmsg(1 << 16, socket.CMSG_SPACE(2 * descriptors.itemsize))
        descriptors.frombytes(passed[0][2])
        caller = Caller(**json.loads(text))
        if caller == self._caller and not self._is_dismissed:
            if self._link is not None:
                self._link.close()
            connected.sendall(TAKEN)
            streams = open_pipe(descriptors[0], "r"), open_pipe(descriptors[1], "w")
            self._link = Link(*streams, self._answer, connected.close)
            return
        with connected:
            for descriptor in descriptors:
                os.close(descriptor)
            if self._gives_way_to(caller):
                self._dismiss()
            else:
                connected.sendall(BUSY)

    def _gives_way_to(self, caller: Caller) -> bool:
        """A new start for the same mailbox may have other code, so its nodes start again."""
        if self._is_dismissed or self._is_signalled:
            return True
        if self._is_connected:  # a cut takes some seconds to be noticed
            return (caller.computer, caller.mailbox) == (self._caller.computer, self._caller.mailbox)
        return caller.mailbox == self._caller.mailbox or self._agent.needs_launcher or not self._agent.is_running

    def _answer(self, call: Message) -> Message:
        if call.head["do"] != "dismiss":
            return self._agent.answer(call)
        self._agent.stop(signal.SIGTERM)
        self._dismiss()
        return Message({})

    def _forward(self, call: Message) -> Future[Message]:
        if self._link is None:
            raise LinkLost("The connection is lost.")
        return self._link.call(call)
