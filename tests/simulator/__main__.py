"""The command ``python -m tests.simulator`` (``make simulate``), which runs the real engine on virtual time."""

import json
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox.prices import S3
from gradientmail_core.tools.cli.shared_options import (
    DEFAULT_LEASE,
    Bandwidth,
    Count,
    Duration,
    JsonFile,
    LeaseTimeout,
    Positive,
    convert_with,
)
from gradientmail_core.tools.console import console, write_json
from gradientmail_core.utils.number_formatting import format_bytes, format_count
from gradientmail_core.utils.units import SECONDS_PER_DAY, parse_index
from tests.simulator.fleet import Fleet, FleetResult, draw_crashes, run_fleet
from tests.simulator.search import Algorithm, Progress, explain_seed, search
from tests.simulator.settings_search import PRESETS, make_fleet, make_preset
from tests.simulator.shrinking import MAX_RUNS

REPORT_SECONDS = 10.0
Seed = Annotated[int, Parameter(metavar="SEED", converter=convert_with(parse_index))]

app = App("python -m tests.simulator", version_flags=())


@app.default
def search_seeds(
    *,
    algorithm: Algorithm = "diloco",
    seeds: Positive = 100,
    first: Seed = 0,
    processes: Positive | None = None,
    compare: Path | None = None,
    json_file: JsonFile = None,
) -> int:
    """Simulate random runs with faults, check the protocol's invariants, and explain the first run that violates one.

    To check that a refactoring keeps the behavior, run with --json before it and with --compare after it. The exit code
    is 1 if an invariant was violated, if a run differs from the one in that file, or if it has none of the seeds.

    Args:
        seeds: Number of random runs.
        first: First seed.
        processes: Parallel processes. By default, one for each core.
        compare: Compare the runs with those in a file written by --json.
    """
    baseline = None if compare is None else json.loads(compare.read_text())
    if baseline is not None and baseline["algorithm"] != algorithm:
        sys.exit(f"{compare} contains runs of {baseline['algorithm']}. Add --algorithm {baseline['algorithm']}.")

    figures = search(
        first,
        seeds,
        processes or os.cpu_count() or 1,
        algorithm=algorithm,
        on_violation=lambda result: print(f"seed {result.seed}: {'; '.join(result.violations)}", flush=True),
        on_progress=_report_search,
    )
    if json_file is not None:
        write_json(json_file, figures)

    violations = figures["violations"]
    digests = figures["digests"]
    assert isinstance(violations, list) and isinstance(digests, dict)
    print(
        f"{figures['seeds']} seeds, {figures['rounds']} rounds, {figures['seeds_per_second']:.2f} seeds per second, "
        f"digest of all runs: {figures['digest']}"
    )
    if violations:
        explain_seed(violations[0]["seed"], print, MAX_RUNS, algorithm)
    if baseline is None:
        return 1 if violations else 0

    compared = digests.keys() & baseline["digests"].keys()
    different = sorted(int(seed) for seed in compared if digests[seed] != baseline["digests"][seed])
    print(f"{len(different)} of {len(compared)} runs differ from {compare}")
    if different:
        print(f"seeds that differ: {', '.join(map(str, different[:10]))}{', ...' if len(different) > 10 else ''}")
    return 1 if violations or different or not compared else 0


def _report_search(progress: Progress) -> None:
    text = f"{progress.done} of {progress.count} seeds, {progress.violated} with violations"
    print(f"{text}, {progress.seeds_per_second:.1f} seeds/s", file=sys.stderr, flush=True)


@app.command(name="seed")
def replay_seed(seed: Seed, /, *, algorithm: Algorithm = "diloco", shrink: bool = True) -> int:
    """Show what happens in the random run of one seed. The exit code is 1 if it violates an invariant.

    Args:
        shrink: Simplify the run if it fails.
    """
    result = explain_seed(seed, print, MAX_RUNS if shrink else 0, algorithm)
    print(f"\n{result.rounds} merges in {result.seconds:.0f} simulated seconds")
    print(f"Failed: {'; '.join(result.violations)}" if result.violations else "No rule of the protocol was violated.")
    return 1 if result.violations else 0


