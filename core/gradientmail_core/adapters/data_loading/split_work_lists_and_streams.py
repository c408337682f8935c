"""The batches of a shared job's steps, from a sequence or a stream. Loaders have ``split_work_loader_order``."""

import hashlib
import itertools
import logging
import random
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias, cast

import numpy as np

from gradientmail_core.errors import ConfigurationError

logger = logging.getLogger("gradientmail")

Json: TypeAlias = "int | float | str | bool | Sequence[Json] | Mapping[str, Json] | None"


@dataclass(frozen=True, slots=True)
class Ranks:
    """A process's number in its node, and a collective function that returns the values of all processes."""

    rank: int = 0
    gather: Callable[[Json], list[Json]] = lambda value: [value]


@dataclass(frozen=True, slots=True)
class StepBatches:
    """The ``count`` batches of an optimizer step. They are loaded when they are read."""

    count: int
    batches: Iterator[object]


class JobSteps(Protocol):
    """What a source of batches needs of the job. All processes of a node call the methods in the same order."""

    def upcoming(self) -> Iterator[int]:
        """Yield the step that is in training, and those that this node trains after it, as far as there are any."""
        ...

    def agree(self, name: str, proposal: Json) -> Json:
        """Return the value that the first node has proposed under this name."""
        ...


class BatchSource(Protocol):
    """Gives all nodes the same batches for the same step."""

    def read(self, step: int, job: JobSteps) -> StepBatches:
        """Return the batches of ``step``. Those of the step before must have been read."""
        ...

    def close(self) -> None:
        """Release workers and files."""
        ...


class SequenceSource:
    """The items of a list or a range, ``accumulate`` in a step, epoch after epoch."""

    def __init__(self, items: Sequence[object], accumulate: int) -> None:
        self._items, self._accumulate = items, accumulate

    def read(self, step: int, job: JobSteps) -> StepBatches:
        places = find_batches(step, len(self._items), self._accumulate)
        return StepBatches(len(places), (self._items[place] for place in places))

    def close(self) -> None:
        pass


def find_batches(step: int, batches: int, accumulate: int) -> range:
    """Return the places of a step's batches in an epoch of so many ``batches``. Its last step may have fewer."""
    first = step % -(-batches // accumulate) * accumulate
    return range(first, min(first + accumulate, batches))


class StreamSource:
    """Data that can only be read in order. Every node reads all of it, and skips the batches of the others.

    ``open_pass(n)`` returns the batches of the n-th pass. Before that, the global random generators are set to the same
    state on all nodes. A step has ``accumulate`` batches; at the end of a pass fewer, unless steps ``span_passes``.

    If the first batch differs from that of the first node, nothing is skipped, because no step means the same on both.
    """

    def __init__(
        self, open_pass: Callable[[int], Iterator[object]], accumulate: int, ranks: Ranks, *, span_passes: bool = False
    ) -> None:
        self._open_pass, self._accumulate, self._ranks = open_pass, accumulate, ranks
        self._span_passes = span_passes
        self._groups: Iterator[list[object]] = iter(())
        self._next_step = sys.maxsize
        self._is_common = True

    def read(self, step: int, job: JobSteps) -> StepBatches:
        if self._is_common and step < self._next_step:
            self._groups, self._next_step = self._read_groups(job), 0
        while True:
            group, self._next_step = next(self._groups), self._next_step + 1
            if self._next_step > step or not self._is_common:
                return StepBatches(len(group), iter(group))

    def close(self) -> None:
        self._groups = iter(())

    def _read_groups(self, job: JobSteps) -> Iterator[list[object]]:
        passes = (self._read_pass(number, job) for number in itertools.count())
        for batches in [itertools.chain.from_iterable(passes)] if self._span_passes else passes:
            while group := list(itertools.islice(batches, self._accumulate)):
                yield group

    def _read_pass(self, number: int, job: JobSteps) -> Iterator[object]:
        states = cast("list[Json]", job.agree(f"random-{number}", self._ranks.gather(_read_random_state())))
        if self._is_common and self._ranks.rank < len(states):
            _write_random_state(states[self._ranks.rank])
        batches = self._open_pass(number)
        try:
            first = next(batches)
        except StopIteration:
            raise ConfigurationError(
                f"Pass {number + 1} over the data has no batch, but the job has more steps.",
                "Use data that can be read again, such as a DataLoader and not a generator, or train fewer steps.",
            ) from None
        own = self._ranks.gather(fingerprint(first))
        if job.agree(f"first-batch-{number}", own) != own and self._is_common:
            self._is_common = False
            if self._ranks.rank == 0:
                logger.warning(
                    "GradientMail: this node's stream begins with another batch than that of the first one. They "
                    "still share the steps, but some samples may be trained twice, and others never. To avoid that, "
                    "give the stream the same seed, workers and batch size on every machine."
                )
        yield first
        yield from batches


def fingerprint(batch: object) -> str:
    """Return a digest of the numbers and texts in a batch. Of other objects, only the type counts."""

    def describe(value: object) -> object:
        if isinstance(value, str | bytes | int | float):
            return value
        if isinstance(value, Mapping):
            return sorted((str(name), repr(describe(part))) for name, part in value.items())
        if isinstance(value, Sequence):
            return [describe(part) for part in value]
        return value.tolist() if hasattr(value, "tolist") else type(value).__name__

    return hashlib.sha256(repr(describe(batch)).encode()).hexdigest()


def _read_random_state() -> Json:
    """Return the states of the global generators of Python, NumPy, and PyTorch on the CPU."""
    torch = sys.modules.get("torch")
    name, keys, *rest = cast("tuple[str, np.ndarray, int, int, float]", np.random.get_state())
    return [
        random.getstate(),
        [name, keys.tolist(), *rest],
        torch.get_rng_state().tolist() if torch is not None else None,
    ]


def _write_random_state(state: Json) -> None:
    torch = sys.modules.get("torch")
    try:
        (version, numbers, gauss), numpy_state, torch_state = cast("list[list[object]]", state)
        random.setstate((version, tuple(cast("list[int]", numbers)), gauss))
        np.random.set_state(cast("tuple[str, np.ndarray, int, int, float]", tuple(numpy_state)))
        if torch is not None and torch_state:
            torch.set_rng_state(torch.tensor(torch_state, dtype=torch.uint8, device="cpu"))
    except (TypeError, ValueError, IndexError, OverflowError, RuntimeError):
        logger.debug("Another node's random state can't be used.")  # the first batch shows whether that matters
