"""``gradientmail simulate``: simulates runs with the real engine on virtual time.

``--nodes N`` estimates speed and cost of a run with that many nodes. ``--seeds N`` tests the protocol in N short runs
with random faults, and ``--seed N`` shows what happened in one of them.
"""

import os
import sys
import time
from pathlib import Path
from typing import Annotated

from cyclopts import Group, Parameter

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
from tests.simulator.random_runs import RunResult
from tests.simulator.search import Progress, explain_seed, search
from tests.simulator.settings_search import PRESETS, make_fleet, make_preset
from tests.simulator.shrinking import MAX_RUNS

VIOLATION_EXIT_CODE = 1
REPORT_SECONDS = 10.0


Faults = Group("Testing the protocol", sort_key=1)
Estimates = Group("Estimating a run", sort_key=2)


def simulate(
    *,
    seeds: Annotated[Positive, Parameter(group=Faults)] = 100,
    first: Annotated[int, Parameter(group=Faults, metavar="SEED", converter=convert_with(parse_index))] = 0,
    seed: Annotated[int | None, Parameter(group=Faults, metavar="SEED", converter=convert_with(parse_index))] = None,
    shrink: Annotated[bool, Parameter(group=Faults, negative="--no-shrink")] = True,
    processes: Annotated[Positive | None, Parameter(group=Faults)] = None,
    nodes: Annotated[Positive | None, Parameter(group=Estimates)] = None,
    hours: Annotated[float, Parameter(group=Estimates, metavar="H")] = 0.25,
    mtbf: Annotated[Duration | None, Parameter(group=Estimates)] = None,
    down: Annotated[Duration, Parameter(group=Estimates)] = 60.0,
    bandwidth: Annotated[Bandwidth, Parameter(group=Estimates)] = 12.5e6,
    latency: Annotated[Duration, Parameter(group=Estimates)] = 0.03,
    lease_timeout: Annotated[LeaseTimeout, Parameter(group=Estimates)] = DEFAULT_LEASE,
    step_seconds: Annotated[Duration, Parameter(group=Estimates)] = 1.0,
    parameters: Annotated[Count, Parameter(group=Estimates)] = 124_000_000,
    preset: Annotated[str, Parameter(group=Estimates, choices=sorted(PRESETS))] = "decoupled",
    sync_every: Annotated[Positive | None, Parameter(group=Estimates)] = None,
    fragments: Annotated[Positive | None, Parameter(group=Estimates)] = None,
    json_file: JsonFile = None,
) -> int:
    """Simulate a run, or test the protocol with random faults.

    With `--nodes`, estimates the speed and cost of a run. Otherwise, tests the protocol; the exit code is 1 if a rule
    was violated.

    Example: `gradientmail simulate --nodes 8 --parameters 1B --bandwidth 1Gbit --mtbf 6h`

    Args:
        seeds: Number of random runs.
        first: First seed.
        seed: Run only this seed, show what happened, and simplify it if it fails.
        shrink: Simplify a failing run.
        processes: Parallel processes. By default, one for each core.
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
    if nodes is not None:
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
    if seed is not None:
        return _replay_seed(seed, shrink)
    return _search_seeds(first, seeds, processes or os.cpu_count() or 1, shrink, json_file)


def _search_seeds(first: int, count: int, processes: int, shrink: bool, json_file: Path | None) -> int:
    """Simulate ``count`` runs with random faults, from the seed ``first`` on, and print those that break the protocol.

    Args:
        shrink: Also simplify the first failing run, and show what happened in it.

    Returns:
        The exit code: 1 if a run has violated a rule, and otherwise 0.
    """

    def report_violation(result: RunResult) -> None:
        console.print(f"seed {result.seed}: {'; '.join(result.violations)}")

    def report_progress(state: Progress) -> None:
        text = f"{state.done} of {state.count} runs, {state.violated} failed, {state.seeds_per_second:.1f} runs/s"
        print(text, file=sys.stderr, flush=True)

    figures = search(first, count, processes, on_violation=report_violation, on_progress=report_progress)
    if json_file is not None:
        write_json(json_file, figures)
    violations = figures["violations"]
    assert isinstance(violations, list)
    console.print(
        f"{figures['seeds']} runs with {figures['rounds']} merges, {len(violations)} failed, "
        f"{figures['seeds_per_second']:.2f} runs/s"
    )
    if violations and shrink:
        explain_seed(violations[0]["seed"], console.print, MAX_RUNS)
    return VIOLATION_EXIT_CODE if violations else 0


def _replay_seed(seed: int, shrink: bool) -> int:
    """Simulate the random run with this seed, print what happened, and return 1 if it violated a rule, or else 0.

    With ``shrink``, a failing run is also simplified.
    """
    result = explain_seed(seed, console.print, MAX_RUNS if shrink else 0)
    console.print(f"\n{result.rounds} merges in {result.seconds:.0f} simulated seconds")
    console.print(
        f"Failed: {'; '.join(result.violations)}" if result.violations else "No rule of the protocol was violated."
    )
    return VIOLATION_EXIT_CODE if result.violations else 0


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
    figures = outcome_to_json(outcome)
    if json_file is not None:
        write_json(json_file, figures)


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
