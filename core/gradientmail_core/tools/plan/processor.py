"""Estimates the processor time of merging, on a reference processor and on this computer's."""

import time
from typing import Final

import numpy as np

# Seconds for each parameter on one core, as measured by benchmarks/round_arithmetic.py.
MERGE_SECONDS = 4.5e-9  # to merge, take the outer step and encode the change
ENCODE_SECONDS = 1.2e-9  # to encode a delta
PASS_SECONDS = 0.5e-9  # for any other pass, such as a digest
COPY_SECONDS: Final = 0.18e-9
"""Seconds in which the reference processor copies one fp32 value. See ``benchmarks/round_arithmetic.py``."""
ALIGN_COPIES: Final = 3.7
"""The time that a merge takes from the training thread, in copies of the parameters.

See ``benchmarks/adapter_merge.py``.
"""
HOST_COPY_SECONDS: Final = 0.54e-9
"""The assumed seconds to copy an fp32 value on a machine with a GPU, whose processor a plan can't measure.

Three processors took 0.18, 0.54 and 1.2 ns.
"""
COPIED_VALUES: Final = 23_000_000
"""The number of values that the benchmark copied: more than fit into a cache."""
REPEATS: Final = 5
"""How often the copy is timed. The fastest time counts, because other programs can only slow a copy down."""


def estimate_work_seconds(parameters: float, nodes: int, fragments: int) -> float:
    """Estimate the processor seconds that one merge of the whole model costs the node that aggregates most.

    Args:
        parameters: The size of the model.
        nodes: How many nodes take part. They share the work of aggregating.
        fragments: The number of parts of the model that are merged separately.
    """
    own_fragments = -(-fragments // nodes)  # rounded up
    own_share = own_fragments / fragments
    # The node checks each delta of its own fragments, and makes two passes for their commits. For another fragment, it
    # packs its delta, and makes three passes for the commit.
    passes = own_share * (nodes + 2) + (1 - own_share) * 4
    return parameters * (ENCODE_SECONDS + own_share * MERGE_SECONDS + passes * PASS_SECONDS)


def measure_slowdown() -> float:
    """Time a large memory copy, and return how many times slower this computer is than the reference processor.

    Copying is a good measure: a round took about 30 copies on two processors, one of which was five times slower. The
    result is at least 1, because faster memory doesn't speed up the arithmetic. Measuring takes less than a second.
    """
    source, target = np.ones((2, COPIED_VALUES), np.float32)

    def time_copy() -> float:
        started = time.perf_counter()
        np.copyto(target, source)
        return time.perf_counter() - started

    copy_seconds = min(time_copy() for _ in range(REPEATS)) / COPIED_VALUES
    return max(copy_seconds / COPY_SECONDS, 1.0)
