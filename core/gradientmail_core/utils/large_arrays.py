"""Memory for large arrays that other programs can have when they need it.

A node holds several times the size of its model: the committed parameters, the state of the outer optimizer, payloads
on their way. Most of the time nothing reads them. So on Linux, their memory consists of temporary files on a local
disk, mapped into the process. While the machine has free memory they stay there, and are as fast as other memory. If
another program needs it, the system writes them to disk.

The files have no name, so they are deleted with the process, however it ends. Their space is reserved beforehand, so a
disk that becomes full does no harm. Without a suitable disk, arrays are in ordinary memory.

If a disk fails, the system ends the process that needs what was written to it, and other nodes take over.

Memory that is no longer used is kept a while for the next arrays, because the system supplies new memory as zeroed
pages, which can take longer than merging. It is reused only when nothing refers to it any more: not the array itself,
not a view of it, and not a framework's tensor that shares its data.
"""

import asyncio
import ctypes
import errno
import functools
import logging
import mmap
import os
import shutil
import sys
import tempfile
import weakref
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.utils.arithmetic import ceil_div

S = TypeVar("S", bound=np.generic)
Memory: TypeAlias = NDArray[np.uint8]

MAX_POOLED_ARRAYS = 24
"""Number of arrays whose memory is kept: enough for the rounds of several fragments at once, and for their payloads."""

MAX_OVERSIZE = 1.5
"""Reused memory may be larger than its array by this factor. At 2, bf16 payloads would take that of fp32 arrays."""

MIN_LARGE_BYTES = 2**22
"""Smaller arrays are in ordinary memory, because allocators reuse blocks of that size themselves."""

MIN_FREE_BYTES = 2**31
"""The space that is left on the disk for other programs, besides that for the trainer's checkpoints."""

CHECKPOINT_BYTES = 2 * 14
"""Space for checkpoints, for each trained parameter. One has weights in bf16 and fp32 and Adam's two moments, and
trainers write a new one before they delete the last."""

MIN_REPORTED_BYTES = 2**27
"""With smaller arrays, it doesn't matter that there is no disk for them."""

MAX_FILES = 512
"""The most files that are mapped at once. Programs may usually open 1024 files."""

DISK_FILE_SYSTEMS = frozenset({"ext4", "xfs", "overlay"})
"""File systems on which reserved space can always be written."""

# Constants of Linux. Python doesn't have all of these names.
MADV_HUGEPAGE = 14
MADV_POPULATE_WRITE = 23

logger = logging.getLogger("gradientmail")


class ArrayPool:
    """Allocates large NumPy arrays, and reuses the memory of freed ones. Threads can share a pool.

    Args:
        max_arrays: The most freed arrays whose memory is kept.
        in_files: Whether to use memory-mapped temporary files where possible, which the system can write to disk. With
            False, the training thread never waits for a disk.
    """

    def __init__(self, max_arrays: int = MAX_POOLED_ARRAYS, *, in_files: bool = True) -> None:
        self._memories: deque[Memory] = deque(maxlen=max_arrays)
        self._in_files = in_files
        self._known_free: frozenset[int] = frozenset()

    def empty(self, size: int, dtype: type[S]) -> NDArray[S]:
        """Return an uninitialized array of ``size`` elements."""
        needed = size * np.dtype(dtype).itemsize
        if needed < MIN_LARGE_BYTES:
            return np.empty(size, dtype)
        return np.asarray(_PooledMemory(self._take(needed), needed, self._memories)).view(dtype)

    def forget(self) -> None:
        """Give the memory of all freed arrays back to the system. Arrays in use aren't affected."""
        self._memories.clear()

    def forget_unused(self) -> None:
        """Give back to the system the freed memory that no array has used since the previous call."""
        for _ in range(len(self._memories)):
            try:
                memory = self._memories.popleft()
            except IndexError:  # another thread took it
                break
            if id(memory) not in self._known_free:
                self._memories.append(memory)
        self._known_free = frozenset(map(id, self._memories))

    def _take(self, needed: int) -> Memory:
        """Return memory of at least ``needed`` bytes: a freed piece of about that size, or else a new one.

        A freed piece whose disk has failed is dropped.
        """
        for _ in range(len(self._memories)):
            try:
                memory = self._memories.popleft()
            except IndexError:  # another thread took it
                break
            if not needed <= memory.nbytes <= MAX_OVERSIZE * needed:
                self._memories.append(memory)
            elif _advise(memory, MADV_POPULATE_WRITE):
                self._known_free -= {id(memory)}
                return memory
        size = _round_up_size(needed)
        return _allocate(size) if self._in_files else _map_memory(size)


