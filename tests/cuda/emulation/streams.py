"""Streams that make their copies as late as CUDA allows, so code that forgets to wait for one gets wrong values.

Kernels, and all work of the default stream, run at once.
"""

import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from tests.cuda.emulation.compiled import STATE

_STREAMS: "weakref.WeakSet[Stream]" = weakref.WeakSet()


class Stream:
    """A queue of ``pending`` work, after ``done`` items. A test can add to it, to stand for a slow kernel."""

    def __init__(self, *_: object, **__: object) -> None:
        self.pending: list[Callable[[], object]] = []
        self.done = 0
        _STREAMS.add(self)

    def record_event(self, event: "Event | None" = None) -> "Event":
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event: "Event") -> None:
        if self is _DEFAULT:
            event.complete()
        else:
            self.pending.append(event.complete)

    def wait_stream(self, other: "Stream") -> None:
        self.wait_event(other.record_event())

    def synchronize(self) -> None:
        self.record_event().synchronize()


class Event:
    """A position in a stream."""

    def __init__(self, enable_timing: bool = False, *_: object, **__: object) -> None:
        self._is_timed = enable_timing
        self._reached_at = 0.0
        self._stream = _DEFAULT
        self._position = 0

    def record(self, stream: Stream | None = None) -> None:
        self._stream = stream or _CURRENT.get()
        self._note_time()
        if self._is_timed and self._stream.pending:
            self._stream.pending.append(self._note_time)
        self._position = self._stream.done + len(self._stream.pending)

    def _note_time(self) -> None:
        self._reached_at = time.monotonic()

    def elapsed_time(self, end: "Event") -> float:
        if not all(event._is_timed and event.query() for event in (self, end)):
            raise RuntimeError("Both events must be timed and complete.")
        return 1000 * (end._reached_at - self._reached_at)

    def query(self) -> bool:
        return self._stream.done >= self._position

    def complete(self) -> None:
        """Do the stream's work up to here."""
        with torch._C.DisableTorchFunction():
            while not self.query():
                self._stream.done += 1
                self._stream.pending.pop(0)()

    def synchronize(self) -> None:
        STATE.synchronizations += 1
        self.complete()


_DEFAULT = Stream()
_CURRENT = ContextVar("stream", default=_DEFAULT)


class LateCopies(TorchFunctionMode):
    """Puts copies that don't block into the current stream."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = kwargs or {}
        stream = _CURRENT.get()
        if function is not torch.Tensor.copy_ or not options.get("non_blocking") or stream is _DEFAULT:
            return function(*args, **options)
        assert all(tensor.is_cuda or tensor.is_pinned() for tensor in args), "such a copy blocks"
        target, source = (tensor.detach() for tensor in args)
        stream.pending.append(lambda: target.copy_(source, non_blocking=True))
        return args[0]


@contextmanager
def use_stream(stream: Stream | None) -> Iterator[None]:
    token = _CURRENT.set(stream or _CURRENT.get())
    try:
        with LateCopies():
            yield
    finally:
        _CURRENT.reset(token)


def synchronize() -> None:
    STATE.synchronizations += 1
    for stream in list(_STREAMS):
        stream.record_event().complete()


def install() -> None:
    vars(torch._C).update(_cuda_synchronize=synchronize, _cuda_getCurrentRawStream=lambda index: 0)
    vars(torch.cuda).update(
        Stream=Stream,
        Event=Event,
        stream=use_stream,
        current_stream=lambda device=None: _CURRENT.get(),
        default_stream=lambda device=None: _DEFAULT,
        is_current_stream_capturing=lambda: False,
    )
    torch.Tensor.record_stream = lambda tensor, stream: None
