"""Keeps the buffers that a job's training changes in the run, such as the ranges of quantization-aware training.

Between two evaluations, each machine's buffers follow its own steps. A machine that joins gets the newest stored ones.
For each evaluation, and at the job's end, all take those of the first machine that gets there.

Special cases (Models):

* Only BatchNorm's statistics are averaged, or with ``buffers="mean"`` all. An export of a step without an evaluation
  has the newest of the other buffers. Buffers that aren't in the model's ``state_dict`` stay with each machine, and so
  do large ones if more than 256 MiB change.
"""

import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

from gradientmail_core.errors import MailboxError
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.buffer_records import NEWEST_BUFFERS, agree_on_buffers, encode_newest, read_newest

LEAST_SECONDS: Final = 1.0
TIME_SHARE: Final = 0.005
"""The newest buffers are stored once a second, or more rarely if that takes above this share of the time."""
PAID_SECONDS: Final = 10.0
"""The least time between two uploads to a store that charges for requests."""


class Buffers(Protocol):
    """A model's changing buffers, as bytes. Empty bytes stand for none."""

    def encode(self) -> bytes: ...

    def load(self, body: bytes) -> None: ...


class JobBuffers:
    """Stores and fetches the buffers of rank 0. Only the training thread uses it.

    Args:
        wait_for: Runs a coroutine on the engine thread, and returns its result.
        start_task: Runs one there in the background.
        is_resting: Returns whether the node rests, so that its buffers are outdated.

    Attributes:
        buffers: The model's buffers; None if it has none, or if each machine keeps its own.
    """

    def __init__(
        self,
        host: Host,
        wait_for: Callable[[Coroutine[object, None, Any]], Any],
        start_task: Callable[[Coroutine[object, object, None]], object],
        is_resting: Callable[[], bool],
    ) -> None:
        self._host = host
        self._wait_for = wait_for
        self._start_task = start_task
        self._is_resting = is_resting
        self.buffers: Buffers | None = None
        self._stored = b""
        self._due_at = 0.0
        self._is_uploading = False
        self._step: int | None = None
        """The job's step after this node's last one; None before its first."""

    def note_step(self, step: int) -> None:
        """After one of this node's steps, begin to store the buffers if that is due."""
        self._step = step
        started_at = time.monotonic()
        if self.buffers is not None and started_at >= self._due_at and not self._is_uploading:
            if body := self.read_news():
                self._is_uploading = True
                self._start_task(self.upload(body))
            least = LEAST_SECONDS if self._host.has_free_requests else PAID_SECONDS
            self._due_at = started_at + max((time.monotonic() - started_at) / TIME_SHARE, least)

    def read_news(self) -> bytes:
        """Return the buffers for :meth:`upload`; empty bytes if this node hasn't changed them since the last call."""
        body = self.buffers.encode() if self.buffers is not None and self._step is not None else b""
        if not body or body == self._stored:
            return b""
        self._stored = body
        return encode_newest(self._step or 0, body)

    async def upload(self, body: bytes) -> None:
        with suppress(MailboxError):  # the next ones replace them
            await self._host.mailbox.put(NEWEST_BUFFERS, body)
        self._is_uploading = False

    def fetch_newest(self, after: int) -> bytes:
        """Return the newest stored buffers; empty bytes unless they are from a later step than ``after``."""
        return bytes(self._wait_for(read_newest(self._host.mailbox, after)))

    def agree(self, step: int) -> bytes:
        """Load the buffers of the first machine that has evaluated or ended after ``step``, and return them."""
        if self.buffers is None:
            return b""
        if self._step is None or self._is_resting():
            self.buffers.load(self.fetch_newest(self._step or 0))
        body = self._agree(step, self.buffers.encode())
        self.buffers.load(body)
        return body

    def recall(self, step: int) -> Callable[[], None]:
        """Load the buffers that were agreed for ``step``, and return a function that brings this node's own back."""
        if self.buffers is None:
            return lambda: None
        own = self.buffers.encode()
        self.buffers.load(self._agree(step, b""))
        return partial(self.buffers.load, own)

    def _agree(self, step: int, proposal: bytes) -> bytes:
        host = self._host
        return bytes(self._wait_for(agree_on_buffers(host.mailbox, host.clock, step, proposal)))
