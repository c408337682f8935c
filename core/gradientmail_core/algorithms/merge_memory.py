"""Keep the downloaded deltas of a round until they are merged: in memory up to a limit, and on disk beyond it.

Deltas are kept encoded. Files on disk are temporary files without a name, which the operating system deletes even if
the process is killed. They are mapped into memory, because reading them into buffers would make a merge 50 % slower.
"""

import logging
import mmap
import tempfile
from collections.abc import Sequence
from itertools import accumulate, pairwise

import numpy as np

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.codec_base import Uint8Array
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment
from gradientmail_core.utils.large_arrays import map_open_file

logger = logging.getLogger("gradientmail")

DEFAULT_MERGE_MEMORY = 2**29
"""Bytes of deltas that an aggregator keeps in memory."""


class Spool:
    """Keeps the downloaded deltas of a round: up to ``budget`` bytes in memory, and the rest in temporary files.

    The aggregator creates one when it collects a round. Threads can't share a spool, but they can share the fragments
    that :meth:`store` returns.
    """

    def __init__(self, budget: int) -> None:
        if budget < 0:
            raise ConfigurationError(f"A memory budget can't be {budget} bytes.", "Use 0 or more.")
        self._memory_left = budget
        self.bytes_on_disk = 0
        self._warned = False

    def store(self, fragment: InMemoryFragment) -> InMemoryFragment:
        """Return an encoded delta unchanged if it fits into the memory budget, or else a copy that is mapped from disk.

        Raises :class:`OSError` if the disk is full.
        """
        size = sum(part.nbytes for part in fragment.parts)
        if size <= self._memory_left:
            self._memory_left -= size
            return fragment
        file = _write_mapped_file(fragment.parts)
        self.bytes_on_disk += size
        borders = pairwise(accumulate((part.nbytes for part in fragment.parts), initial=0))
        mapped_bytes = np.frombuffer(file, np.uint8)
        return InMemoryFragment(fragment.codec, [mapped_bytes[begin:end] for begin, end in borders])

    def warn_disk_full(self, error: OSError) -> None:
        """Log, once for each round, that deltas stay in memory because the disk is full."""
        if not self._warned:
            self._warned = True
            logger.warning(
                "Using more memory than merge_memory allows, because deltas can't be written to disk: %s. "
                "Free some space, choose another directory for temporary files with TMPDIR, or raise merge_memory.",
                error.strerror or error,
            )


def _write_mapped_file(parts: Sequence[Uint8Array]) -> mmap.mmap:
    """Write the byte arrays one after the other to a nameless temporary file, and return it mapped into memory."""
    with tempfile.TemporaryFile(prefix="gradientmail-") as file:
        for part in parts:
            file.write(part.data)
        file.flush()
        return map_open_file(file.fileno(), file.tell())
