"""What faults cost a shared job, in the simulator: 40 M trained parameters, 5 s a step, 200 Mbit/s, R2's prices.

python benchmarks/takeover.py faults          # one of four nodes crashes, hangs or becomes 20 times slower
python benchmarks/takeover.py replacements    # one of eight nodes is killed and replaced every minute
"""

import argparse
import math
from dataclasses import replace
from itertools import product

from benchmarks.faulty_jobs import Trouble, explain_seconds, time_replacements, time_trouble
from gradientmail_core import DiLoCo
from gradientmail_core.mailbox.prices import R2
from tests.simulator.fleet import Fleet
from tests.simulator.settings_search import make_fleet

TROUBLES: tuple[Trouble, ...] = ("crash", "hang", "slow")


def measure_faults(fleet: Fleet, steps: int) -> None:
    """Print the time of a job with each fault, and how much of it the lost capacity doesn't explain."""
    healthy = time_trouble(fleet, steps, "none")
    print(
        f"no fault: {healthy.seconds:.0f} s, {len(healthy.trained) - steps} repeated, gap {healthy.longest_gap:.0f} s"
    )
    print("fault   at  seconds  explained  beyond  allowed  repeated steps  longest gap between merges")
    for trouble, progress in product(TROUBLES, (0.02, 0.5, 0.95)):
        job = time_trouble(fleet, steps, trouble, progress, node=fleet.seed % fleet.nodes)
        explained = healthy.seconds + explain_seconds(fleet, steps, trouble, progress)
        print(
            f"{trouble:5} {progress:4.0%} {job.seconds:8.0f} {explained:10.0f} {job.seconds - explained:7.0f} "
            f"{max(explained / 10, 30):8.0f} {len(job.trained) - steps:15} {job.longest_gap:5.0f}"
        )


def measure_replacements(fleet: Fleet, steps: int) -> None:
    """Print the share of the machines' running time, with joining and leaving, that goes into steps that count."""
    job = time_replacements(fleet, steps, every=60)
    print(
        f"{steps * fleet.step_seconds / job.running_seconds:.1%} useful; {len(set(job.trained))} of "
        f"{steps} steps trained, {len(job.trained) - steps} repeated, longest gap {job.longest_gap:.0f} s"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("faults", "replacements"))
    parser.add_argument("--steps", type=int)
    parser.add_argument("--nodes", type=int)
    parser.add_argument("--parameters", type=float, default=40e6)
    parser.add_argument("--mbits", type=float, default=200)
    parser.add_argument("--prefer", choices=("quality", "speed"), default="quality")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    options = parser.parse_args()
    measure, nodes, steps = (measure_faults, 4, 200) if options.what == "faults" else (measure_replacements, 8, 1000)
    fleet = make_fleet(
        DiLoCo(prefer=options.prefer),
        nodes=options.nodes or nodes,
        parameters=int(options.parameters),
        bandwidth=options.mbits * 1e6 / 8,
        latency=0.03,
        step_seconds=5.0,
        seconds=math.inf,
    )
    for seed in options.seeds:
        measure(replace(fleet, prices=R2, jitter=0.02, seed=seed), options.steps or steps)


if __name__ == "__main__":
    main()
