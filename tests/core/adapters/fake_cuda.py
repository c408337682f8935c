"""A CUDA device that is simulated on the CPU. Its streams do their work as late as CUDA allows.

So code that forgets to wait for a stream gets wrong values.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.overrides import TorchFunctionMode


class FakeStream:
    """A queue of work, of which the first ``done`` items are complete."""

    def __init__(self, device: object = None) -> None:
        self.work: list[Callable[[], object]] = []
        self.done = 0

    def record_event(self) -> "FakeEvent":
        return FakeEvent(self, len(self.work))

    def wait_stream(self, other: "FakeStream") -> None:
        self.work.append(other.record_event().synchronize)


@dataclass(frozen=True)
class FakeEvent:
    """A position in a stream."""

    stream: FakeStream
    position: int

    def synchronize(self) -> None:
        while self.stream.done < self.position:
            self.stream.done += 1
            self.stream.work[self.stream.done - 1]()


class FakeCuda(TorchFunctionMode):
    """Puts tensors on the CPU, and copies that don't block into the current stream."""

    def __init__(self) -> None:
        self.current = FakeStream()
        self._pinned: set[int] = set()

    @contextlib.contextmanager
    def use_stream(self, stream: FakeStream) -> Iterator[None]:
        before, self.current = self.current, stream
        yield
        self.current = before

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = {name: value for name, value in (kwargs or {}).items() if name != "device"}
        if options.get("non_blocking"):
            assert self._pinned & {tensor.untyped_storage().data_ptr() for tensor in args}, "such a copy blocks"
            self.current.work.append(lambda: function(*args))
            return args[0]
        if function is torch.Tensor.cpu:
            self.current.record_event().synchronize()
        is_pinned = options.pop("pin_memory", False)
        result = function(*args, **options)
        if is_pinned:
            self._pinned.add(result.data_ptr())
        return result