class _PooledMemory:
    """Owns the memory of an array and of all its views, and returns it to the pool when the last of them is gone."""

    def __init__(self, memory: Memory, size: int, pool: deque[Memory]) -> None:
        self.memory = memory
        self._free_memories = pool
        self.__array_interface__ = {
            "data": (memory.ctypes.data, False),
            "shape": (size,),
            "typestr": "|u1",
            "version": 3,
        }

    def __del__(self) -> None:
        """Return the memory to the pool, for the next arrays."""
        # This is atomic and takes no lock, because the garbage collector may call it at any time.
        self._free_memories.append(self.memory)


def _map_memory(size: int) -> Memory:
    """Return new ordinary memory outside the heap, for an array of the training thread.

    glibc would put an array of up to 32 MB into the gap that a step's activations have left. The next ones then lie at
    the heap's end, which it returns to the system after each step. DistilGPT2 then has 30 % more page faults.
    """
    if sys.platform != "linux":
        return np.empty(size, np.uint8)
    try:
        memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    except OSError as error:
        raise MemoryError(f"There is no room for an array of {size:,} bytes.") from error
    with suppress(OSError):  # not every kernel has large pages
        memory.madvise(MADV_HUGEPAGE)
    return np.frombuffer(memory, np.uint8)


def _round_up_size(needed: int) -> int:
    """Round ``needed`` up by at most an eighth, so that arrays of similar sizes can share memory."""
    step = 1 << max(needed.bit_length() - 4, 0)
    return ceil_div(needed, step) * step


# -- files -------------------------------------------------------------------------------------------------


_checkpoint_bytes = 0
_mapped_files: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()


def leave_room_for_checkpoints(parameters: int) -> None:
    """From now on, create no temporary file that would leave too little disk space for the trainer's checkpoints.

    Args:
        parameters: The number of trained parameters, from which the checkpoints' size is estimated.
    """
    global _checkpoint_bytes
    _checkpoint_bytes = CHECKPOINT_BYTES * parameters


def _allocate(size: int) -> Memory:
    """Return ``size`` new bytes in a memory-mapped temporary file, or in ordinary memory if that isn't possible.

    It may warn, once for each reason, that the disk can't be used.
    """
    directory = find_disk_directory()
    if directory is None and sys.platform == "linux" and size >= MIN_REPORTED_BYTES:
        _warn_of_disk(tempfile.gettempdir(), "it isn't on a local disk with ext4 or XFS")
    if directory is None or len(_mapped_files) >= MAX_FILES:
        return np.empty(size, np.uint8)
    try:
        return _map_file(directory, size)
    except OSError as error:
        _warn_of_disk(directory, error.strerror or str(error))
        return np.empty(size, np.uint8)


def _map_file(directory: str, size: int) -> Memory:
    """Create a nameless temporary file of ``size`` bytes in ``directory``, and return it mapped into memory.

    Raises:
        OSError: The disk has failed, or would have too little space left for others and for checkpoints.
    """
    free = shutil.disk_usage(directory).free
    if free < size + MIN_FREE_BYTES:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    if free < size + MIN_FREE_BYTES + _checkpoint_bytes:
        raise OSError(errno.ENOSPC, f"its last {_checkpoint_bytes / 1e9:.1f} GB are left for the trainer's checkpoints")

    with tempfile.TemporaryFile(prefix="gradientmail-", dir=directory) as file:
        # Writing to a mapped page for which the disk has no space would kill the process.
        os.posix_fallocate(file.fileno(), 0, size)
        memory = np.frombuffer(map_open_file(file.fileno(), size), np.uint8)

    # Once the system has written a page to disk, the next change to it is slow. Large pages make that ten times faster.
    _advise(memory, MADV_HUGEPAGE)
    if not _advise(memory, MADV_POPULATE_WRITE):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return memory


