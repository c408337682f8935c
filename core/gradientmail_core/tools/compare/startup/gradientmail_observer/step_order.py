"""Lets a still run train each step's batches under that step's number, as the stock run does.

In a real job, the step counter is an estimate. A loss that depends on it is right, but would get another gradient.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from .hooks import around
from .recorder import Recorder

GAP_EVERY = 11
"""A machine without a partner skips one step in this many. A prime doesn't keep time with a script's intervals."""


class StepOrder:
    """Patches the job sharing of a still run, so that the trainer's counter is the number of the step that is trained.

    ``changes`` maps a module's name to the function that patches it.
    """

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self.changes: dict[str, Callable[[Any], None]] = {
            "gradientmail_core.job.share": self._patch_job_share,
            # Steps that a node gives back would reach the other one out of order.
            "gradientmail_core.job.claim_sizes": lambda module: setattr(module, "count_surplus", lambda *_: 0),
            # A divided stream has an order of its own. The moving run divides it, and counts its samples.
            "gradientmail_core.adapters.data.loader_source": lambda module: setattr(
                module, "_has_shards", lambda _: False
            ),
        }

    def _patch_job_share(self, module: Any) -> None:
        """Patch ``JobShare`` to set its position from the next claimed step, and to leave gaps if that is ordered."""

        @around(module.JobShare, "next_work")
        async def find_work(original_fn: Any, share: Any) -> Any:
            if self._recorder.orders.leaves_gaps and share.upcoming:
                await self._leave_gap(share)
            return await original_fn(share)

        @around(module.JobShare, "_choose_position")
        def choose(original_fn: Any, share: Any) -> Any:
            share._estimate = share.upcoming[0]
            share._is_founder = False
            share.stride = 1
            position = original_fn(share)
            if share.follows and position < share.job.steps:  # it passes through the ends of intervals anyway
                return min(max(share.upcoming[0] + 1, position), share.job.steps - 1)
            return position

    async def _leave_gap(self, share: Any) -> None:
        """Mark the next step as done without training it, if its number is a multiple of ``GAP_EVERY``.

        That stands for a partner's step. With still weights, another machine would add nothing either.
        """
        number = share.upcoming[0]
        is_due = share.trained and (number + 1) % GAP_EVERY == 0 and share._claims.blocks.size == 1
        if is_due and (len(share.upcoming) > 1 or await share.take()):
            share._begun |= sys.modules[type(share).__module__].StepSet.between(number, number + 1)
            share.upcoming = share.upcoming[1:]
            share._claims.finish_step(share._claims.step_seconds)
            self._recorder.note("gap")
