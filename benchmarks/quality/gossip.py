"""The trials of gossip against DiLoCo, with equal numbers of tokens.

The nodes run the production learner with the demo's model in one loop, and exchange their parameters without a mailbox.
``Sync-DP`` is synchronous data parallelism. Losses are those of the mean of the nodes' parameters; the table also shows
the mean loss of the nodes' own models and the distances between them.
"""

import dataclasses
import itertools
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from statistics import mean

import numpy as np
import torch
from numpy.typing import NDArray

from benchmarks.quality.node import Node, Trial, load_corpus, text_digest
from benchmarks.quality.rows import DILOCO, SYNC_DP
from demo.corpus import sample_windows
from demo.model import ByteGPT, held_out_loss
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.algorithms.gossip import (
    DEFAULT_OUTER,
    FactoredGossip,
    parse_gossip,
    select_pieces,
    select_tensors,
)
from gradientmail_core.algorithms.gossip_partners import (
    All,
    Decode,
    Mix,
    choose_partners,
    compute_mean,
)
from gradientmail_core.algorithms.outer_optimizers import Nesterov
from gradientmail_core.modes.gossip.learner import (
    GossipLearner,
    MixedGradients,
    MixedStart,
    Rejoin,
    RoundEnd,
    RoundStart,
)
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout

SEEDS = (0, 1, 2)
SYNC_EVERY = 50
EVALUATIONS = 4
HELD_OUT_WINDOWS = 256
PROBED_WINDOWS = 8


def variants(sync_every: int = SYNC_EVERY) -> dict[str, FactoredGossip | None]:
    """The compared algorithms: the presets with a momentum that warms up, and variants of them.

    DiLoCo is gossip in which every node mixes with all others.
    """
    exact: dict[str, object] = {"fragments": 1, "follow": False, "delta_codec": "F32", "mean_codec": "BF16"}
    alone = FactoredGossip.global_m1(sync_every, outer=DEFAULT_OUTER, **exact)
    everything = replace(alone, mix2=All(), outer=Nesterov())
    sensitive = FactoredGossip.global_m1_local_m2(sync_every, outer=Nesterov(), **exact)
    on_all = replace(sensitive, mix2_on=())
    return {
        SYNC_DP: None,
        DILOCO: everything,
        "GlobalM1": alone,
        "GlobalM1LocalM2": sensitive,
        "GlobalM1LocalM2, three peers on all": on_all,
        "GlobalM1LocalM2, three peers twice on all": replace(on_all, mixes_per_round=2),
        "NoLoCo": FactoredGossip.noloco(sync_every, **exact),
    }


def trials() -> Iterator[Trial]:
    """All trials. They are ordered by seed, so that the table is useful before all are finished."""
    for seed, (variant, settings) in itertools.product(SEEDS, variants().items()):
        algorithm = None if settings is None else settings.shared_settings()
        yield Trial(variant=variant, seed=seed, algorithm=algorithm)


def run(trial: Trial) -> dict[str, object]:
    """Run the trial and return its row: losses and distances between the nodes, by step."""
    torch.set_num_threads(1)
    started = time.process_time()
    row: dict[str, dict[str, float]] = {"losses": {}, "node_losses": {}, "l2": {}, "js": {}}
    work = (
        _train_synchronously(trial) if trial.algorithm is None else _train_gossip(trial, parse_gossip(trial.algorithm))
    )
    for step, figures in work:
        for name, value in figures.items():
            row[name][str(step)] = round(value, 6)
    cost = {"cpu_seconds": round(time.process_time() - started, 1), "made_with": {"torch": torch.__version__}}
    return {"trial": dataclasses.asdict(trial), **row, **cost, "text": text_digest()}