def map_open_file(descriptor: int, size: int) -> mmap.mmap:
    """Map the first ``size`` bytes of a file into memory. It counts towards :data:`MAX_FILES` until it is freed."""
    mapped = mmap.mmap(descriptor, size)
    _mapped_files.add(mapped)
    return mapped


@functools.cache
def find_disk_directory() -> str | None:
    """Return a directory for temporary files on a local disk; None without one, and on systems other than Linux."""
    if sys.platform != "linux":  # other systems write any memory to disk
        return None
    for directory in (tempfile.gettempdir(), "/var/tmp"):
        if os.access(directory, os.W_OK) and _find_file_system(directory) in DISK_FILE_SYSTEMS:
            return directory
    return None


def _advise(memory: Memory, advice: int) -> bool:
    """Call ``madvise`` on ``memory`` if it is a mapped file. Return False if the disk can't supply its pages."""
    if not is_in_file(memory):
        return True
    # Python's own madvise keeps the interpreter lock, so a slow disk would stop all threads.
    result = _load_libc().madvise(ctypes.c_void_p(memory.ctypes.data), ctypes.c_size_t(memory.nbytes), advice)
    return result == 0 or ctypes.get_errno() != errno.EFAULT  # Linux before 5.14 doesn't know all requests


@functools.cache
def _load_libc() -> ctypes.CDLL:
    """Return the C library of this process, for calls through ``ctypes`` that keep ``errno``."""
    return ctypes.CDLL(None, use_errno=True)


def is_in_file(array: NDArray[Any]) -> bool:
    """Return whether the memory of an array, or of the array that it is a view of, is a mapped temporary file."""
    owner: object = array
    while owner is not None and not isinstance(owner, mmap.mmap):
        match owner:
            case _PooledMemory():
                owner = owner.memory
            case memoryview():
                owner = owner.obj
            case _:
                owner = getattr(owner, "base", None)
    return owner in _mapped_files


def _find_file_system(directory: str) -> str:
    """Return the type of a directory's file system; empty if it isn't known."""
    path = Path(directory).resolve()
    longest_point = ""
    file_system = ""
    try:
        mounts = Path("/proc/self/mounts").read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""
    for mount in mounts:
        _, mount_point, mount_type, *_ = mount.split(" ")
        if path.is_relative_to(mount_point) and len(mount_point) >= len(
            longest_point
        ):  # later mounts cover earlier ones
            longest_point = mount_point
            file_system = mount_type
    return file_system


@functools.cache
def _warn_of_disk(directory: str | None, reason: str) -> None:
    """Warn that arrays use ordinary memory because ``directory`` can't hold files, once for each reason."""
    logger.warning(
        "Using more memory than necessary, because %s can't hold temporary files: %s. "
        "Free some space, or choose another directory with TMPDIR.",
        directory,
        reason,
    )


# -- the process's own pool --------------------------------------------------------------------------------

_shared_pool = ArrayPool()

if hasattr(os, "register_at_fork"):
    # Parent and child would write to the same files.
    os.register_at_fork(after_in_child=_shared_pool.forget)


def empty(size: int) -> NDArray[np.float32]:
    """Return an uninitialized fp32 array from the process's own pool."""
    return _shared_pool.empty(size, np.float32)


def forget_unused() -> None:
    """Give back to the system the memory in the process's own pool that no array has used since the previous call."""
    _shared_pool.forget_unused()


def copy(values: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return a copy of the flat fp32 array ``values``, in memory from the process's own pool."""
    array = empty(values.size)
    np.copyto(array, values)
    return array


def empty_bytes(size: int) -> Memory:
    """Return an uninitialized array of bytes from the process's own pool."""
    return _shared_pool.empty(size, np.uint8)


async def make_download_buffer(size: int) -> memoryview:
    """Return uninitialized bytes from the process's own pool. The event loop doesn't wait for a slow disk meanwhile."""
    return (empty_bytes(size) if size < MIN_LARGE_BYTES else await asyncio.to_thread(empty_bytes, size)).data
