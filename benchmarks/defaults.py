"""Simulates long runs without any settings, for several models and connections.

    python benchmarks/defaults.py

The nodes share no job, and are at step 50,000 or later. The dollars are each node's downloads from Amazon S3 in a day.
The traffic is relative to the cheapest fixed settings that are 95 % useful, and merge every 500 steps or as the run.
"""

import argparse
import json
from itertools import product
from pathlib import Path

from gradientmail_core import DiLoCo
from gradientmail_core.algorithms.merge_interval import LONGEST_INTERVAL
from gradientmail_core.tools.cli.plan import LEAST_USEFUL_SHARE
from gradientmail_core.tools.plan.request import PlanRequest
from tests.simulator.settings_search import Estimate, simulate, simulate_default

PARAMETERS = (124_000_000, 1_100_000_000, 7_000_000_000)
MEGABITS = (50, 200, 1000)
STEPS = 100_000
"""The length of a run. Halfway through it, the interval between merges has stopped growing."""
DELTA_CODECS = ("INT2", "INT4")
"""The shortest formats that didn't raise the loss of small trainings."""


def _search_interval(request: PlanRequest, interval: int) -> Estimate:
    """Simulate fixed settings that merge every ``interval`` steps, and return the first that are useful enough.

    The shortest formats are tried first. If no settings reach ``LEAST_USEFUL_SHARE``, the most useful ones are
    returned.
    """
    tried: list[Estimate] = []
    for delta_codec, quorum_size in product(DELTA_CODECS, (1, request.nodes)):
        settings = DiLoCo(sync_every=interval, delta_codec=delta_codec, quorum_size=quorum_size)
        tried.append(simulate(request, settings.format_arguments(), settings))
        if tried[-1].useful_share >= LEAST_USEFUL_SHARE:
            break
    return max(tried, key=lambda estimate: estimate.useful_share)


def measure(parameters: int, megabits: int, nodes: int, step_seconds: float) -> dict[str, float]:
    """Simulate a case without settings, and search for the useful fixed settings with the least traffic."""
    request = PlanRequest(parameters, nodes, megabits * 1e6 / 8, step_seconds=step_seconds, steps=STEPS)
    chosen = simulate_default(request)
    best = _search_interval(request, max(LONGEST_INTERVAL, chosen.interval))
    # Settings that the connection can't keep up with skip merges. That is no saving, because loss comes first.
    skipping = max(best.interval / best.settings.sync_every, 1.0)
    return {
        "parameters": parameters,
        "megabits": megabits,
        "interval": chosen.interval,
        "training_share": round(chosen.outcome.goodput, 4),
        "merged_share": round(chosen.outcome.merged_share, 4),
        "participants": round(chosen.outcome.participants, 2),
        "dollars": round(chosen.egress_dollars, 2),
        "traffic_ratio": round(chosen.bytes_down / (best.bytes_down * skipping), 3),
    }


def main() -> None:
    """Run the simulations."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--step-seconds", type=float, default=1.0)
    parser.add_argument("--json", type=Path, metavar="FILE")
    options = parser.parse_args()
    rows = []
    for parameters, megabits in product(PARAMETERS, MEGABITS):
        rows.append(measure(parameters, megabits, options.nodes, options.step_seconds))
        print(json.dumps(rows[-1]), flush=True)
    if options.json is not None:
        figures = {"nodes": options.nodes, "step_seconds": options.step_seconds, "rows": rows}
        options.json.write_text(json.dumps(figures, indent=1) + "\n")


if __name__ == "__main__":
    main()
