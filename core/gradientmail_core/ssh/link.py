"""Concurrent calls in both directions over one stream of bytes. Portable.

A call and its reply are each a JSON object with a body. Large bodies take turns in chunks, and small messages overtake
them. A message that doesn't arrive whole has no effect.
"""

from __future__ import annotations

import io
import itertools
import json
import mmap
import struct
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from gradientmail_core import errors

PING_SECONDS = 2.0
SILENT_PINGS = 10
"""A link is dead after so many pings without a byte in return. They aren't counted while this computer sleeps."""
MAX_HEAD_BYTES = 1 << 24

_FRAME = struct.Struct("!BqIQd")  # kind, message, bytes that follow, size of the body or of a confirmed chunk, time
_HEAD, _CHUNK, _WHOLE, _CONFIRM, _CANCEL, _PING = range(6)
PING = _FRAME.pack(_PING, 0, 0, 0, 0)

QUEUE_SECONDS = 0.2
"""The delay that large messages may add. Less would leave the connection idle whenever a busy machine pauses."""
LEAST_BYTES = 1 << 15
"""Half a second at 60 KB/s, the slowest upload that was reported of a rented machine."""
FIRST_BYTES = 1 << 18
MOST_BYTES = 1 << 22
"""ssh itself keeps only half as much on the way."""
CHUNKS = 4
"""With several chunks in a window, the next ones are under way while the first is confirmed."""


