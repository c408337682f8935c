"""Makes a node merge large fragments one after the other, and times its merges.

At the end of a training, the rounds of all fragments are ready at once. Merged together, they would need memory for all
their results, and none would be committed until nearly all are. Other nodes would take them over, or stop waiting.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from itertools import pairwise

from gradientmail_core.algorithms.fragment_count import MAX_FRAGMENT_ELEMENTS
from gradientmail_core.tensors.schema import FragmentLayout

MAX_MERGING_ELEMENTS = 2 * MAX_FRAGMENT_ELEMENTS
"""Two fragments of the usual size: one is computed while the other is uploaded."""
CYCLES_KEPT = 3
"""The quickest of this many merges of the whole model counts. Others include a full copy, or were slow by chance."""


class MergeQueue:
    """Limits how many fragments a node merges at once, and measures how much computing its merges take.

    It also notes when each node last committed, to tell an aggregator with a long queue from one that is stuck. All
    fragments of a node share one.

    Attributes:
        slots: A semaphore that an aggregator holds while it merges and commits a round.
    """

    def __init__(self, layouts: Sequence[FragmentLayout]) -> None:
        slots = max(MAX_MERGING_ELEMENTS * len(layouts) // sum(layout.size for layout in layouts), 1)
        self.slots = asyncio.Semaphore(slots)
        self.copy_slot = asyncio.Lock()
        """Full copies are uploaded one at a time, which leaves most of the connection to the rounds."""
        self._max_waiting_rounds = max(len(layouts) - slots, 0)
        self._committed_at: dict[str, float] = {}
        self._fragment_count = len(layouts)
        self._commit_count = 0
        # The first merge isn't timed: it gets new memory from the system, which takes much longer.
        self._busy_after_cycles: deque[float] = deque(maxlen=CYCLES_KEPT + 1)

    @property
    def work_seconds(self) -> float:
        """The seconds that this node computes for a merge of all fragments, as aggregator or not; 0 until known."""
        return min((after - before for before, after in pairwise(self._busy_after_cycles)), default=0.0)

    def record_commit(self, node: str, now: float, busy_seconds: float = 0.0) -> None:
        """Note that ``node`` has just committed a round of any fragment.

        Args:
            busy_seconds: This node's total computing time so far.
        """
        self._committed_at[node] = now
        self._commit_count += 1
        if self._commit_count % self._fragment_count == 0:
            self._busy_after_cycles.append(busy_seconds)

    def overdue_at(self, aggregator: str, ready_at: float, seconds: float) -> float:
        """Return when a round is overdue, given that it may have to queue behind the aggregator's other fragments.

        The time starts again with each commit of the ``aggregator``, up to a limit of one such time for each fragment
        that may be waiting.

        Args:
            ready_at: When the round could first be merged.
            seconds: How long the round may take once it is its turn.
        """
        moved_at = max(ready_at, self._committed_at.get(aggregator, ready_at))
        return min(moved_at, ready_at + self._max_waiting_rounds * seconds) + seconds
