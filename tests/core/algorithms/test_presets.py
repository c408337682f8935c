"""Each preset, on whole nodes with a simulated store, computes what a plain implementation of its paper does."""

import asyncio

import numpy as np
import pytest

from gradientmail_core.algorithms import stored_precision
from gradientmail_core.algorithms.choices import ALGORITHMS
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.outer_optimizers import Nesterov
from gradientmail_core.events import GossipRoundFinished
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.tensors.schema import Schema, TensorSpec
from tests.core.algorithms import papers
from tests.simulator.gossip_node import SimulatedGossipNode
from tests.simulator.node import SimulatedNode, ToyModel
from tests.simulator.store import NetworkConditions, SimulatedStore

INTERVAL = 8
STEPS = 5 * INTERVAL
STEP_SECONDS = 10.0
"""A merge takes less time than a step."""
ROUNDING = 1e-5
"""Of the distance that training has covered."""
ROLES = {name: "vector" if name.endswith("bias") else "matrix" for name in papers.NAMES}
ROLES |= {"embedding": "embedding", "head": "head"}
SCHEMA = Schema.of(TensorSpec(name, papers.SHAPES[name], ROLES[name]) for name in papers.NAMES)


class Model(ToyModel):
    """Is trained by a worker of the plain implementations. ``before_step`` has its parameters before each step."""

    def __init__(self, worker):
        super().__init__()
        self.schema, self.worker, self.before_step = SCHEMA, worker, []
        self.flat = papers.START.copy()
        self.values = {
            name: self.flat[places[0] : places[-1] + 1].reshape(papers.SHAPES[name])
            for name, places in papers.PLACES.items()
        }

    def train(self, noise):
        self.before_step.append(self.flat.copy())
        self.flat[:] = self.worker.step(self.flat)


@pytest.fixture(autouse=True)
def _large_model(monkeypatch):
    """The defaults round more of a large model."""
    monkeypatch.setattr(stored_precision, "LARGE_MODEL_PARAMETERS", 1000)


def make_workers(count=3):
    return [papers.Worker(number) for number in range(count)]


async def train(clock, settings, count=3, step_seconds=(STEP_SECONDS,) * 6, latency=0.01):
    """Return the nodes after two more steps than the plain implementations make. So no round is a last one."""
    mailbox, nodes = MemoryMailbox("run"), []
    kind = SimulatedNode if isinstance(settings, DiLoCo) else SimulatedGossipNode
    for number, worker in enumerate(make_workers(count)):
        store = SimulatedStore(mailbox, clock, number, NetworkConditions(latency))
        options = {"step_seconds": step_seconds[number], "tokens": worker.tokens, "model": Model(worker)}
        nodes.append(kind(f"n{number}", store, settings, clock, number, STEPS + 2, min_nodes=count, **options))
    await asyncio.gather(*(node.run() for node in nodes))
    return nodes


def measure_error(nodes, expected):
    """The largest distance of a node from the plain implementation, as a share of the way from the start."""
    return max(
        np.linalg.norm(node.model.before_step[STEPS] - theta) / np.linalg.norm(theta - papers.START)
        for node, theta in zip(nodes, expected, strict=True)
    )


def list_fragments(nodes):
    """Which parameters each fragment has. The papers leave open where embeddings go."""

    def find_places(piece):
        places = papers.PLACES[piece.name].reshape(papers.SHAPES[piece.name])
        return places[slice(*piece.rows or (None,))].ravel()

    return [np.concatenate([find_places(piece) for piece in layout.pieces]) for layout in nodes[0].engine.layouts]


def read_partners(nodes):
    """Return a function with the mixing matrix that the nodes have drawn at random for a round."""
    matrices = {}
    for row, node in enumerate(nodes):
        for _, event in node.events:
            if isinstance(event, GossipRoundFinished):
                columns = [row, *(int(name[1:]) for name in event.partners)]
                matrices.setdefault(event.round, np.zeros((len(nodes),) * 2))[row, columns] = 1 / len(columns)
    return matrices.__getitem__


def mix_all(round):
    return np.full((6, 6), 1 / 6)


@pytest.mark.parametrize("step_seconds", [(10.0, 10.0, 10.0), (0.1, 1.0, 3.0)], ids=["equal", "unequal"])
@pytest.mark.parametrize(
    ("preset", "paper"),
    [(DiLoCo.standard, papers.diloco), (DiLoCo.local_sgd, papers.local_sgd), (DiLoCo.sparse, papers.sparse_loco)],
)
async def test_presets_with_a_barrier(clock, preset, paper, step_seconds):
    nodes = await train(clock, preset(sync_every=INTERVAL), step_seconds=step_seconds)
    assert measure_error(nodes, paper(make_workers(), STEPS, INTERVAL)) < ROUNDING


