"""Makes a node merge large fragments one after the other, and times its merges.

At the end of a training, the rounds of all fragments are ready at once. Merged together, they would need memory for all
their results, and none would be committed until nearly all are. Other nodes would take them over, or stop waiting.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Sequence
from statistics import median_low

from gradientmail_core.algorithms.fragment_count import MAX_FRAGMENT_ELEMENTS
from gradientmail_core.diloco.learner import MERGES_KEPT
from gradientmail_core.tensors.schema import FragmentLayout

MAX_MERGING_ELEMENTS = 2 * MAX_FRAGMENT_ELEMENTS
"""Two fragments of the usual size: one is computed while the other is uploaded."""


class MergeQueue:
    """Has ``slots`` for this node's merges, and knows whether the queues of other nodes move."""

    def __init__(self, layouts: Sequence[FragmentLayout]) -> None:
        slots = max(MAX_MERGING_ELEMENTS * len(layouts) // sum(layout.size for layout in layouts), 1)
        self.slots = asyncio.Semaphore(slots)
        self.copy_slot = asyncio.Lock()
        """Full copies are uploaded one at a time, which leaves most of the connection to the rounds."""
        self._most_waiting = max(len(layouts) - slots, 0)
        self._committed_at: dict[str, float] = {}
        self._elements = sum(layout.size for layout in layouts)
        self._merges = Counter[int]()
        # With zeros to begin with, it takes several slow merges to make a run merge more rarely.
        self._model_seconds = deque([0.0] * MERGES_KEPT, maxlen=MERGES_KEPT)

    @property
    def model_seconds(self) -> float:
        """How long this node would compute for a merge of all fragments; 0 until that is known."""
        # The median ignores a merge that was slow by accident, but not a processor that is busy with training.
        return median_low(self._model_seconds)

    def record_merge(self, layout: FragmentLayout, seconds: float) -> None:
        """Note how long a fragment took to merge. All share the estimate, so that all are merged equally often."""
        self._merges[layout.fragment] += 1
        if self._merges[layout.fragment] > 2:  # the first ones get new memory from the system, which takes much longer
            self._model_seconds.append(seconds * self._elements / layout.size)

    def record_commit(self, node: str, now: float) -> None:
        """Note that ``node`` has committed a round of any fragment."""
        self._committed_at[node] = now

    def overdue_at(self, aggregator: str, ready_at: float, seconds: float) -> float:
        """Return when a round is overdue that may take so many ``seconds`` once it is its turn on the aggregator."""
        moved_at = max(ready_at, self._committed_at.get(aggregator, ready_at))
        return min(moved_at, ready_at + self._most_waiting * seconds) + seconds
