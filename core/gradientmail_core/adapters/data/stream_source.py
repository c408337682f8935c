"""The batches of a shared job's steps, from a sequence or a stream. ``loader_source.py`` reads indexed loaders."""

import hashlib
import itertools
import logging
import math
import random
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, Final, TypeVar, cast

import numpy as np

from gradientmail_core.adapters.data.batch_source import (
    BatchSource,
    JobSteps,
    Json,
    Progress,
    Ranks,
    StepBatches,
    find_batches,
)
from gradientmail_core.adapters.data.kept_data import KeptData
from gradientmail_core.adapters.data.random_states import OwnRandomState, list_data_generators
from gradientmail_core.adapters.data.same_samples import OWN_DATA, check_samples
from gradientmail_core.adapters.data.sample_digests import digest_content, split_batch
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.step_shape import StepShape, make_step_mismatch

T = TypeVar("T")

logger = logging.getLogger("gradientmail")

CATCH_UP_SECONDS: Final = 1.0
"""How long a late node reads before it looks where the job is now. If it gets there sooner, it has caught up."""
SLOW_CATCH_UP_SECONDS: Final = 30.0
"""After reading for this long, a late node says why it doesn't train. By then, a user who saw it join wonders."""


class Turn(dict[str, list[Any]]):
    """One batch for each process of a job's first machine, which these processes train at the same time.

    The key ``batches`` has the collated batches, and ``samples`` has the list of samples of each.
    """


class SequenceSource(BatchSource):
    """Supplies a shared job's batches from a list or a range, epoch after epoch, without shuffling.

    Each item is one batch, and a step has ``accumulate`` of them.
    """

    def __init__(self, items: Sequence[object], accumulate: int, ranks: Ranks | None = None) -> None:
        self._items = items
        self._accumulate = accumulate
        self._ranks = ranks or Ranks()

    def check(self, described: Job, job: JobSteps) -> Job:
        """Compare the items, unless they are a range, with the first node's. Return ``described`` unchanged."""
        if not isinstance(self._items, range):
            check_samples(self._items, job, self._ranks)
        return described

    def read(self, step: int, job: JobSteps) -> StepBatches:
        """Return the consecutive items that belong to ``step``. The last step of an epoch may have fewer."""
        places = find_batches(step, len(self._items), self._accumulate)
        return StepBatches(len(places), (self._items[place] for place in places))


