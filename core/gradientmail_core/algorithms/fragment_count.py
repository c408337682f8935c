"""Into how many fragments a model is divided by default, and how many of them may be merged at the same time."""

MAX_FRAGMENT_ELEMENTS = 64 * 2**20
"""A node holds a few fragments in memory at a time, so this bounds what it adds to a large model."""
MAX_AUTOMATIC_FRAGMENTS = 100
FRAGMENTS_BY_SIZE = ((4, 2**20), (8, 3 * 10**6))
"""Up to so many fragments, if each has so many parameters. A merge travels four times, so one of four fragments arrives
after as long as the whole model needs for one way. Smaller fragments would only multiply the requests."""

MIN_IN_FLIGHT = 2
"""One fragment is uploaded while the result of the one before is on its way."""
MAX_HELD_ELEMENTS = MIN_IN_FLIGHT * MAX_FRAGMENT_ELEMENTS
"""Snapshots of so many parameters are in ordinary memory. A shared job keeps further ones in temporary files."""


def choose_fragment_count(parameters: int, sync_every: int) -> int:
    """Return the number of fragments for so many trained parameters. A fixed ``sync_every`` limits it."""
    by_size = max(min(most, parameters // least) for most, least in FRAGMENTS_BY_SIZE)
    wanted = max(by_size, -(-parameters // MAX_FRAGMENT_ELEMENTS), 1)
    return min(wanted, sync_every or MAX_AUTOMATIC_FRAGMENTS)


def choose_in_flight(parameters: int, fragments: int) -> int:
    """Return how many fragments may wait for their results together: as many as take the memory of two full ones."""
    return max(min(fragments, MAX_HELD_ELEMENTS * fragments // max(parameters, 1)), MIN_IN_FLIGHT)