async def test_comparison_notices_a_momentum_that_warms_up(clock):
    nodes = await train(clock, DiLoCo.standard(sync_every=INTERVAL, outer=Nesterov()))
    assert measure_error(nodes, papers.diloco(make_workers(), STEPS, INTERVAL)) > 0.1


SPEEDS = {
    "fast store": {},
    "slow store": {"step_seconds": (0.05,) * 3, "latency": 0.2},
    "unequal nodes": {"step_seconds": (0.1, 1.0, 3.0)},
}


@pytest.mark.parametrize("speeds", SPEEDS)
async def test_streaming(clock, speeds):
    nodes = await train(clock, DiLoCo.streaming(sync_every=INTERVAL, fragments=2), **SPEEDS[speeds])
    fragments = list_fragments(nodes)
    for block in range(4):
        assert np.isin(papers.PLACES[f"blocks.{block}.weight"], fragments[block % 2]).all()
    assert measure_error(nodes, papers.streaming(make_workers(), STEPS, INTERVAL, fragments)) < ROUNDING


async def test_decoupled(clock):
    # Otherwise a node may publish a step early, which the paper allows, and the plain loop can't know.
    nodes = await train(clock, DiLoCo.decoupled(sync_every=INTERVAL, follow=False))
    expected = papers.decoupled(make_workers(), STEPS, INTERVAL, list_fragments(nodes))
    assert measure_error(nodes, expected) < 1e-3  # a few values are rounded to the next one of bf16


@pytest.mark.parametrize("speeds", SPEEDS)
async def test_eager(clock, speeds):
    nodes = await train(clock, DiLoCo.eager(sync_every=INTERVAL, delta_codec="F32"), **SPEEDS[speeds])
    assert measure_error(nodes, papers.eager(make_workers(), STEPS, INTERVAL, send=lambda delta: delta)) < ROUNDING


async def test_eager_with_four_bits(clock):
    nodes = await train(clock, DiLoCo.eager(sync_every=INTERVAL))
    assert measure_error(nodes, papers.eager(make_workers(), STEPS, INTERVAL)) < ROUNDING


async def test_global_m1(clock):
    nodes = await train(clock, FactoredGossip.global_m1(INTERVAL), 6)
    expected = papers.factored_gossip(make_workers(6), STEPS, INTERVAL, mix_all, lambda round: np.eye(6))
    assert measure_error(nodes, expected) < ROUNDING


async def test_global_m1_local_m2(clock):
    nodes = await train(clock, FactoredGossip.global_m1_local_m2(INTERVAL), 6)
    peers = read_partners(nodes)
    assert all(np.count_nonzero(peers(round)) == 6 * 4 for round in range(5))
    sensitive = [name for name in papers.NAMES if not name.startswith(("blocks.2", "blocks.3"))]
    expected = papers.factored_gossip(make_workers(6), STEPS, INTERVAL, mix_all, peers, sensitive)
    assert measure_error(nodes, expected) < ROUNDING


async def test_local_m1_local_m2(clock):
    nodes = await train(clock, FactoredGossip.local_m1_local_m2(INTERVAL), 4)
    pairs = read_partners(nodes)
    assert all(np.count_nonzero(pairs(round)) == 4 * 2 for round in range(5))
    expected = papers.factored_gossip(make_workers(4), STEPS, INTERVAL, pairs, pairs, momentum=0.5)
    assert measure_error(nodes, expected) < ROUNDING


async def test_noloco(clock):
    nodes = await train(clock, FactoredGossip.noloco(INTERVAL), 4)
    pairs = read_partners(nodes)
    assert all(np.count_nonzero(pairs(round)) == 4 * 2 for round in range(5))
    assert measure_error(nodes, papers.noloco(make_workers(4), STEPS, INTERVAL, pairs)) < ROUNDING


@pytest.mark.parametrize("name", [name for name in ALGORITHMS if name != "default"])
async def test_node_alone_trains_as_one_machine(clock, name):
    (node,) = await train(clock, ALGORITHMS[name](sync_every=INTERVAL), 1)
    assert (node.model.flat == papers.Worker(0).train(papers.START, STEPS + 2)).all()
