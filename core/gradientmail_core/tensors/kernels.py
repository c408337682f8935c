"""Fast arithmetic on large fp32 arrays.

Arrays are processed in blocks that fit into a CPU core's cache, on several threads. numpy releases the interpreter lock
during each operation, so the threads run in parallel.

Except for :func:`dot`, the functions here give the same bytes on every CPU and with any number of threads. Block
borders are therefore fixed, sums are computed in fp64 and added in the order of the blocks, and neither BLAS nor
transcendental functions are used, because these differ between CPUs.

The environment variable ``GRADIENTMAIL_THREADS`` sets the number of threads. The default is the number of CPUs
available to the process, but at most eight, because a few threads already use all memory bandwidth.
"""

import hashlib
import itertools
import os
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.compiled_loops import CACHE_LINE
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils.arithmetic import ceil_div
from gradientmail_core.utils.user_text import read_variable

S = TypeVar("S", bound=np.generic)

BLOCK = 65536
"""Elements in a block (256 KiB of fp32). Encoded fragments can be decoded from any multiple of this."""

SPAN = 4 * BLOCK
"""Elements in a span, which is used where several arrays are read and written at once.

That is faster than blocks although it exceeds a core's cache: the CPU can prefetch longer runs, and threads wait less
often for the interpreter lock.
"""

MAX_RUN_SPANS = 16
"""The most spans that a compiled loop gets at once. A call for each span would take a fifth longer."""
RUNS_PER_THREAD = 4
"""Shorter runs of spans are chosen if a thread would get fewer, so that all threads finish at about the same time."""

MAX_PRODUCT = 64**3
MAX_DOT = 8192
"""The most multiplications in a product of matrices, and of vectors. For more, OpenBLAS starts threads of its own.

They would slow down the training. Limiting them instead would also limit the trainer, if it uses the same BLAS.
"""

CHECKSUM_COLUMNS = 512  # part of the stored format
MAX_THREADS = 8
# Up to a million elements, waking other threads takes longer than the work.
INLINE_BLOCKS = 16
INLINE_SPANS = 4


def thread_count() -> int:
    """Return how many threads share the work on a large array, including the calling thread.

    That is ``GRADIENTMAIL_THREADS`` if it is set, and otherwise the available CPUs, but at most :data:`MAX_THREADS`.
    """
    setting = read_variable("GRADIENTMAIL_THREADS") or ""
    if setting.isdigit() and int(setting) > 0:
        return int(setting)
    available = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else (os.cpu_count() or 1)
    return min(available, MAX_THREADS)


class _Pool:
    """The process's worker threads, created at first use and again after a fork."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.executor: ThreadPoolExecutor | None = None

    def submit(self, work: Callable[[], None], count: int) -> "list[Future[None]]":
        """Queue ``count`` calls of ``work`` on the worker threads, starting these if needed; return the futures."""
        with self.lock:
            if self.executor is None:
                self.executor = ThreadPoolExecutor(max(thread_count() - 1, 1), thread_name_prefix="gradientmail-kernel")
            return [self.executor.submit(work) for _ in range(count)]

    def stop(self) -> None:
        """Wait for the worker threads to finish their work, and end them."""
        with self.lock:
            executor = self.executor
            self.executor = None
        if executor is not None:
            executor.shutdown()


class _ThreadState(threading.local):
    """Each thread's own state: whether it is inside a parallel :func:`for_each`, and its scratch arrays by name."""

    def __init__(self) -> None:
        self.is_busy = False
        self.buffers: dict[str, NDArray[np.uint8]] = {}


_pool = _Pool()
_thread = _ThreadState()


def _reset_after_fork() -> None:
    """Forget the parent's thread pool in a forked child, in which these threads don't exist."""
    _pool.lock = threading.Lock()
    _pool.executor = None
    _thread.is_busy = False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)


def stop_threads() -> None:
    """End the worker threads for arithmetic on large arrays. The next call that needs them starts new ones."""
    _pool.stop()


