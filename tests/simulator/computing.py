"""Lets the arithmetic of a tiny model take the virtual time that it would take for a large one."""

from collections.abc import Callable
from typing import Final, TypeVar

from gradientmail_core.node.aggregator.commit_builder import AggregationResult
from gradientmail_core.node.rounds.snapshots import EncodedSnapshot
from gradientmail_core.tools.plan.processor import ENCODE_SECONDS, MERGE_SECONDS, PASS_SECONDS
from tests.simulator.virtual_time import VirtualClock, VirtualLoop

T = TypeVar("T")

_SECONDS_BY_RESULT: Final = {AggregationResult: MERGE_SECONDS, EncodedSnapshot: ENCODE_SECONDS}


class ComputingClock(VirtualClock):
    """A virtual clock on which computations take as long as they would for a large model, one after the other.

    Args:
        parameters: The size of one fragment of the large model.
    """

    def __init__(self, loop: VirtualLoop, parameters: float, *, offset: float = 0.0, rate: float = 1.0) -> None:
        super().__init__(loop, offset=offset, rate=rate)
        self.parameters = parameters
        self._free_at = 0.0

    async def compute(self, work: Callable[[], T]) -> T:
        """Call ``work``, and return its result after the virtual time that it would take for the large model.

        The type of the result tells which kind of work it was. The work queues behind earlier computations, and its
        time is added to ``busy_seconds``.
        """
        result = work()
        seconds = self.parameters * _SECONDS_BY_RESULT.get(type(result), PASS_SECONDS)
        self._free_at = max(self._free_at, self.now()) + seconds
        await self.sleep(self._free_at - self.now())
        self.busy_seconds += seconds
        return result
