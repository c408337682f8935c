"""How many bits a round spends on each parameter, if the run chooses that itself (``"auto"``).

Each node sends its delta in the finest format for which its connection and the budget have room. A commit is as fine as
the coarsest delta in it. What a format leaves out is sent with the next round, so two bits cost little quality.
"""

from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Final

from gradientmail_core.tensors.codecs import get_codec

EXACT: Final = "BF16"
"""Deltas in this format need no error feedback, and their commit stores all parameters instead of a change."""
FORMATS: Final = ("INT2", "INT4", "INT8", EXACT)
"""From coarse to fine."""
SAMPLE_VALUES: Final = 2**16
"""Formats are compared by the bytes that they need for this number of values."""

ASSUMED_BYTES_PER_SECOND: Final = 12.5e6
"""Until an upload was timed, a connection counts as 100 Mbit/s. Too few bits do far less harm than too many."""
LINK_SHARE: Final = 0.2
"""A finer format may use this share of the time between merges. More would delay them by over one step in five."""
NEGLIGIBLE_SECONDS: Final = 0.05
"""A transfer as short as a request's round trip delays nothing."""
MAX_EXACT_PARAMETERS: Final = 4 * 10**6
"""Beyond 16 MB, storing all parameters takes more processor time than encoding their change, on any connection."""
MAX_EXACT_JOB_PARAMETERS: Final = 2**17
"""The same for a job, which merges every few steps. Up to half a MB, the requests take longer than the bytes."""


@lru_cache
def count_bytes(codec: str, parameters: int) -> int:
    """Return how many bytes the given number of ``parameters`` takes in the format ``codec``."""
    return sum(part.nbytes for part in get_codec(codec).parts(parameters))


def find_change_codec(delta_codecs: Iterable[str]) -> str | None:
    """Return the format in which a commit stores the change of the parameters, given the formats of its deltas.

    That is the smallest of :data:`FORMATS` that is at least as large as the coarsest delta. None means that the commit
    stores all parameters instead, because all deltas have more than eight bits.
    """
    coarsest_bytes = min(count_bytes(codec, SAMPLE_VALUES) for codec in delta_codecs)
    codec = next((codec for codec in FORMATS if count_bytes(codec, SAMPLE_VALUES) >= coarsest_bytes), EXACT)
    return None if codec == EXACT else codec


def choose_delta_codec(
    parameters: int,
    interval_seconds: float,
    transfer_seconds: Callable[[str], float],
    is_affordable: Callable[[str], bool],
    *,
    has_feedback: bool = True,
) -> str:
    """Return the finest format for a node's next delta that fits its connection and budget, or else the coarsest.

    Args:
        parameters: The number of trained parameters of the model.
        interval_seconds: The wanted time between two merges.
        transfer_seconds: Returns how long the transfers of a merge of the whole model take in a format.
        is_affordable: Returns whether the budget allows a format.
        has_feedback: Whether rounding errors are added to the next delta. Without that, two bits are never used.
    """
    # Two bits leave out a third of a delta's length, which only error feedback makes up for.
    coarsest, *finer = FORMATS if has_feedback else FORMATS[1:]
    allowed_seconds = max(LINK_SHARE * interval_seconds, NEGLIGIBLE_SECONDS)
    for codec in reversed(finer):
        is_possible = codec != EXACT or parameters <= MAX_EXACT_PARAMETERS
        if is_possible and transfer_seconds(codec) <= allowed_seconds and is_affordable(codec):
            return codec
    return coarsest


def choose_lone_codec(parameters: int) -> str:
    """Return the delta format for a node that trains alone: BF16 for a small model, and otherwise eight bits.

    No other node waits for the upload, and rounding should change the node's result as little as possible.
    """
    return EXACT if parameters <= MAX_EXACT_PARAMETERS else FORMATS[-2]