def for_each(count: int, work: Callable[[int], object], inline: int = 1) -> None:
    """Call ``work(i)`` for every ``i`` in ``range(count)``, on several threads if there are more than ``inline``.

    Calls from inside ``work`` run on the calling thread. If ``work`` raises, the first exception is raised here after
    all threads have stopped.
    """
    threads = 1 if count <= inline or _thread.is_busy else min(thread_count(), count)
    if threads <= 1:
        for index in range(count):
            work(index)
        return

    indices = itertools.count()

    def work_through() -> None:
        """Take indices from the counter that all threads share, until none is left."""
        _thread.is_busy = True
        try:
            while (index := next(indices)) < count:
                work(index)
        finally:
            _thread.is_busy = False
            _thread.buffers.clear()  # the scratch arrays of all kinds of work would add up to 20 MB on each thread

    helpers = _pool.submit(work_through, threads - 1)
    try:
        work_through()
    finally:
        # Helpers that haven't started are cancelled, and exception() waits for the others.
        started = [helper for helper in helpers if not helper.cancel()]
        failures = [failure for helper in started if (failure := helper.exception()) is not None]
    if failures:
        raise failures[0]


def for_blocks(size: int, work: Callable[[int, int], object]) -> None:
    """Call ``work(start, stop)`` for each range of :data:`BLOCK` elements up to ``size``, on several threads."""
    count = ceil_div(size, BLOCK)
    for_each(count, lambda index: work(index * BLOCK, min((index + 1) * BLOCK, size)), INLINE_BLOCKS)