@app.command(name="fleet")
def estimate_fleet(
    *,
    nodes: Positive,
    hours: float = 0.25,
    mtbf: Duration | None = None,
    down: Duration = 60.0,
    bandwidth: Bandwidth = 12.5e6,
    latency: Duration = 0.03,
    lease_timeout: LeaseTimeout = DEFAULT_LEASE,
    step_seconds: Duration = 1.0,
    parameters: Count = 124_000_000,
    preset: Annotated[str, Parameter(choices=sorted(PRESETS))] = "decoupled",
    sync_every: Positive | None = None,
    fragments: Positive | None = None,
    json_file: JsonFile = None,
) -> int:
    """Measure the speed and the cost of a run without split_work.

    Args:
        nodes: Number of nodes.
        hours: Simulated duration in hours.
        mtbf: Mean time between failures of a node, such as 1h. By default, nodes don't fail.
        down: Time until a failed node is back.
        bandwidth: Bandwidth of each node.
        latency: Latency of a request to the store.
        step_seconds: Duration of an optimizer step.
        parameters: Parameters of the model.
        preset: Settings.
        sync_every: Overrides the preset's value.
        fragments: Overrides the preset's value.
    """
    if not 0 < hours <= 1000:
        raise ConfigurationError(f"--hours is {hours:g}.", "Use a number above 0 and up to 1000.")
    duration = hours * 3600
    settings = make_preset(preset, sync_every=sync_every, fragments=fragments)
    crashes = () if mtbf is None else draw_crashes(nodes, duration, mtbf, down, seed=0)
    fleet = make_fleet(
        settings,
        nodes=nodes,
        parameters=parameters,
        bandwidth=bandwidth,
        latency=latency,
        step_seconds=step_seconds,
        seconds=duration,
        lease=lease_timeout,
        faults=crashes,
    )
    _simulate_fleet(fleet, settings, json_file)
    return 0


def _simulate_fleet(fleet: Fleet, settings: DiLoCo, json_file: Path | None) -> None:
    """Simulate a run of the nodes in ``fleet``, print its speed and cost, and write them to ``json_file`` if given."""
    started_at = time.monotonic()
    reported_at = started_at

    def report_progress(share: float) -> None:
        nonlocal reported_at
        now = time.monotonic()
        if now - reported_at > REPORT_SECONDS:
            reported_at = now
            seconds_left = (now - started_at) * (1 / share - 1)
            hours = fleet.seconds / 3600
            print(f"{share:.0%} of {hours:g} h simulated, about {seconds_left:.0f} s left", file=sys.stderr, flush=True)

    outcome = run_fleet(fleet, report_progress)
    console.print(format_outcome(outcome, settings))
    if json_file is not None:
        write_json(json_file, outcome_to_json(outcome))


def outcome_to_json(outcome: FleetResult) -> dict[str, object]:
    """Return a simulated run's figures as a dictionary. Traffic and dollars are for all nodes, at S3's prices."""
    traffic = outcome.traffic
    per_day = SECONDS_PER_DAY / outcome.seconds
    return {
        "nodes": outcome.fleet.nodes,
        "seconds": outcome.seconds,
        "goodput": outcome.goodput,
        "utilization": outcome.utilization,
        "stalled_seconds": outcome.stalled_seconds,
        "tokens_trained": outcome.tokens_trained,
        "tokens_merged": outcome.tokens_merged,
        "rounds": outcome.rounds,
        "participants": outcome.participants,
        "requests_per_day": traffic.requests * per_day,
        "bytes_up_per_day": traffic.bytes_up * per_day,
        "bytes_down_per_day": traffic.bytes_down * per_day,
        "dollars_per_day": S3.cost(traffic.puts + traffic.lists, traffic.gets, 0) * per_day,
        "egress_dollars_per_day": S3.cost(0, 0, traffic.bytes_down) * per_day,
        "faults": len(outcome.fleet.faults),
    }


def format_outcome(outcome: FleetResult, settings: DiLoCo) -> str:
    """Format a simulated run's utilization, merges, traffic and prices as a text table."""
    figures = outcome_to_json(outcome)
    nodes = outcome.fleet.nodes
    per_day = SECONDS_PER_DAY / outcome.seconds
    per_node_day = per_day / nodes
    return "\n".join(
        (
            f"{nodes} nodes for {outcome.fleet.seconds / 3600:g} h, sync_every={settings.sync_every}, "
            f"fragments={settings.fragments}, {figures['faults']} failures",
            f"  time training        {outcome.goodput:7.1%}   of the time of all nodes",
            f"  compute utilization  {outcome.utilization:7.1%}   of the time of running nodes",
            f"  tokens merged        {outcome.merged_share:7.1%}   {format_count(outcome.tokens_merged)} of "
            f"{format_count(outcome.tokens_trained)}",
            f"  merges               {outcome.rounds:7d}   of {outcome.participants:.1f} nodes on average",
            f"  requests             {format_count(outcome.traffic.requests * per_node_day):>7}   per node and day",
            f"  upload               {format_bytes(outcome.traffic.bytes_up * per_node_day):>7}   per node and day",
            f"  download             {format_bytes(outcome.traffic.bytes_down * per_node_day):>7}   per node and day",
            f"  price of requests    {figures['dollars_per_day']:7.2f}   $ per day for all nodes",
            f"  price of egress      {figures['egress_dollars_per_day']:7.2f}   $ per day for all nodes, if charged",
        )
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit code."""
    return app(arguments, result_action="return_value") or 0


if __name__ == "__main__":
    sys.exit(main())