@dataclass(frozen=True)
class Window:
    """Of ``size`` bytes, ``used`` aren't confirmed. ``least_delay`` is that of a chunk that didn't queue.

    ssh and TCP together buffer megabytes, behind which a small message would wait for minutes on a slow connection. So
    the window of large messages grows while its chunks arrive promptly, and shrinks when they queue.
    """

    size: int = FIRST_BYTES
    used: int = 0
    least_delay: float = float("inf")

    @property
    def chunk(self) -> int:
        """The bytes to send now; 0 if the window is full."""
        return self.size // CHUNKS if self.used < self.size else 0

    def send(self, count: int) -> Window:
        """Return the window after so many bytes were sent."""
        return replace(self, used=self.used + count)

    def confirm(self, count: int, delay: float) -> Window:
        """Return the window after so many bytes have arrived. ``delay`` includes the offset between the two clocks."""
        least = min(self.least_delay, delay)
        size = self.size
        if delay - least > QUEUE_SECONDS:
            size = max(size - count // 2, LEAST_BYTES)
        elif self.used > size // 2:  # a window that isn't filled says nothing about the connection
            size = min(size + count // 2, MOST_BYTES)
        if self.used == count:  # the clocks drift apart, so each transfer measures again
            return Window(size)
        return Window(size, self.used - count, least)


class Message(NamedTuple):
    """A call or a reply."""

    head: dict[str, Any]
    body: bytes | memoryview = b""


class LinkLost(errors.MailboxUnavailable):
    """The other end can't be reached. A call may or may not have had its effect."""


def allocate_bytes(size: int) -> memoryview:
    """Return a buffer. A large one takes memory only when its bytes arrive."""
    return memoryview(mmap.mmap(-1, size) if size > LEAST_BYTES else bytearray(size))


def refuse(call: Message) -> Message:
    """Answer the calls to an end that offers nothing."""
    raise errors.MailboxDenied("This end of the connection answers no such request.")


class Link:
    """One end. ``answer`` gets each call of the other end on a thread of its own, and returns the reply.

    It may return a call on another link instead. That is cancelled with this one, or repeated attempts would pile up.

    ``hang_up`` is called once, at the end. It should make ``reader`` and ``writer`` return.
    """

    def __init__(
        self,
        reader: io.RawIOBase,
        writer: io.RawIOBase,
        answer: Callable[[Message], Message | Future[Message]] = refuse,
        hang_up: Callable[[], object] = lambda: None,
        allocate: Callable[[int], memoryview] = allocate_bytes,
    ) -> None:
        self.ended = threading.Event()
        self._reader = reader
        self._writer = writer
        self._answer = answer
        self._hang_up = hang_up
        self._allocate = allocate
        self._numbers = itertools.count(1)  # a reply has the negative number of its call
        self._changed = threading.Condition()
        self._calls: dict[int, Future[Message]] = {}
        self._passed_on: dict[int, Future[Message]] = {}
        self._urgent: deque[bytes] = deque()
        self._unsent: dict[int, memoryview] = {}
        self._arriving: dict[int, tuple[Message, memoryview]] = {}
        self._window = Window()
        self._silent_pings = 0
        for work in (self._read_frames, self._write_frames, self._ping):
            threading.Thread(target=self._run, args=(work,), name="gradientmail-link", daemon=True).start()

    def call(self, message: Message) -> Future[Message]:
        """Return the future reply. Its error is that of the other end, or :class:`LinkLost`. It can be cancelled."""
        future: Future[Message] = Future()
        with self._changed:
            if self.ended.is_set():
                raise LinkLost("The connection is lost.")
            number = next(self._numbers)
            self._calls[number] = future
            self._send(number, message)
        future.add_done_callback(lambda _: self._forget(number))
        return future

    def ask(self, do: str, body: bytes | memoryview = b"", **arguments: object) -> Message:
        """Make a call, and wait for its reply."""
        return self.call(Message({"do": do, **arguments}, body)).result()

    def close(self) -> None:
        """End the link, and fail its open calls. Safe to call twice."""
        with self._changed:
            if self.ended.is_set():
                return
            self.ended.set()
            calls = list(self._calls.values())
            self._unsent.clear()
            self._changed.notify()
        with suppress(OSError):
            self._hang_up()
        for future in list(self._passed_on.values()):
            future.cancel()
        for future in calls:
            with suppress(InvalidStateError):
                future.set_exception(LinkLost("The connection is lost."))

    def _run(self, work: Callable[[], None]) -> None:
        try:
            with suppress(OSError, EOFError, ValueError, LookupError, OverflowError):  # also for malformed frames
                work()
        finally:
            self.close()

    def _ping(self) -> None:
        while not self.ended.wait(PING_SECONDS) and self._silent_pings < SILENT_PINGS:
            self._silent_pings += 1
            self._queue(PING)

    # -- sending -------------------------------------------------------------------------------------------

    def _queue(self, frame: bytes) -> None:
        with self._changed:
            self._urgent.append(frame)
            self._changed.notify()

    def _send(self, number: int, message: Message) -> None:
        head = json.dumps(message.head).encode()
        size = len(message.body)
        with self._changed:
            if size <= LEAST_BYTES:
                self._queue(_FRAME.pack(_WHOLE, number, len(head), size, 0) + head + message.body)
            else:
                self._queue(_FRAME.pack(_HEAD, number, len(head), size, 0) + head)
                self._unsent[number] = memoryview(message.body)

    def _forget(self, number: int) -> None:
        with self._changed:
            if self._calls.pop(number).cancelled():
                self._unsent.pop(number, None)
                self._queue(_FRAME.pack(_CANCEL, number, 0, 0, 0))

    def _write_frames(self) -> None:
        with self._writer:
            while frame := self._take_frame():
                write_all(self._writer, frame)

    def _take_frame(self) -> bytes:
        with self._changed:
            self._changed.wait_for(lambda: self.ended.is_set() or self._urgent or (self._unsent and self._window.chunk))
            if self.ended.is_set():
                return b""
            if self._urgent:
                return self._urgent.popleft()
            number = next(iter(self._unsent))
            rest = self._unsent.pop(number)
            count = min(self._window.chunk, len(rest))
            if count < len(rest):
                self._unsent[number] = rest[count:]
            self._window = self._window.send(count)
            # This copies the chunk, because the owner of a cancelled call may use its buffer again.
            return _FRAME.pack(_CHUNK, number, count, 0, time.monotonic()) + rest[:count]

    # -- receiving -----------------------------------------------------------------------------------------

    def _read_frames(self) -> None:
        with self._reader:
            while not self.ended.is_set():
                kind, number, count, size, seconds = _FRAME.unpack(self._read(_FRAME.size))
                if kind in (_HEAD, _WHOLE):
                    self._begin(number, dict(json.loads(self._read(count))), size)
                    self._fill(number, size if kind == _WHOLE else 0)
                elif kind == _CHUNK:
                    self._fill(number, count)
                    self._queue(_FRAME.pack(_CONFIRM, 0, 0, count, time.monotonic() - seconds))
                elif kind == _CONFIRM:
                    with self._changed:
                        self._window = self._window.confirm(size, seconds)
                        self._changed.notify()
                elif kind == _CANCEL:
                    self._drop(number)
                elif kind != _PING:
                    raise ValueError("unknown frame")

    def _begin(self, number: int, head: dict[str, Any], size: int) -> None:
        body = self._allocate(size)
        self._arriving[number] = (Message(head, body), body)

    def _fill(self, number: int, count: int) -> None:
        message, rest = self._arriving.pop(number)
        if count > len(rest):
            raise ValueError("a body is longer than its size")
        self._read_into(rest[:count])
        if count < len(rest):
            self._arriving[number] = (message, rest[count:])
        elif number > 0:
            threading.Thread(target=self._reply, args=(number, message), name="gradientmail-call", daemon=True).start()
        else:
            with suppress(KeyError, InvalidStateError):  # the call was cancelled
                _resolve(self._calls[-number], message)

    def _drop(self, number: int) -> None:
        self._arriving.pop(number, None)
        with suppress(KeyError):
            self._passed_on[number].cancel()
        with self._changed:
            if number > 0 and self._unsent.pop(-number, None) is not None:
                self._queue(_FRAME.pack(_CANCEL, -number, 0, 0, 0))

    def _read(self, count: int) -> bytearray:
        if count > MAX_HEAD_BYTES:
            raise ValueError("a head is too long")
        buffer = bytearray(count)
        self._read_into(memoryview(buffer))
        return buffer

    def _read_into(self, buffer: memoryview) -> None:
        while buffer:
            count = self._reader.readinto(buffer)
            if not count:
                raise EOFError
            self._silent_pings = 0
            buffer = buffer[count:]

    def _reply(self, number: int, call: Message) -> None:
        try:
            reply = self._answer(call)
            if isinstance(reply, Future):
                self._passed_on[number] = reply
                reply = reply.result()
        except errors.GradientMailError as error:
            kind = next(one.__name__ for one in type(error).__mro__ if one.__module__ == errors.__name__)
            reply = Message({"error": kind, "cause": error.cause, "remedy": error.remedy})
        except Exception as error:  # the caller must not wait forever
            reply = Message({"error": "MailboxError", "cause": f"{type(error).__name__}: {error}."})
        self._passed_on.pop(number, None)
        self._send(-number, reply)


def _resolve(future: Future[Message], reply: Message) -> None:
    if "error" not in reply.head:
        future.set_result(reply)
        return
    kinds = {name: one for name, one in vars(errors).items() if isinstance(one, type)}
    kind = kinds.get(str(reply.head["error"]), errors.MailboxError)
    future.set_exception(kind(str(reply.head.get("cause", "")), str(reply.head.get("remedy", ""))))


def write_all(writer: io.RawIOBase, data: bytes) -> None:
    """Write to an unbuffered stream, which may take only a part at a time."""
    rest = memoryview(data)
    while rest:
        rest = rest[writer.write(rest) :]
