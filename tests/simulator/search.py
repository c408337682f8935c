"""Runs many random scenarios in parallel and explains those that fail."""

import hashlib
import multiprocessing
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Literal, TypeAlias

from tests.simulator import random_gossip_runs, random_jobs
from tests.simulator.random_runs import RunResult, run_scenario, trace_scenario
from tests.simulator.reused_mailbox import reuse_mailbox
from tests.simulator.scenario import Scenario, draw_scenario
from tests.simulator.shrinking import shrink

REPORT_SECONDS = 5.0
REPEAT_EVERY = 16  # one in 16 seeds runs twice
REUSE_EVERY = 4  # one in 4 seeds also reuses a mailbox; that fault has few variants
CHUNK_SIZE = 8

Algorithm: TypeAlias = Literal["diloco", "gossip", "split_work"]


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a search through random runs: ``done`` of ``count`` seeds have run, and ``violated`` failed."""

    done: int
    count: int
    violated: int
    seeds_per_second: float


def run_seed(seed: int, algorithm: Algorithm = "diloco") -> RunResult:
    """Simulate the random scenario of a seed, and return its result with any violations.

    Some seeds run twice, to check that the result is reproducible. Some also simulate that a mailbox is emptied and
    used again while its old nodes still train.
    """
    result = _run_once(seed, algorithm)
    if seed % REPEAT_EVERY == REPEAT_EVERY - 1 and _run_once(seed, algorithm) != result:
        return replace(result, violations=(*result.violations, "a second run had another result"))
    if seed % REUSE_EVERY == 0:
        return replace(result, violations=(*result.violations, *reuse_mailbox(seed, algorithm)))
    return result


def _run_once(seed: int, algorithm: Algorithm) -> RunResult:
    """Draw the scenario of a seed for this algorithm, simulate it, and return the result."""
    if algorithm == "gossip":
        return random_gossip_runs.run_scenario(random_gossip_runs.draw_scenario(seed))
    if algorithm == "split_work":
        return random_jobs.run_scenario(random_jobs.draw_scenario(seed))
    return run_scenario(draw_scenario(seed))


def run_seeds(first: int, count: int, processes: int, algorithm: Algorithm = "diloco") -> Iterator[RunResult]:
    """Simulate ``count`` seeds from ``first`` on, in parallel ``processes``, and yield their results in order."""
    seeds = range(first, first + count)
    run = partial(run_seed, algorithm=algorithm)
    if processes <= 1:
        yield from map(run, seeds)
        return
    spawning = multiprocessing.get_context("spawn")  # forked processes would inherit locked locks
    with ProcessPoolExecutor(processes, mp_context=spawning) as pool:
        yield from pool.map(run, seeds, chunksize=CHUNK_SIZE)


def search(
    first: int,
    count: int,
    processes: int,
    *,
    algorithm: Algorithm = "diloco",
    on_violation: Callable[[RunResult], None] = lambda result: None,
    on_progress: Callable[[Progress], None] = lambda progress: None,
) -> dict[str, object]:
    """Simulate ``count`` seeds from ``first`` on, in search of runs that violate the protocol's invariants.

    Args:
        processes: How many runs are simulated in parallel.
        on_violation: Called with the result of each run that has a violation.
        on_progress: Called every few seconds, and after the last seed.

    Returns:
        The summary that ``--json`` writes. Its ``digests`` hold a hash of each run, which stays the same as long as the
        engine's behavior does.
    """
    started = time.monotonic()
    reported = started
    violations: list[dict[str, object]] = []
    digests: dict[str, str] = {}
    rounds = 0
    for done, result in enumerate(run_seeds(first, count, processes, algorithm), 1):
        rounds += result.rounds
        digests[str(result.seed)] = _digest(f"{result.digest} {result.rounds} {result.seconds!r}")
        if result.violations:
            violations.append(asdict(result))
            on_violation(result)
        if time.monotonic() - reported > REPORT_SECONDS or done == count:
            reported = time.monotonic()
            on_progress(Progress(done, count, len(violations), done / max(reported - started, 1e-9)))

    seconds = max(time.monotonic() - started, 1e-9)
    return {
        "algorithm": algorithm,
        "first": first,
        "seeds": count,
        "violations": violations,
        "rounds": rounds,
        "seconds": seconds,
        "seeds_per_second": count / seconds,
        "digest": _digest(" ".join(digests.values())),
        "digests": digests,
    }


def _digest(text: str) -> str:
    """Return the first 16 hex digits of the text's SHA-256."""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def explain_seed(
    seed: int, print_line: Callable[[str], None], max_runs: int, algorithm: Algorithm = "diloco"
) -> RunResult:
    """Simulate the scenario of a seed, print the scenario and its events, and return the result.

    If a DiLoCo run fails, also print the simplest scenario that fails in the same way, found within ``max_runs`` runs.
    """
    if algorithm == "gossip":
        return random_gossip_runs.trace_scenario(random_gossip_runs.draw_scenario(seed), print_line)
    if algorithm == "split_work":
        job_scenario = random_jobs.draw_scenario(seed)
        print_line("\n".join(describe_scenario(job_scenario)))
        return random_jobs.run_scenario(job_scenario, print_line)

    scenario = draw_scenario(seed)
    print_line("\n".join(describe_scenario(scenario)))
    result = trace_scenario(scenario, print_line)
    if result.violations and max_runs:
        print_line(f"\nviolated: {'; '.join(result.violations)}\n\nThe simplest scenario that fails in the same way:")
        simplest = shrink(scenario, max_runs)
        print_line("\n".join(describe_scenario(simplest)))
        trace_scenario(simplest, print_line)
        print_line(f"\n{simplest!r}")
    return result


def describe_scenario(scenario: Scenario) -> Iterator[str]:
    """Yield a description of a scenario line by line."""
    yield f"seed {scenario.seed}: {len(scenario.step_seconds)} nodes, {scenario.settings}"
    yield f"{scenario.network}"
    for node, (step_seconds, join_time, clock_rate, latency_factor) in enumerate(
        zip(
            scenario.step_seconds,
            scenario.join_times,
            scenario.clock_rates,
            scenario.latency_factors,
            strict=True,
        )
    ):
        yield (
            f"  node-{node}: {step_seconds} s per step, joins at {join_time:.1f} s, "
            f"clock rate {clock_rate:.3f}, latency x{latency_factor:.0f}"
        )
    for fault in scenario.faults:
        yield f"  {fault}"
