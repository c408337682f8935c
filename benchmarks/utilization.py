"""Computes the share of time that nodes train with slow connections, for DiLoCo and gossip.

    python benchmarks/utilization.py [--json FILE] [--rounds 8]

The setting is that of Factored Gossip DiLoCo (arXiv 2606.22768): 1.5B parameters, 8 nodes, 100 steps per round, and
connections of 200 and 100 Mbit/s.

The first table models direct connections, like the paper. The paper doesn't state the time of a step. An all-reduce
that takes 0.89 of a round's training time gives its 53 % for DiLoCo at 200 Mbit/s, and the other figures follow from
that.

The second table simulates the production engine with a store. Model and bandwidth are scaled down by the same factor,
so times are those of the full size.

* ``mixed``: share of starts that were mixed in time. For DiLoCo, share of commits that contain the node's own snapshot.
* ``partners``: mean number of other nodes whose gradients were part of a node's step.
"""

import argparse
import asyncio
import json
import time
from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.gossip_partners import Pair
from gradientmail_core.algorithms.merge import WeightedMean
from gradientmail_core.events import Event, GossipRoundFinished
from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from tests.simulator.gossip_node import SimulatedGossipNode
from tests.simulator.node import SimulatedNode, ToyModel
from tests.simulator.virtual_time import VirtualClock, VirtualLoop, run_virtually

PARAMETERS = 1.5e9
NODES = 8
RATIO_AT_200 = 0.89
RING_BYTES = 2.0 * 2.0 * (NODES - 1) / NODES
ROUND_SECONDS = RING_BYTES * PARAMETERS * 8 / 200e6 / RATIO_AT_200
STEPS = 20
SCALE = 2000
TENSORS = 7
SENSITIVE = ("@blocks:3",)
LATENCY_SECONDS = 0.05
LINKS = (200e6, 100e6)
DILOCO_ROUNDS = 4
PUBLISHED = {("DiLoCo", 200e6): 53, ("DiLoCo", 100e6): 36, ("GlobalM1", 200e6): 100, ("Sync-DP", 100e6): 1}


@dataclass(frozen=True, slots=True)
class Row:
    """Results of one algorithm with one bandwidth. ``utilization`` is in percent."""

    algorithm: str
    link_mbit: float
    utilization: float
    published: int | None = None
    mixed: float | None = None
    partners: float | None = None
    gigabytes_up: float | None = None
    gigabytes_down: float | None = None


def model_utilization() -> list[Row]:
    """Utilization with direct connections."""
    rows = []
    for link in LINKS:
        ring = RATIO_AT_200 * 200e6 / link
        pair = ring * NODES / (2 * (NODES - 1))
        figures = {
            "Sync-DP": 1 / (1 + 100 * ring),
            "DiLoCo": 1 / (1 + ring),
            "GlobalM1": 1 / max(1.0, ring),
            "GlobalM1LocalM2, pairs on 43 %": 1 / (max(1.0, ring) + 0.43 * pair),
            "GlobalM1LocalM2, pairs on all": 1 / (max(1.0, ring) + pair),
        }
        rows += [Row(name, link / 1e6, 100 * value, PUBLISHED.get((name, link))) for name, value in figures.items()]
    return rows


class Link:
    """A node's connection to a shared mailbox. It transfers one object at a time in each direction."""

    def __init__(self, inner: MemoryMailbox, clock: VirtualClock, bandwidth: float) -> None:
        self._inner = inner
        self._clock = clock
        self._bandwidth = bandwidth
        self._up = asyncio.Lock()
        self._down = asyncio.Lock()
        self.bytes_up = self.bytes_down = 0

    @property
    def url(self) -> str:
        """The shared mailbox's URL."""
        return self._inner.url

    async def _upload(self, size: int) -> None:
        await self._clock.sleep(LATENCY_SECONDS)
        self.bytes_up += size
        async with self._up:
            await self._clock.sleep(size / self._bandwidth)

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """See :meth:`Mailbox.get`."""
        await self._clock.sleep(LATENCY_SECONDS)
        body = await self._inner.get(key, limit=limit)
        self.bytes_down += len(body or b"")
        async with self._down:
            await self._clock.sleep(len(body or b"") / self._bandwidth)
        return body

    async def put(self, key: str, body: Body) -> None:
        """See :meth:`Mailbox.put`."""
        await self._upload(len(body))
        await self._inner.put(key, body)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """See :meth:`Mailbox.create`."""
        await self._upload(len(body))
        return await self._inner.create(key, body)

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """See :meth:`Mailbox.list`."""
        await self._clock.sleep(LATENCY_SECONDS)
        async for entry in self._inner.list(prefix, after=after):
            yield entry

    async def delete(self, key: str) -> None:
        """See :meth:`Mailbox.delete`."""
        await self._clock.sleep(LATENCY_SECONDS)
        await self._inner.delete(key)

    async def close(self) -> None:
        """Nothing to release."""


