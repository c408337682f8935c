"""How often the mailbox gets all parameters of a fragment, and not only their change (``full_every``).

Sizes here are multiples of the fragment's parameters in fp32.
"""

from gradientmail_core.algorithms.default_codec import FORMATS, count_bytes

FULL_EVERY, COPY_EVERY = 10, 32
"""Rounds between two full versions, with a fixed ``commit_codec`` and with ``"auto"``. So the changes that a joining
node downloads are at most about twice as large as the parameters, with 8 bits and with 2."""

MAX_CHANGES = 1.9
"""A job, whose formats vary, limits the size of the changes since the newest copy. With that copy and the records, a
joining node then downloads less than three times the model."""
FIRST_LEAD = 0.5
"""The changes that are expected during the first copy: two with 8 bits, or seven on a slow link with 2."""
LEAD_MARGIN = 1.5
"""A copy that comes too late holds up a merge, which costs more than one that comes a little early."""


def measure_change(codec: str) -> float:
    """Return the size of a change. A format that no node uses counts as the largest."""
    return count_bytes(codec if codec in FORMATS else FORMATS[-1], 2**16) / count_bytes("F32", 2**16)


def is_copy_due(changes: float, last_change: float, lead: float) -> bool:
    """Return whether a copy must begin after these ``changes``, if the last one took as long as those of ``lead``."""
    return changes + last_change + min(LEAD_MARGIN * lead, MAX_CHANGES / 2) > MAX_CHANGES