class StreamSource(BatchSource):
    """Supplies a shared job's batches from data that can only be read in order.

    Every node reads the whole stream, and skips the steps of the others. It caches batches until they are merged, in
    case it has to train them after a crash. Before each pass, all nodes set the global random generators to the same
    state.

    Args:
        open_pass: Returns the batches of a pass over the data, given its number.
        accumulate: The number of batches in a step.
        span_passes: Fill the last step of a pass with batches of the next. Otherwise that step may have fewer.
        dataset: The samples from which the batches are made, if they have indices. The nodes compare them.
        compares_batches: Compare the first batch of each pass with the first node's. If it differs, this node skips
            nothing from then on, because no step means the same on both.
    """

    def __init__(
        self,
        open_pass: Callable[[int], Iterator[object]],
        accumulate: int,
        ranks: Ranks,
        *,
        span_passes: bool = False,
        dataset: Sequence[object] = (),
        compares_batches: bool = True,
    ) -> None:
        self._open_pass = open_pass
        self._accumulate = accumulate
        self._ranks = ranks
        self._span_passes = span_passes
        self._dataset = dataset
        self._compares_batches = compares_batches
        self._step_batches: Iterator[list[object]] | None = None
        """Yields the batches of one step after the other, from ``_next_step`` on. None until reading begins."""
        self._next_step = 0
        self._is_same_stream = True
        """False once this node's stream has turned out to differ from the first node's."""
        self._kept = KeptData[int]()
        """The batches of the unmerged steps that were read, by step."""
        self._random_state: OwnRandomState | None = None
        """The stream's private state of the global generators. None while it shares them with the training."""
        self.deal: Callable[[StepShape], BatchSource | None] | None = None
        """Returns a source of the same stream for a job with another shape, if there is one."""

    def follow(self, first: StepShape, job: JobSteps) -> BatchSource:
        """Return the source that reads this stream in the steps of the job's ``first`` machine: this or a new one.

        Raises:
            RunMismatch: The step shapes differ, and the stream can't be read in another shape.
        """
        own, proposed = self.shapes or (first, first)
        if own == proposed and not job.compares_data:
            return self
        if self.deal is not None and (dealt := self.deal(first)) is not None:
            return dealt
        if own != first:
            raise make_step_mismatch(own, first, "Its data can only be read in order, in the script's own batches.")
        return self

    def check(self, described: Job, job: JobSteps) -> Job:
        """Compare the samples with the first node's, if they have indices. Return ``described`` unchanged."""
        check_samples(self._dataset, job, self._ranks, prefix=self.prefix)
        return described

    def call_with_dataset(self, work: Callable[[Sequence[object]], T]) -> T:
        """Return ``work(dataset)`` on all ranks, computed on rank 0. Without a dataset, it gets an empty sequence."""
        return self._ranks.run_on_rank_zero(lambda: work(self._dataset))

    def catch_up(self, job: JobSteps) -> None:
        """Skip through the stream to the job's unclaimed steps, while this node rests and the others train.

        Warns once if that takes long: a node that reads no faster than the others train never gets there.
        """
        warns_at = time.monotonic() + SLOW_CATCH_UP_SECONDS
        while True:
            progress = job.find_progress()
            is_behind = progress.has_company and self._next_step < progress.front
            if not is_behind or not job.rest():
                return
            if time.monotonic() > warns_at and self._ranks.rank == 0:
                warns_at = math.inf
                job.warn(
                    "This machine doesn't train yet, because it must first read all earlier batches. It has reached "
                    f"step {self._next_step:,}, and the others step {progress.front:,}. If making a batch takes as "
                    "long as training it, it never catches up. Then prepare the data before the training."
                )
            if self._read_until(job.find_progress().front, job, CATCH_UP_SECONDS):
                return

    def read(self, step: int, job: JobSteps) -> StepBatches:
        """Return the batches of ``step``, skipping through the stream up to it.

        An earlier step comes from the cache, or else the stream is read again from its start. A stream that differs
        from the first node's simply gives its next batches.
        """
        if self._is_same_stream and step < self._next_step:
            if all(self._ranks.gather(step in self._kept)):
                batches = self._kept.get(step)
                return StepBatches(len(batches), iter(batches))
            self._rewind()
        progress = self._refresh_progress(job)
        while True:
            batches = self._read_next_step(job, progress)
            if self._next_step > step or not self._is_same_stream:
                return StepBatches(len(batches), iter(batches))

    def close(self) -> None:
        """Drop the open stream and the cached batches."""
        self._rewind()
        self._kept = KeptData()

    def _rewind(self) -> None:
        """Drop the open stream, so that the next read begins at step 0."""
        self._step_batches = None
        self._next_step = 0

    def _read_until(self, step: int, job: JobSteps, seconds: float) -> bool:
        """Skip through the stream until ``step`` is the next step to read, for at most ``seconds``.

        Nothing more is skipped once the stream turns out to differ from the first node's.

        Returns:
            False if the time ran out in any process of the node.
        """
        progress = self._refresh_progress(job)
        deadline = time.monotonic() + seconds
        while self._next_step < step:
            if any(self._ranks.gather(time.monotonic() > deadline)):
                return False
            batches = self._read_next_step(job, progress)
            if not self._is_same_stream and self._step_batches is not None:
                # No other node trains these batches, so put them back.
                self._step_batches = itertools.chain([batches], self._step_batches)
                break
        return True

    def _refresh_progress(self, job: JobSteps) -> Progress:
        """Fetch and return the job's progress, and drop the cached batches of the steps that are done.

        Once the node has skipped a step or isn't alone, the stream also gets a random state of its own.
        """
        progress = job.find_progress()
        self._kept.keep_only(lambda step: StepSet.between(step, step + 1) - progress.done)
        if self._random_state is None and (job.has_jumped or progress.has_company):
            # Nodes train different steps, so what these draw must not change the stream.
            self._random_state = OwnRandomState(list_data_generators())
        return progress

    def _read_next_step(self, job: JobSteps, progress: Progress) -> list[object]:
        """Read and return the batches of the stream's next step.

        Once nodes share the stream, the batches are cached, too, unless ``progress`` shows that the step is done.
        """
        if self._step_batches is None:
            self._step_batches = self._iterate_steps(job)
        step = self._next_step
        with self._random_state or nullcontext():
            batches = next(self._step_batches)
            self._next_step = step + 1

        is_shared = self._random_state is not None and self._is_same_stream
        if is_shared and StepSet.between(step, step + 1) - progress.done:
            self._kept.add(step, batches)
        return batches

    def _iterate_steps(self, job: JobSteps) -> Iterator[list[object]]:
        """Yield a list of batches for each step, from step 0 on, over endless passes through the data."""
        passes = (self._read_pass(number, job) for number in itertools.count())
        for batches in [itertools.chain.from_iterable(passes)] if self._span_passes else passes:
            while step_batches := list(itertools.islice(batches, self._accumulate)):
                yield step_batches

    def _share_random_state(self, name: str, job: JobSteps) -> None:
        """Set the global random generators to the states that the first node has published under ``name``.

        This node proposes its own states. It keeps them if its stream differs from the first node's.
        """
        states = cast("list[Json]", job.agree(name, self._ranks.gather(_read_random_state())))
        if self._is_same_stream and states:
            _write_random_state(states[self._ranks.rank if len(states) == self._ranks.size else 0])

    def _begin_pass(self, number: int, job: JobSteps) -> Iterator[object]:
        """Return an iterator over the batches of pass ``number`` over the data. Subclasses may override this."""
        return self._open_pass(number)

    def _read_pass(self, number: int, job: JobSteps) -> Iterator[object]:
        """Yield the batches of pass ``number``, after adopting the first node's random state for it.

        The first batch is compared with the first node's, unless that is turned off.

        Raises:
            ConfigurationError: The pass has no batch.
        """
        self._share_random_state(f"random-{number}", job)
        batches = self._begin_pass(number, job)
        try:
            first_batch = next(batches)
        except StopIteration:
            raise ConfigurationError(
                f"Pass {number + 1} over the data has no batch, but the job has more steps.",
                "Use data that can be read again, and not a generator. Or train fewer steps, or pass split_work=False.",
            ) from None
        if self._compares_batches:
            self._compare_first(first_batch, number, job)
        yield first_batch
        yield from batches

    def _compare_first(self, batch: object, number: int, job: JobSteps) -> None:
        """Compare the first ``batch`` of pass ``number`` with the first node's; if it differs, stop skipping steps."""
        if isinstance(batch, Turn):  # it has the batches of all processes
            own_digests = [*map(_identify, batch["batches"])]
        else:
            own_digests = self._ranks.gather(_identify(batch))
        run_digests = job.agree(f"{job.edition}{self.prefix}first-batch-{number}", own_digests)
        if not _are_same(own_digests, run_digests) and self._is_same_stream:
            self._use_own_stream(job)

    def _use_own_stream(self, job: JobSteps) -> None:
        """Note that this node's stream differs from the first node's, so that it skips no more steps.

        Raises:
            RunMismatch: The user hasn't said that it may differ.
        """
        if job.compares_data:
            raise RunMismatch(
                "This machine's stream differs from the job's, so samples would be repeated or left out.",
                "Give the stream the same files, seed and workers on every machine. If each has its own data on "
                f"purpose, pass {OWN_DATA}.",
            )
        self._is_same_stream = False


