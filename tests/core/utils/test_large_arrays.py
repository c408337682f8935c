"""Large arrays: their memory is reused after its last reader is gone, and the system may write it to disk."""

import errno
import gc
import os
import platform
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils import large_arrays
from gradientmail_core.utils.large_arrays import MIN_LARGE_BYTES, ArrayPool
from tests.core.membership.parts import Place
from tests.simulator.node import wait_until_done

SIZE = MIN_LARGE_BYTES // 4


def address(array: FlatArray) -> int:
    """Return the address of the array's data."""
    return int(array.ctypes.data)


def test_freed_memory_is_reused() -> None:
    pool = ArrayPool()
    first = pool.empty(SIZE, np.float32)
    first[:] = 1.0
    where = address(first)
    del first
    reused = pool.empty(SIZE, np.float32)
    assert address(reused) == where
    assert reused.shape == (SIZE,)
    assert reused.dtype == np.float32
    assert reused.flags.writeable
    assert reused.flags.c_contiguous


READERS: dict[str, Callable[[FlatArray], object]] = {
    "the array": lambda array: array,
    "a slice": lambda array: array[7:9],
    "a slice of a slice": lambda array: array[8:][:4].reshape(2, 2),
    "bytes": lambda array: array.view(np.uint8),
    "a memoryview": lambda array: array.data[3:4],
    "a bound method": lambda array: array.sum,
}


@pytest.mark.parametrize("reader", READERS.values(), ids=READERS)
def test_memory_with_views_is_not_reused(reader: Callable[[FlatArray], object]) -> None:
    pool = ArrayPool()
    array = pool.empty(SIZE, np.float32)
    where = address(array)
    held = [reader(array)]
    del array
    gc.collect()
    others = [pool.empty(SIZE, np.float32) for _ in range(3)]
    assert all(not where <= address(other) < where + MIN_LARGE_BYTES for other in others)
    held.clear()
    assert address(pool.empty(SIZE, np.float32)) == where


def test_torch_tensor_keeps_memory_in_use() -> None:
    torch = pytest.importorskip("torch")
    pool = ArrayPool()
    tensor = torch.from_numpy(pool.empty(SIZE, np.float32))[5:]
    tensor.fill_(3.0)
    pool.empty(SIZE, np.float32).fill(1.0)
    assert bool((tensor == 3.0).all())


def test_pool_size_is_limited() -> None:
    pool = ArrayPool(max_arrays=2)
    arrays = [pool.empty(SIZE, np.float32) for _ in range(4)]
    addresses = {address(array) for array in arrays}
    assert len(addresses) == 4
    arrays.clear()
    assert len(pool._memories) == 2


def test_memory_is_freed_if_nobody_needs_it() -> None:
    pool = ArrayPool()
    array = pool.empty(SIZE, np.float32)
    del array
    pool.forget_unused()
    assert len(pool._memories) == 1
    array = pool.empty(SIZE, np.float32)
    del array
    pool.forget_unused()
    assert len(pool._memories) == 1, "it was used since the last call"
    pool.forget_unused()
    assert not pool._memories


def test_only_similar_sizes_share_memory() -> None:
    pool = ArrayPool()
    array = pool.empty(8 * SIZE, np.float32)
    where = address(array)
    del array
    small = pool.empty(SIZE, np.float32)
    assert not where <= address(small) < where + 8 * MIN_LARGE_BYTES
    assert address(pool.empty(8 * SIZE - 100, np.float32)) == where


def test_small_arrays_are_not_pooled() -> None:
    pool = ArrayPool()
    array = pool.empty(10, np.float32)
    del array
    assert not pool._memories


def test_threads_get_separate_arrays() -> None:
    pool, failures = ArrayPool(), []

    def work(number: int) -> None:
        for _ in range(200):
            array = pool.empty(SIZE, np.float32)
            array[::4096] = number
            if not (array[::4096] == number).all():
                failures.append(number)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures


# -- files -------------------------------------------------------------------------------------------------


def anonymous_bytes() -> int:
    """Return how much of this process's memory the system can't take back."""
    lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith("Anonymous:"))


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory that large arrays are stored in."""
    monkeypatch.setattr(large_arrays, "find_disk_directory", lambda: str(tmp_path))
    return tmp_path


@pytest.mark.skipif(sys.platform != "linux", reason="other systems write any memory to disk")
def test_system_can_write_large_arrays_to_disk(disk: Path) -> None:
    before, pool = anonymous_bytes(), ArrayPool()
    array = pool.empty(16 * SIZE, np.float32)
    array.fill(1.5)
    assert anonymous_bytes() - before < array.nbytes // 4
    assert (array == 1.5).all()
    assert not list(disk.iterdir()), "the file has no name"


def test_memory_of_training_thread_is_not_in_files(disk: Path) -> None:
    before = anonymous_bytes()
    array = ArrayPool(in_files=False).empty(16 * SIZE, np.float32)
    array.fill(1.5)
    assert anonymous_bytes() - before >= array.nbytes


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has this heap")
def test_memory_of_training_thread_is_not_in_its_heap() -> None:
    script = """