class LargeModel(ToyModel):
    """A model whose training step does almost nothing."""

    def __init__(self) -> None:
        super().__init__(tensors=TENSORS, elements=int(PARAMETERS / SCALE / TENSORS))

    def train(self, noise: np.random.Generator) -> None:
        """Change one tensor, so that deltas aren't zero."""
        name = next(iter(self.values))
        self.values[name] -= np.float32(1e-3)


def variants(rounds: int) -> dict[str, DiLoCo | FactoredGossip]:
    """The simulated algorithms, each with larger and smaller number formats."""
    overlapped = DiLoCo(
        sync_every=STEPS, fragments=NODES, in_flight=NODES, follow=False, quorum_size=NODES, merge=WeightedMean(),
        delta_codec="BF16", commit_codec="BF16", full_every=rounds, compression=None,
    )  # fmt: skip
    wide = FactoredGossip(sync_every=STEPS, fragments=NODES, timeout=600.0)
    in_bf16 = {"fragments": NODES, "timeout": 600.0, "delta_codec": "BF16", "mean_codec": "BF16"}
    peers = FactoredGossip.global_m1_local_m2(STEPS, mix2_on=SENSITIVE, **in_bf16)
    pairs = replace(peers, mix2=Pair())
    noloco = FactoredGossip.noloco(STEPS, **in_bf16)
    return {
        "DiLoCo with a barrier, BF16": replace(overlapped, overlap_steps=0),
        "DiLoCo overlapped, BF16": overlapped,
        "DiLoCo overlapped, INT4 up and INT8 down": replace(overlapped, delta_codec="INT4", commit_codec="INT8"),
        "GlobalM1, BF16": wide,
        "GlobalM1, BF16 starts and INT8 means": replace(wide, mean_codec="INT8"),
        "GlobalM1, INT4 starts and INT8 means": replace(wide, delta_codec="INT4", mean_codec="INT8"),
        "GlobalM1LocalM2 in pairs, BF16": pairs,
        "GlobalM1LocalM2 in pairs, INT4 and INT8": replace(pairs, delta_codec="INT4", mean_codec="INT8"),
        "GlobalM1LocalM2, BF16": peers,
        "GlobalM1LocalM2, INT4 and INT8": replace(peers, delta_codec="INT4", mean_codec="INT8"),
        "NoLoCo, BF16": noloco,
        "NoLoCo, INT4": replace(noloco, delta_codec="INT4", mean_codec="INT8"),
    }


def simulate_algorithm(name: str, settings: DiLoCo | FactoredGossip, link: float, rounds: int) -> Row:
    """Simulate one algorithm. The first two rounds, in which nothing is mixed yet, aren't counted."""
    step_seconds = ROUND_SECONDS / STEPS
    warm_up = 2 * STEPS
    rounds = min(rounds, DILOCO_ROUNDS) if isinstance(settings, DiLoCo) else rounds

    async def main(loop: VirtualLoop) -> Row:
        shared = MemoryMailbox("run")
        nodes: list[SimulatedNode | SimulatedGossipNode] = []
        links: list[Link] = []
        merged: list[float] = []
        for number in range(NODES):
            clock = VirtualClock(loop)
            links.append(Link(shared, clock, link / 8 / SCALE))
            node_class = SimulatedNode if isinstance(settings, DiLoCo) else SimulatedGossipNode
            node = node_class(
                f"n{number}", links[-1], settings, clock, number, steps=10**9, step_seconds=step_seconds,  # type: ignore[arg-type]  # by kind
                min_nodes=NODES, timeouts=Timeouts(lease=3600.0, progress=36000.0), model=LargeModel(),
            )  # fmt: skip
            if isinstance(node, SimulatedNode):
                node.on_commit = lambda commit: merged.append(float(commit.merged))
            nodes.append(node.launch())
        figures = await _measure_steady_state(loop, nodes, links, warm_up, rounds * STEPS, merged)
        for node in nodes:
            await node.kill()
        return Row(name, link / 1e6, *figures)

    return run_virtually(main)