def _identify(batch: object) -> str:
    """Return the exact digest of a batch, for comparing it with another node's.

    If the batch has floating-point fields, a second digest follows after a space. It allows for another kind of GPU.
    """
    content = digest_content(split_batch(batch))
    return fingerprint(batch) if content is None else f"{fingerprint(batch)} {content}"


def _are_same(own_digests: Sequence[str], run_digests: Json) -> bool:
    """Return whether two lists of results of :func:`_identify` have a digest in common at each position."""
    if not isinstance(run_digests, list) or len(run_digests) != len(own_digests):
        return False
    pairs = zip(own_digests, run_digests, strict=True)
    return all(set(here.split()) & set(str(there).split()) for here, there in pairs)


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
    """Return the states of the global generators of Python, NumPy, and PyTorch on the CPU, as JSON values."""
    torch = sys.modules.get("torch")
    name, keys, *numbers = cast("tuple[str, np.ndarray, int, int, float]", np.random.get_state())
    return [
        random.getstate(),
        [name, keys.tolist(), *numbers],
        torch.get_rng_state().tolist() if torch is not None else None,
    ]


def _write_random_state(state: Json) -> None:
    """Set the global generators of Python, NumPy and PyTorch to a result of :func:`_read_random_state`.

    A state that can't be used is only logged.
    """
    torch = sys.modules.get("torch")
    try:
        (version, numbers, gauss), numpy_state, torch_state = cast("list[list[object]]", state)
        random.setstate((version, tuple(cast("list[int]", numbers)), gauss))
        np.random.set_state(cast("tuple[str, np.ndarray, int, int, float]", tuple(numpy_state)))
        if torch is not None and torch_state:
            torch.set_rng_state(torch.tensor(torch_state, dtype=torch.uint8, device="cpu"))
    except (TypeError, ValueError, IndexError, OverflowError, RuntimeError):
        logger.debug("Another node's random state can't be used.")  # the first batch shows whether that matters