def for_spans(size: int, work: Callable[[int, int], object], shortcut: Callable[[int, int], int] | None = None) -> None:
    """Call ``work(start, stop)`` for each range of :data:`SPAN` elements up to ``size``, on several threads.

    Args:
        shortcut: ``shortcut(start, stop)`` does the work for as much of several spans as it can, and returns where it
            has stopped. ``work`` then gets only the rest of that span. Its results must not depend on how many spans it
            gets at once, because that depends on the number of threads.
    """
    spans = ceil_div(size, SPAN)
    run_spans = min(max(spans // (RUNS_PER_THREAD * thread_count()), 1), MAX_RUN_SPANS) if shortcut else 1

    def work_through_run(index: int) -> None:
        start = index * run_spans * SPAN
        end = min(start + run_spans * SPAN, size)
        while start < end:
            if shortcut is not None:
                start = shortcut(start, end)
            stop = min((start // SPAN + 1) * SPAN, end)
            if start < stop:
                work(start, stop)
            start = stop

    for_each(ceil_div(spans, run_spans), work_through_run, INLINE_SPANS if run_spans == 1 else 1)


def sum_blocks(size: int, work: Callable[[int, int], float]) -> float:
    """Return the sum of ``work(start, stop)`` over all blocks of an array with ``size`` elements.

    The blocks are computed on several threads, but added in their order, so the result is reproducible.
    """
    sums = [0.0] * ceil_div(size, BLOCK)

    def sum_block(start: int, stop: int) -> None:
        sums[start // BLOCK] = work(start, stop)

    for_blocks(size, sum_block)
    return sum_in_order(sums)


def sum_in_order(values: Iterable[float]) -> float:
    """Add floats from left to right, which gives the same result with every Python version.

    The built-in ``sum`` rounds differently since 3.12.
    """
    total = 0.0
    for value in values:
        total += value
    return total


def scratch(name: str, count: int, dtype: type[S]) -> NDArray[S]:
    """Return an uninitialized array that this thread may use until it asks for the same ``name`` again.

    Allocating a new array for each block would take longer than the arithmetic on it.
    """
    needed = count * np.dtype(dtype).itemsize
    buffer = _thread.buffers.get(name)
    if buffer is None or buffer.nbytes < needed:
        # It starts at a cache line, because vector instructions that span two are slower.
        memory = np.empty(needed + CACHE_LINE, np.uint8)
        buffer = memory[-memory.ctypes.data % CACHE_LINE :]
        _thread.buffers[name] = buffer
    return buffer[:needed].view(dtype)


def subtract(a: FlatArray, b: FlatArray, out: FlatArray) -> None:
    """Compute ``out = a - b``; ``out`` may be ``a`` or ``b``."""

    def subtract_groups(start: int, stop: int) -> int:
        end = stop - stop % compiled_loops.GROUP
        return end if compiled_loops.subtract(a[start:end], b[start:end], out[start:end]) else start

    for_spans(out.size, lambda i, j: np.subtract(a[i:j], b[i:j], out=out[i:j]), subtract_groups)


def add(a: FlatArray, b: FlatArray, out: FlatArray) -> None:
    """Compute ``out = a + b``; ``out`` may be ``a`` or ``b``."""
    for_blocks(out.size, lambda i, j: np.add(a[i:j], b[i:j], out=out[i:j]))


def copy(source: FlatArray, out: FlatArray) -> None:
    """Copy ``source`` to ``out``."""
    for_blocks(out.size, lambda i, j: np.copyto(out[i:j], source[i:j]))


def is_finite(values: FlatArray) -> bool:
    """Return True if no value is infinite or NaN."""
    has_non_finite = False

    def check(start: int, stop: int) -> None:
        nonlocal has_non_finite
        if not has_non_finite:
            finite = scratch("is_finite", stop - start, np.bool_)
            if not np.isfinite(values[start:stop], out=finite).all():
                has_non_finite = True

    for_blocks(values.size, check)
    return not has_non_finite


def checksum(values: FlatArray | NDArray[np.uint8]) -> str:
    """Return a checksum of an array's bytes as 64 hex digits, in a tenth of the time of their sha256.

    It depends on every bit, but finds only accidents, not forgeries. Each span is seen as a table, and the sums of its
    rows and columns are hashed.
    """
    data = values.view(np.uint8)
    size = ceil_div(data.size, 4)  # in fp32 values
    digests = [b""] * ceil_div(size, SPAN)

    def hash_spans(start: int, spans: NDArray[np.uint8]) -> None:
        # A cell of a table has eight bytes. Those after the last whole row are hashed as they are.
        rows = spans.shape[1] // (8 * CHECKSUM_COLUMNS)
        whole = rows * 8 * CHECKSUM_COLUMNS
        tables = spans[:, :whole].view(np.uint64).reshape(len(spans), rows, CHECKSUM_COLUMNS)
        sums = np.empty((len(spans), rows + CHECKSUM_COLUMNS), np.uint64)
        if not compiled_loops.sum_tables(tables, sums):
            sums = np.hstack([np.einsum("tij->ti", tables), np.add.reduce(tables, axis=1)])
        for index, (span, span_sums) in enumerate(zip(spans, sums, strict=True), start // SPAN):
            digests[index] = hashlib.sha256(span_sums.tobytes() + span[whole:].tobytes()).digest()

    def hash_whole_spans(start: int, stop: int) -> int:
        end = min(stop, data.size // 4) // SPAN * SPAN
        hash_spans(start, data[4 * start : 4 * end].reshape(-1, 4 * SPAN))
        return end

    for_spans(size, lambda start, stop: hash_spans(start, data[np.newaxis, 4 * start : 4 * stop]), hash_whole_spans)
    return hashlib.sha256(b"".join(digests)).hexdigest()


def dot(a: NDArray[np.float32], b: NDArray[np.float32]) -> float:
    """Return the inner product of two arrays of one shape, on this thread.

    BLAS computes it in fp32, so its last bits depend on the CPU.
    """
    a = a.reshape(-1)
    b = b.reshape(-1)
    # Products of at most MAX_DOT elements keep BLAS from starting threads.
    whole = a.size // MAX_DOT * MAX_DOT
    total = float(np.dot(a[whole:], b[whole:])) if whole < a.size else 0.0
    if whole:
        total += sum(np.matmul(a[:whole].reshape(-1, 1, MAX_DOT), b[:whole].reshape(-1, MAX_DOT, 1)).ravel().tolist())
    return total
