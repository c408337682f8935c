"""Simulates nodes on spot machines, and measures how much of their training reaches the model.

    python benchmarks/spot.py

16 nodes each lose their machine every 30 minutes and return 2 minutes later, with 30 seconds of warning or without any.
"""

import argparse
import json
from pathlib import Path

from gradientmail_core.algorithms.diloco import DiLoCo
from tests.simulator.fleet import Fleet, run_fleet
from tests.simulator.scenario import Fault, Kill, Preempt
from tests.simulator.store import NetworkConditions

WARNINGS = (30.0, 0.0)


def spot_fleet(minutes: float, parameters: int = 0, warning: float = 30.0) -> Fleet:
    """16 nodes that each lose their machine every 30 minutes, ``warning`` seconds after a notice.

    A replacement starts 2 minutes later. No machine is lost in the last 25 minutes, so that everything published can be
    merged. Without a warning, the nodes crash and return under their old names.
    """
    faults: list[Fault] = []
    for node in range(16):
        at = (node + 0.5) * 1800 / 16
        while at < 60 * minutes - 1500:
            faults.append(Preempt(at, node, warning, 120.0) if warning else Kill(at, node, 120.0))
            at += 1920.0
    return Fleet(
        nodes=16,
        settings=DiLoCo(),
        seconds=60 * minutes,
        step_seconds=2.0,
        jitter=0.05,
        network=NetworkConditions(latency=0.03, bandwidth=1.25e8, ordered=True),
        lease=120.0,
        parameters=parameters,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
    )


def simulate(parameters: int, warning: float, minutes: float) -> dict[str, float | int | None]:
    """Simulate one fleet."""
    result = run_fleet(spot_fleet(minutes, parameters, warning))
    return {
        "parameters": parameters,
        "warning": warning,
        "minutes": minutes,
        "machines_lost": len(result.fleet.faults),
        "merged_share": result.merged_share,
        "repeated_steps": result.repeated_steps if warning else None,
        "goodput": result.goodput,
        "failed": result.failed,
    }


def main() -> None:
    """Run the simulations."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", type=int, nargs="+", default=[10_000_000, 1_000_000_000])
    parser.add_argument("--minutes", type=float, default=60.0, help="virtual minutes (default: %(default)s)")
    parser.add_argument("--json", type=Path, metavar="FILE")
    options = parser.parse_args()
    rows = []
    for parameters in options.parameters:
        for warning in WARNINGS:
            rows.append(simulate(parameters, warning, options.minutes))
            print(json.dumps(rows[-1]), flush=True)
            if options.json is not None:
                options.json.write_text(json.dumps({"runs": rows}, indent=1) + "\n")


if __name__ == "__main__":
    main()
