"""Simulates runs without any settings, for many models, connections and numbers of nodes.

    PYTHONPATH=core:. python benchmarks/defaults.py run      simulate what is missing in the log
    PYTHONPATH=core:. python benchmarks/defaults.py table    print all rows, the worst first

``docs/performance.md`` explains the columns.
"""

import json
import sys
from collections.abc import Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Any

from gradientmail_core.sim.planning import Estimate, PlanRequest, search_settings, simulate_default

LOG = Path(__file__).parent / "quality" / "logs" / "defaults.jsonl"
PARAMETERS = (124_000_000, 1_100_000_000, 7_000_000_000)
MEGABITS = (50, 200, 1000)
NODES = (2, 4, 16)
STEP_SECONDS = (0.2, 1.0, 5.0)
STEPS = 100_000
"""In the middle of so many steps, the interval has stopped growing."""


def list_requests() -> list[PlanRequest]:
    """Return all simulated cases, small ones first."""
    cases = product(NODES, PARAMETERS, MEGABITS, STEP_SECONDS)
    return [
        PlanRequest(size, nodes, megabits * 1e6 / 8, step_seconds=step, steps=STEPS)
        for nodes, size, megabits, step in cases
    ]


def describe(request: PlanRequest) -> dict[str, float]:
    """Return the case as it is stored in the log."""
    return {
        "parameters": request.parameters,
        "nodes": request.nodes,
        "megabits": round(request.bandwidth * 8 / 1e6),
        "step_seconds": request.step_seconds,
    }


def measure(request: PlanRequest) -> dict[str, object]:
    """Simulate a case without settings, and search for the useful fixed settings with the least traffic."""
    chosen = simulate_default(request)
    best = next(search_settings(request, chosen))
    # Settings that the connection can't keep up with skip merges. That is no saving, because loss comes first.
    skipping = max(best.interval / best.settings.sync_every, 1.0)
    return {
        "case": describe(request),
        **_describe_estimate(chosen),
        "best": {"settings": best.name, **_describe_estimate(best)},
        "traffic_ratio": round(chosen.bytes_down / (best.bytes_down * skipping), 3),
    }


def _describe_estimate(estimate: Estimate) -> dict[str, object]:
    outcome = estimate.outcome
    return {
        "interval": estimate.interval,
        "training_share": round(outcome.goodput, 4),
        "merged_share": round(outcome.merged_share, 4),
        "participants": round(outcome.participants, 2),
        "egress_dollars_per_node_day": round(estimate.egress_dollars, 2),
    }


def format_table(rows: Sequence[Mapping[str, Any]]) -> str:
    """Return a table of all rows: first those with the least useful time, then those with the most traffic."""
    lines = [
        "| parameters | nodes | Mbit/s | s a step | merged every | trains | merged | in a merge | $ a day | traffic |",
        "|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|",
    ]
    for row in sorted(rows, key=lambda row: (row["training_share"] * row["merged_share"], -row["traffic_ratio"])):
        case = row["case"]
        lines.append(
            f"| {case['parameters'] / 1e6:,.0f} M | {case['nodes']} | {case['megabits']} | {case['step_seconds']:g} "
            f"| {row['interval']:,} steps | {row['training_share']:.1%} | {row['merged_share']:.1%} "
            f"| {row['participants']:.1f} | {row['egress_dollars_per_node_day']:.2f} | {row['traffic_ratio']:.2f} |"
        )
    return "\n".join(lines)


def read_rows() -> list[dict[str, object]]:
    """Return all measured rows."""
    return [json.loads(line) for line in LOG.read_text().splitlines()] if LOG.exists() else []


def main(arguments: Sequence[str]) -> int:
    """Run the command in ``arguments``; return the exit code."""
    if arguments not in (["run"], ["table"]):
        print(__doc__)
        return 2
    if arguments == ["run"]:
        measured = [row["case"] for row in read_rows()]
        for request in list_requests():
            if describe(request) not in measured:
                row = measure(request)
                with LOG.open("a") as log:
                    log.write(json.dumps(row) + "\n")
    print(format_table(read_rows()))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
