"""What a machine downloads to join a simulated job, and what the full copies for that cost the others.

python benchmarks/joiner_download.py [JOB ...]

Sizes are multiples of the model in fp32. The last version before each new copy is loaded as an export does it, and
"worst" adds up the largest download of each fragment. "joiner" is a machine that starts at 80 % of the job, until it
trains. Compare with --full-every 33, which makes copies whatever the size of the changes.
"""

import argparse
import asyncio
from dataclasses import dataclass, replace

from gradientmail_core import DiLoCo
from gradientmail_core.mailbox.prices import R2
from gradientmail_core.node.rounds.commit_reader import VersionSource, find_full_version, load_version
from gradientmail_core.protocol.fragment_plan import manifest_layouts
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.keys import parse_commit_round
from gradientmail_core.tools.plan.request import PlanRequest
from tests.simulator.fleet import Fleet, FleetRun
from tests.simulator.job_timing import make_job_fleet
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.scenario import Preempt
from tests.simulator.store import NetworkConditions, SimulatedStore
from tests.simulator.stored_run import read_manifest
from tests.simulator.virtual_time import VirtualClock, VirtualLoop, run_virtually

JOBS = {
    "fast-link": PlanRequest(40_000_000, 4, 1e9 / 8, step_seconds=5.0, steps=320, prices=R2),
    "usual": PlanRequest(40_000_000, 4, 200e6 / 8, step_seconds=5.0, steps=320, prices=R2),
    "full-link": PlanRequest(100_000_000, 2, 100e6 / 8, step_seconds=1.0, steps=800, prices=R2),
    "alone": PlanRequest(40_000_000, 1, 200e6 / 8, step_seconds=5.0, steps=160, prices=R2),
    "spot": PlanRequest(40_000_000, 4, 1e9 / 8, step_seconds=5.0, steps=320, prices=R2, mtbf=60.0),
}
INSTANT = NetworkConditions(latency=1e-6, bandwidth=float("inf"))


@dataclass(frozen=True)
class Downloads:
    worst: float
    joiner: float
    uploads: float
    merges: float
    seconds: float


class WatchedJob(FleetRun):
    def __init__(self, loop: VirtualLoop, fleet: Fleet, steps: int) -> None:
        super().__init__(loop, fleet)
        self._steps = steps
        self._trained = 0
        self._is_late = asyncio.Event()
        self._worst = [0] * self._fragments
        self._copies: dict[int, int | None] = {}

    def _start(self, node: SimulatedNode) -> SimulatedNode:
        node.job = Job(self._steps)
        node.rest_seconds = node.step_seconds / 5
        node.expects_preemption = False
        node.on_job_step = lambda _: self._count_step()
        return node.launch()

    def _count_step(self) -> None:
        self._trained += 1
        if self._trained >= 0.8 * self._steps:
            self._is_late.set()

    def _note_commit(self, key: str, body: bytes) -> None:
        super()._note_commit(key, body)
        if (round := parse_commit_round(key)) is not None:
            self._run_in_background(self._load(*divmod(round, self._fragments)))

    async def _load(self, version: int, fragment: int) -> None:
        manifest, _ = await read_manifest(self.shared)
        clock = VirtualClock(self.loop)
        store = SimulatedStore(self.shared, clock, 0, INSTANT, self._simulated_bytes)
        layouts = manifest_layouts(manifest)
        assert isinstance(layouts, tuple)
        source = VersionSource(store, clock, manifest, layouts[fragment])
        full = find_full_version(await source.read_sections(version) or (), self._fragments)
        if full != self._copies.get(fragment):
            self._copies[fragment] = full
            await load_version(source, version - 1)
            self._worst[fragment] = max(self._worst[fragment], store.traffic.bytes_down)

    async def watch(self) -> Downloads:
        joiner_number = self._fleet.nodes
        model_bytes = 4 * self._fleet.parameters
        for number in range(joiner_number):
            self.launch(number)
        await asyncio.gather(self._is_late.wait(), *map(self.inject_fault, self._fleet.faults))
        self._step_seconds.append(self._fleet.step_seconds)
        self.launch(joiner_number)
        while self.nodes[joiner_number].started_at is None:
            await asyncio.sleep(0.05)
        joiner_bytes = self.stores[joiner_number].traffic.bytes_down
        await wait_until_done(self.live_nodes())
        worst, joined, uploads = (
            size / model_bytes for size in (sum(self._worst), joiner_bytes, self.traffic.bytes_up)
        )
        return Downloads(worst, joined, uploads, len(self._committed) / self._fragments, self.loop.time())


def measure(job: PlanRequest, settings: DiLoCo) -> Downloads:
    """Simulate a job, and return its traffic. With ``job.mtbf``, each machine is replaced in turn at that interval."""
    faults = tuple(Preempt((node + 1) * job.mtbf, node, 10.0, 5.0) for node in range(job.nodes)) if job.mtbf else ()
    fleet = replace(make_job_fleet(job, settings), faults=faults)
    return run_virtually(lambda loop: WatchedJob(loop, fleet, job.steps).watch())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jobs", nargs="*", default=list(JOBS), help=f"some of {', '.join(JOBS)} (default: all)")
    parser.add_argument("--full-every", type=int, default=0, help="versions between two copies (default: by size)")
    arguments = parser.parse_args()
    if unknown := set(arguments.jobs) - set(JOBS):
        parser.error(f"there is no job {min(unknown)!r}")
    print("| job | worst | joiner | all uploads | merges | seconds |\n| --- |" + " ---: |" * 5)
    for name in arguments.jobs:
        row = measure(JOBS[name], DiLoCo(full_every=arguments.full_every))
        figures = f"{row.worst:.2f} | {row.joiner:.2f} | {row.uploads:.0f} | {row.merges:.0f} | {row.seconds:.0f}"
        print(f"| {name} | {figures} |", flush=True)


if __name__ == "__main__":
    main()
