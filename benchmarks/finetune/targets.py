"""What a job must reach: a model that is as good in every seed, and a speed-up that depends on the job."""

from collections.abc import Sequence
from typing import Final

from benchmarks.finetune.grid import FEW_MERGES, Series
from benchmarks.finetune.verdict import Verdict

SPEED_UPS: Final = {2: 1.8, 4: 3.2}
"""The least speed-up, by the number of machines."""
MOST_SLOWDOWN: Final = 1.05
"""With few merges, a second machine may be of no use. The job may then take this multiple of one machine's time."""


def find_least_speed_up(series: Series) -> float:
    """Return the speed-up that a series with a single fleet must reach."""
    (nodes,) = series.fleets
    return 1 / MOST_SLOWDOWN if series in FEW_MERGES else SPEED_UPS[nodes]


def list_misses(series: Series, seeds: Sequence[Verdict]) -> list[str]:
    """Return the ways in which the measured ``seeds`` of a series miss its target, if any."""
    misses = {
        "worse": any(not verdict.is_as_good for verdict in seeds),
        "slow": any(verdict.time_ratio < find_least_speed_up(series) for verdict in seeds),
        "seeds missing": len(seeds) < series.seeds,
    }
    return [name for name, applies in misses.items() if applies]
