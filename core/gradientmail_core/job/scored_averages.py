"""Keeps the best weights that a script has swapped in for its evaluations. No merge contains them."""

import asyncio
from collections.abc import Callable, Coroutine

from gradientmail_core.engine.run_view import RunView
from gradientmail_core.job.script_weights import ScriptWeights
from gradientmail_core.protocol.decision_log import Decisions, Result, find_best
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray


class ScoredAverages:
    """Uploads them beside the training, one at a time. All methods run on the node's loop."""

    def __init__(
        self,
        run_view: RunView,
        get_decisions: Callable[[], Decisions],
        start_task: Callable[[Coroutine[object, object, None]], object],
    ) -> None:
        self._nodes, self._host = run_view.nodes, run_view.host
        self._get_decisions, self._start_task = get_decisions, start_task
        self._waiting: dict[int, FlatArray] = {}
        self._deleted: set[int] = set()
        self._turn = asyncio.Lock()

    def keep(self, step: int, values: FlatArray) -> None:
        """Store the ``values`` that were scored after ``step``, if that result is this node's and among the best."""
        own = {one.step for one in find_best(self._get_decisions().curve) if one.node == self._host.node}
        self._waiting = {one: kept for one, kept in (self._waiting | {step: values}).items() if one in own}
        self._start_task(self.flush())

    async def flush(self) -> None:
        """Return when all are uploaded. Those that they displace are deleted."""
        async with self._turn:
            while self._waiting:
                step, values = self._waiting.popitem()
                await self._open(step).offer(values)
                curve = self._get_decisions().curve
                for old in {one.step for one in curve} - {one.step for one in find_best(curve)} - self._deleted:
                    self._deleted.add(old)
                    await self._open(old).delete()

    async def load(self, result: Result, size: int) -> FlatArray | Rejected:
        """Return the ``size`` values that have got ``result``. Waits while its node uploads them."""

        def may_come() -> bool:
            is_best = result.step in (one.step for one in find_best(self._get_decisions().curve))
            return is_best and result.node in self._nodes.present_nodes() - self._nodes.silent - {self._host.node}

        await (stored := self._open(result.step)).wait(may_come)
        return found if isinstance(found := await stored.load(lambda _: size), Rejected) else found[1]

    def _open(self, step: int) -> ScriptWeights:
        return ScriptWeights(self._host, f"scored-{step}")