from pathlib import Path
import numpy as np
from gradientmail_core.utils.large_arrays import ArrayPool

np.empty(2**24, np.uint8)  # once this is freed, glibc takes smaller arrays from the heap
arrays = np.empty(2**23, np.uint8), ArrayPool(in_files=False).empty(2**23, np.uint8)
heap = [line.split()[0].split("-") for line in Path("/proc/self/maps").read_text().splitlines() if "[heap]" in line]
print([any(int(start, 16) <= one.ctypes.data < int(stop, 16) for start, stop in heap) for one in arrays])
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True).strip() == "[True, False]"


FULL_DISKS: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    "little space": lambda patch: patch.setattr(large_arrays, "MIN_FREE_BYTES", 2**62),
    "space for checkpoints only": lambda patch: patch.setattr(large_arrays, "_checkpoint_bytes", 2**62),
    "no space": lambda patch: patch.setattr(os, "posix_fallocate", raise_disk_full),
    "directory deleted": lambda patch: patch.setattr(large_arrays, "find_disk_directory", lambda: "/nowhere"),
}


def raise_disk_full(*arguments: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize("fill", FULL_DISKS.values(), ids=FULL_DISKS)
def test_full_disk_costs_memory_only(
    fill: Callable[[pytest.MonkeyPatch], None],
    disk: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    fill(monkeypatch)
    large_arrays._warn_of_disk.cache_clear()
    arrays = [ArrayPool().empty(SIZE, np.float32) for _ in range(2)]
    for array in arrays:
        array.fill(1.5)
    assert [record.levelname for record in caplog.records] == ["WARNING"], "it is said once"
    assert "Using more memory than necessary" in caplog.text


def test_missing_disk_is_reported(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(large_arrays, "find_disk_directory", lambda: None)
    large_arrays._warn_of_disk.cache_clear()
    ArrayPool().empty(SIZE, np.float32)
    assert not caplog.text
    ArrayPool().empty(large_arrays.MIN_REPORTED_BYTES, np.uint8)
    assert "isn't on a local disk" in caplog.text


def test_memory_on_failed_disk_is_not_reused(disk: Path) -> None:
    pool = ArrayPool()
    pool.empty(SIZE, np.float32)
    (file,) = [link for link in Path("/proc/self/fd").iterdir() if link.resolve().is_relative_to(disk)]
    os.truncate(file, 0)  # using the mapped file would now kill the process
    pool.empty(SIZE, np.float32).fill(1.0)


def test_open_files_are_limited(disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_arrays, "MAX_FILES", len(large_arrays._mapped_files) + 2)
    pool = ArrayPool(max_arrays=0)
    before = len(os.listdir("/proc/self/fd"))
    arrays = [pool.empty(SIZE, np.float32) for _ in range(4)]
    assert len(os.listdir("/proc/self/fd")) == before + 2
    arrays.clear()
    assert len(os.listdir("/proc/self/fd")) == before


def test_forked_process_does_not_share_memory() -> None:
    array = large_arrays.empty(SIZE)
    del array
    child = os.fork()
    if child == 0:
        large_arrays.empty(SIZE).fill(2.0)
        os._exit(0)
    array = large_arrays.empty(SIZE)
    array.fill(1.0)
    os.waitpid(child, 0)
    assert (array == 1.0).all()


def test_only_local_disks_are_used(tmp_path: Path) -> None:
    assert large_arrays._find_file_system("/proc") == "proc"
    assert large_arrays._find_file_system("/proc/self/fd") == "proc"
    assert large_arrays._find_file_system(str(tmp_path / "missing")) != ""


def test_failed_disk_ends_a_process_that_would_retry_an_upload_forever(disk: Path, tmp_path: Path) -> None:
    program = """
import asyncio, mmap, random
from gradientmail_core import DirectoryMailbox
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox
from gradientmail_core.utils.clock import SystemClock
file = open("file", "w+b")
file.truncate(100)
body = memoryview(mmap.mmap(file.fileno(), 100))
file.truncate(0)
asyncio.run(RetryingMailbox(DirectoryMailbox("run"), SystemClock(), random.Random(0)).put("payload", body))
"""
    ended = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, timeout=60, check=False)
    assert ended.returncode == -signal.SIGBUS


async def test_job_keeps_further_snapshots_in_files(place: Place, disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gradientmail_core.algorithms.fragment_count.MAX_HELD_ELEMENTS", 1)
    monkeypatch.setattr(large_arrays, "MIN_LARGE_BYTES", 1)
    monkeypatch.setattr(large_arrays, "_shared_pool", ArrayPool())
    in_files = []

    def note(snapshot):
        in_files.append(large_arrays.is_in_file(snapshot.values))

    await wait_until_done([place.launch("a", settings=DiLoCo(fragments=4), job=Job(20), on_snapshot=note)])
    assert in_files[:4] == [False, False, True, True]