async def _measure_steady_state(
    loop: VirtualLoop,
    nodes: list[SimulatedNode | SimulatedGossipNode],
    links: list[Link],
    first: int,
    last: int,
    merged: list[float],
) -> tuple[float, int | None, float | None, float | None, float, float]:
    """Utilization and traffic of all nodes between two steps of the run, from the second round on."""
    while min(_count_steps(node) for node in nodes) < first:
        await asyncio.sleep(1.0)
    merged.clear()
    started = loop.time()
    before = [_count_steps(node) for node in nodes]
    up = sum(link.bytes_up for link in links)
    down = sum(link.bytes_down for link in links)
    while min(_count_steps(node) for node in nodes) < last:
        await asyncio.sleep(1.0)
    seconds = loop.time() - started
    trained = sum(_count_steps(node) - then for node, then in zip(nodes, before, strict=True))
    utilization = 100 * trained / NODES * ROUND_SECONDS / STEPS / seconds
    events = [event for node in nodes for when, event in node.events if when >= started]
    cycles = trained / STEPS / NODES
    traffic = [SCALE * (now - then) / NODES / cycles / 1e9 for now, then in (
        (sum(link.bytes_up for link in links), up), (sum(link.bytes_down for link in links), down))]  # fmt: skip
    return utilization, None, _mixed_share(events, merged), _mean_partners(events), traffic[0], traffic[1]


def _count_steps(node: SimulatedNode | SimulatedGossipNode) -> int:
    return node.learner.state.local_step if node.learner is not None else 0


def _mixed_share(events: list[Event], merged: list[float]) -> float | None:
    """Return the share of gossip's starts that were mixed in time.

    For DiLoCo, return the share of commits that contain the node's own snapshot. None if there is nothing to count.
    """
    shares = [event.mixed_fragments / NODES for event in events if isinstance(event, GossipRoundFinished)]
    return float(np.mean(shares or merged)) if shares or merged else None


def _mean_partners(events: list[Event]) -> float | None:
    counts = [len(event.partners) for event in events if isinstance(event, GossipRoundFinished)]
    return float(np.mean(counts)) if counts else None


def format_table(rows: list[Row]) -> str:
    """The rows as a Markdown table."""
    lines = [
        "| algorithm | Mbit/s | utilization | published | mixed in time | partners | GB up and down a round |",
        "|---|--:|--:|--:|--:|--:|--:|",
    ]
    for row in rows:
        cells = [
            row.algorithm,
            f"{row.link_mbit:.0f}",
            f"{row.utilization:.0f} %",
            "" if row.published is None else f"{row.published} %",
            "" if row.mixed is None else f"{100 * row.mixed:.0f} %",
            "" if row.partners is None else f"{row.partners:.1f}",
            "" if row.gigabytes_up is None else f"{row.gigabytes_up:.1f} / {row.gigabytes_down:.1f}",
        ]
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines)


def main() -> None:
    """Compute and print both tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--only", default="", help="simulate only algorithms whose name contains this")
    options = parser.parse_args()
    model = model_utilization()
    engine = []
    print(format_table(model), flush=True)
    for link in LINKS:
        for name, settings in variants(options.rounds).items():
            if options.only in name:
                started = time.perf_counter()
                engine.append(simulate_algorithm(name, settings, link, options.rounds))
                print(f"{engine[-1]} {time.perf_counter() - started:.0f} s", flush=True)
    print(format_table(engine))
    if options.json is not None:
        made = {"round_seconds": ROUND_SECONDS, "rounds": options.rounds}
        rows = {"modelled": [asdict(row) for row in model], "engine": [asdict(row) for row in engine]}
        options.json.write_text(json.dumps({**made, **rows}, indent=1) + "\n")


if __name__ == "__main__":
    main()