def _evaluation_steps(trial: Trial, every: int) -> frozenset[int]:
    """The steps after which losses are measured: ends of rounds, evenly distributed."""
    ends = range(every, trial.steps + 1, every)
    return frozenset(ends[:: -max(len(ends) // EVALUATIONS, 1)])


def _held_out(trial: Trial) -> Sequence[torch.Tensor]:
    return sample_windows(load_corpus().held_out, trial.context + 1, HELD_OUT_WINDOWS)


def _train_synchronously(trial: Trial) -> Iterator[tuple[int, dict[str, float]]]:
    """Train one model with the mean gradient of all nodes' batches."""
    nodes = [Node(trial, number) for number in range(trial.nodes)]
    first = nodes[0]
    held_out = _held_out(trial)
    evaluated = _evaluation_steps(trial, SYNC_EVERY if trial.steps >= SYNC_EVERY else trial.steps)
    for step in range(1, trial.steps + 1):
        first.step_on([node.batch() for node in nodes])
        if step in evaluated:
            loss = held_out_loss(first.module, held_out)
            yield step, {"losses": loss, "node_losses": loss}


class _GossipNodes:
    """All nodes and the exchange between them."""

    def __init__(self, trial: Trial, settings: FactoredGossip) -> None:
        self.settings = settings
        self.nodes = [Node(trial, number) for number in range(trial.nodes)]
        self.names = [node.name for node in self.nodes]
        schema = self.nodes[0].model.schema
        (self.layout,) = settings.partition.layouts(schema, 1)
        selected = select_pieces(self.layout, select_tensors(schema, settings.mix2_on))
        self._spans = () if selected is None else selected.spans
        self._round_starts: dict[str, RoundStart] = {}
        self._round_ends: dict[str, RoundEnd] = {}
        self._seed = trial.seed
        start = np.empty(self.layout.size, np.float32)
        self.nodes[0].model.read(self.layout, start)
        self.learners = [self._make_learner(node, start) for node in self.nodes]
        for learner in self.learners:
            learner.start_first_round()

    def _make_learner(self, node: Node, start: FlatArray) -> GossipLearner:
        return GossipLearner(
            node.model,
            (self.layout,),
            self.settings,
            Rejoin(0, (start,)),
            on_round_start=partial(self._round_starts.__setitem__, node.name),
            on_round_end=partial(self._round_ends.__setitem__, node.name),
            on_outer_step=lambda step: None,
        )

    def run_round(self) -> None:
        """Run one round: Mix1, the training steps of all nodes, and Mix2."""
        number = self.learners[0].state.round
        starts = {name: start.starts[0] for name, start in self._round_starts.items()}
        for name, learner in zip(self.names, self.learners, strict=True):
            mixed = self._mix(self.settings.mix1, name, starts, number, 0)
            if mixed is not None:
                learner.deliver(MixedStart(number, 0, mixed))
        for node, learner in zip(self.nodes, self.learners, strict=True):
            for _ in range(self.settings.sync_every):
                node.step()
                learner.step(1)
        self._exchange_gradients(number)

    def _exchange_gradients(self, number: int) -> None:
        gradients = {name: end.gradients[0] for name, end in self._round_ends.items() if end.round == number}
        for stage in range(self.settings.mixes_per_round):
            gradients = {name: self._mix_gradient(name, gradients, number, stage) for name in gradients}
        for name, learner in zip(self.names, self.learners, strict=True):
            if name in gradients:
                learner.deliver(MixedGradients(number, (gradients[name],), (), 0.0))
                learner.align()

    def _mix_gradient(self, name: str, gradients: Mapping[str, FlatArray], number: int, stage: int) -> FlatArray:
        """A node's gradient after one exchange of the tensors that Mix2 includes."""
        gradient = gradients[name].copy()
        mixed = self._mix(self.settings.mix2, name, gradients, number, stage)
        if mixed is not None:
            for start, stop in self._spans:
                gradient[start:stop] = mixed[start:stop]
        return gradient

    def _mix(self, mix: Mix, name: str, vectors: Mapping[str, FlatArray], number: int, stage: int) -> FlatArray | None:
        others = choose_partners(mix, name, self.names, f"{self._seed:x}{number:08x}", stage)
        if not others:
            return None
        out = np.empty(self.layout.size, np.float32)
        compute_mean([_decoder(vectors[member]) for member in sorted((name, *others))], out)
        return out

    def measure(self, mean_model: "_MeanModel", held_out: Sequence[torch.Tensor]) -> dict[str, float]:
        """Losses and distances at the start of a round."""
        starts = [self._round_starts[name].starts[0] for name in self.names]
        center = np.empty(self.layout.size, np.float32)
        compute_mean([_decoder(start) for start in starts], center)
        squared_distances = [float(np.square(start.astype(np.float64) - center).mean()) for start in starts]
        outputs = [_probabilities(node.module, held_out[0][:PROBED_WINDOWS]) for node in self.nodes]
        return {
            "losses": mean_model.loss(self.layout, center, held_out),
            "node_losses": mean(held_out_loss(node.module, held_out) for node in self.nodes),
            "l2": float(np.sqrt(np.mean(squared_distances))),
            "js": jensen_shannon_distance(outputs),
        }


class _MeanModel:
    """Evaluates the mean of the nodes' parameters."""

    def __init__(self, trial: Trial) -> None:
        self._module = ByteGPT(trial.size)
        self._model = TorchModel(self._module)

    def loss(self, layout: FragmentLayout, values: FlatArray, held_out: Sequence[torch.Tensor]) -> float:
        """The held-out loss of ``values``."""
        self._model.write(layout, values)
        return held_out_loss(self._module, held_out)


def _train_gossip(trial: Trial, settings: FactoredGossip) -> Iterator[tuple[int, dict[str, float]]]:
    nodes = _GossipNodes(trial, settings)
    mean_model = _MeanModel(trial)
    held_out = _held_out(trial)
    evaluated = _evaluation_steps(trial, settings.sync_every)
    for step in range(settings.sync_every, trial.steps + 1, settings.sync_every):
        nodes.run_round()
        if step in evaluated:
            yield step, nodes.measure(mean_model, held_out)


def _decoder(values: FlatArray) -> Decode:
    return lambda start, stop, out: np.copyto(out, values[start:stop])


def jensen_shannon_distance(outputs: Sequence[NDArray[np.float32]]) -> float:
    """Return the Jensen-Shannon distance of several nodes' outputs: 0 if all agree, at most ``sqrt(log(nodes))``.

    ``outputs`` are probabilities of shape (rows, classes). The distance is the square root of the mean over the rows of
    ``H(mean p) - mean H(p)``, with the natural logarithm (Lin 1991).
    """
    probabilities = np.clip(np.asarray(outputs, np.float64), 0.0, None)
    probabilities /= np.maximum(probabilities.sum(-1, keepdims=True), 1e-300)
    divergence = _entropy(probabilities.mean(0)) - _entropy(probabilities).mean(0)
    return float(np.sqrt(max(float(divergence.mean()), 0.0)))


def _entropy(probabilities: NDArray[np.float64]) -> NDArray[np.float64]:
    logarithms = np.log(np.maximum(probabilities, 1e-300))
    return -np.asarray((probabilities * logarithms).sum(-1))


@torch.no_grad()
def _probabilities(module: ByteGPT, windows: torch.Tensor) -> NDArray[np.float32]:
    """Probabilities of the next byte (rows, 256)."""
    return np.asarray(module(windows[:, :-1]).softmax(-1).reshape(-1, 256).numpy(), np.float32)
