from dataclasses import replace

import numpy as np
import pytest

from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.gossip_partners import All, Nothing, Pair
from gradientmail_core.algorithms.outer_optimizers import SGD, HeavyBall, Nesterov
from gradientmail_core.modes.gossip.learner import (
    GlobalMean,
    GossipLearner,
    GossipState,
    MixedGradients,
    MixedStart,
    Rejoin,
    Renumber,
    StopWaitingForMix,
    is_round_over,
)
from gradientmail_core.tensors.schema import Schema
from tests.simulator.node import ToyModel

WITH_MIX2 = FactoredGossip(sync_every=3, fragments=2, mix2=All(), outer=SGD(1.0))
WITHOUT_MIX2 = replace(WITH_MIX2, mix2=Nothing())


class Bench:
    """A learner without a node. Its model starts with all parameters at 0."""

    def __init__(self, settings=WITHOUT_MIX2, model=None, round=0):
        self.model = model or ToyModel(tensors=4, elements=4)
        self.layouts = settings.partition.layouts(self.model.schema, settings.fragments)
        self.starts, self.ends, self.outer_steps = [], [], []
        self.learner = GossipLearner(
            self.model,
            self.layouts,
            settings,
            Rejoin(round, self.filled(0.0)),
            on_round_start=self.starts.append,
            on_round_end=self.ends.append,
            on_outer_step=self.outer_steps.append,
        )
        self.learner.start_first_round()

    def filled(self, value):
        """Parameters of all fragments with this value."""
        return tuple(np.full(layout.size, value, np.float32) for layout in self.layouts)

    def train(self, steps, change=-1.0):
        """Take steps that each change every parameter."""
        for _ in range(steps):
            for values in self.model.values.values():
                values += np.float32(change)
            self.learner.step(8)

    def deliver_mixed_starts(self, round, value):
        for fragment, parameters in enumerate(self.filled(value)):
            self.learner.deliver(MixedStart(round, fragment, parameters))

    def deliver_gradients(self, value, partners=("b",)):
        self.learner.deliver(MixedGradients(self.learner.state.round, self.filled(value), partners, 0.5))
        return self.learner.align()

    @property
    def values(self):
        """All different values of the parameters."""
        return {float(value) for values in self.model.values.values() for value in values.ravel()}


def test_round_without_mix2_ends_within_the_step():
    bench = Bench()
    bench.deliver_mixed_starts(0, 10.0)
    bench.train(3)
    assert bench.values == {7.0} and not bench.learner.blocked and not bench.ends
    assert [start.round for start in bench.starts] == [0, 1]
    assert (bench.starts[1].steps, bench.starts[1].tokens) == (3, 24)


def test_own_start_replaces_a_missing_mixed_one():
    bench = Bench()
    bench.learner.deliver(MixedStart(0, 0, bench.filled(10.0)[0]))
    bench.train(3)
    assert bench.values == {7.0, -3.0} and bench.outer_steps[0].mixed_fragments == 1


def test_mixed_start_of_another_round_is_ignored():
    bench = Bench()
    bench.deliver_mixed_starts(4, 10.0)
    bench.train(3)
    assert bench.values == {-3.0}


def test_training_waits_for_mixed_gradients():
    bench = Bench(WITH_MIX2)
    bench.train(3)
    assert bench.learner.blocked and len(bench.ends) == 1
    assert {float(value) for gradient in bench.ends[0].gradients for value in gradient} == {3.0}
    bench.deliver_mixed_starts(0, 10.0)
    assert bench.deliver_gradients(5.0)
    assert bench.values == {5.0} and not bench.learner.blocked
    assert bench.outer_steps[0].partners == ("b",) and bench.outer_steps[0].waited == 0.5


def test_gradients_of_another_round_are_ignored():
    bench = Bench(WITH_MIX2)
    bench.train(3)
    bench.learner.deliver(MixedGradients(7, bench.filled(5.0), (), 0.0))
    assert not bench.learner.align() and bench.learner.blocked


def test_nesterov_steps_from_the_mixed_start():
    bench = Bench(replace(WITHOUT_MIX2, outer=Nesterov(lr=0.5, momentum=0.5, warmup=0.0)))
    bench.train(3)
    assert bench.values == {-0.5 * (3.0 + 0.5 * 3.0)}
    bench.deliver_mixed_starts(1, 8.0)
    bench.train(3)
    assert bench.values == {8.0 - 0.5 * (3.0 + 0.5 * (0.5 * 3.0 + 3.0))}


def test_noloco_adds_the_distance_to_the_mixed_start_to_momentum():
    bench = Bench(replace(WITH_MIX2, mix2=Pair(), outer=HeavyBall(0.5, 0.5, 0.0), pull="gradient"))
    parameter, momentum = 0.0, 0.0
    for round, (mean, gradient) in enumerate([(4.0, 1.0), (2.0, 3.0)]):
        bench.train(3)
        bench.deliver_mixed_starts(round, mean)
        bench.deliver_gradients(gradient)
        momentum = 0.5 * momentum - 0.5 * gradient + 0.5 * (mean - parameter)
        parameter += momentum
        assert bench.values == {parameter}


def test_merged_buffers_have_no_rate_and_momentum():
    model = ToyModel(tensors=4, elements=4)
    model.schema = Schema(
        tuple(replace(t, role="buffer" if t.name == "block.0.weight" else t.role) for t in model.schema.tensors)
    )
    bench = Bench(replace(WITHOUT_MIX2, outer=Nesterov(lr=0.5, momentum=0.5, warmup=0.0)), model)
    bench.deliver_mixed_starts(0, 10.0)
    bench.train(3)
    assert set(bench.model.values["block.0.weight"]) == {7.0}
    assert set(bench.model.values["block.1.weight"]) == {10.0 - 0.5 * 1.5 * 3.0}


@pytest.mark.parametrize(
    ("steps", "hurried_round", "is_over"), [(2, -1, False), (3, -1, True), (1, 5, True), (1, 4, False)]
)
def test_round_ends_after_its_steps_or_when_hurried(steps, hurried_round, is_over):
    assert is_round_over(GossipState(round=5, local_step=steps), 3, hurried_round) is is_over


def test_hurried_round_ends_with_the_next_step():
    bench = Bench()
    bench.learner.hurry(0)
    assert bench.values == {0.0}
    bench.train(1)
    assert bench.learner.state.round == 1 and bench.outer_steps[0].steps == 1


def test_rejoining_node_starts_without_momentum():
    bench = Bench(replace(WITHOUT_MIX2, outer=Nesterov(lr=1.0, momentum=0.5, warmup=0.0)))
    bench.train(4)
    bench.learner.deliver(Rejoin(9, bench.filled(6.0)))
    assert bench.learner.align() and bench.values == {6.0}
    assert bench.learner.state.round == 9 and bench.outer_steps[-1].rejoined
    assert bench.learner.state.global_step >= 27
    bench.train(3)
    assert bench.values == {6.0 - 1.5 * 3.0}


def test_rejoining_ends_the_wait_for_mix2():
    bench = Bench(WITH_MIX2)
    bench.train(3)
    bench.learner.deliver(Rejoin(9, bench.filled(6.0)))
    assert bench.learner.align() and not bench.learner.blocked


def test_renumbered_round_keeps_its_training():
    bench = Bench(round=7)
    bench.train(2)
    bench.learner.deliver(Renumber(7, 4))
    bench.learner.align()
    assert bench.values == {-2.0} and bench.learner.state.round == bench.starts[-1].round == 4


def test_nonfinite_values_are_rolled_back():
    bench = Bench(WITH_MIX2)
    for change in ("nan", "nan", "inf"):
        bench.train(3, float(change))
        assert bench.values == {0.0} and not bench.ends
    assert bench.learner.poisoned and bench.model.reset_count == 3


def test_finite_round_resets_the_count_of_nonfinite_ones():
    bench = Bench()
    bench.train(3, float("nan"))
    bench.train(3)
    assert bench.learner.state.nonfinite_rounds == 0 and bench.values == {-3.0}


def test_finishing_node_expects_the_mean_of_its_last_start():
    bench = Bench()
    bench.train(1)
    bench.deliver_mixed_starts(0, 0.0)
    bench.learner.finish()
    assert bench.starts[-1].round == 1 and bench.learner.outstanding == (0, 1)
    means = bench.filled(5.0)
    bench.learner.deliver(GlobalMean(0, 0, means[0]))
    bench.learner.deliver(GlobalMean(1, 1, means[1]))
    bench.learner.align()
    assert bench.learner.outstanding == (0,)
    bench.learner.deliver(GlobalMean(1, 0, means[0]))
    bench.learner.load_newest()
    assert bench.values == {5.0} and bench.learner.outstanding == ()


def test_finishing_node_waits_for_its_mixed_start():
    bench = Bench()
    bench.train(1)
    bench.learner.finish()
    for fragment, mean in enumerate(bench.filled(10.0)):
        bench.learner.deliver(GlobalMean(0, fragment, mean))
    bench.learner.align()
    assert bench.starts[-1].round == 0 and bench.learner.outstanding == (0, 1)
    bench.deliver_mixed_starts(0, 10.0)
    assert bench.learner.align() and bench.values == {9.0}
    assert bench.starts[-1].round == 1 and bench.learner.outstanding == (0, 1)


def test_finishing_node_can_stop_waiting_for_its_mixed_start():
    bench = Bench()
    bench.train(1)
    bench.learner.finish()
    bench.learner.deliver(StopWaitingForMix())
    assert bench.learner.align() and bench.values == {-1.0} and bench.starts[-1].round == 1
    bench.learner.deliver(StopWaitingForMix())
    assert not bench.learner.align() and bench.starts[-1].round == 1


def test_short_last_round_takes_a_part_of_the_outer_step():
    bench = Bench(replace(WITHOUT_MIX2, outer=Nesterov(lr=1.0, momentum=0.9, warmup=0.0)))
    for _ in range(8):
        bench.train(3)
    (before,) = bench.values
    bench.train(1)
    bench.learner.finish()
    bench.learner.deliver(StopWaitingForMix())
    bench.learner.align()
    momentum = 0.9 * sum(3 * 0.9**n for n in range(8)) + 1.0
    full_step, trained = before - (1.0 + 0.9 * momentum), before - 1.0
    assert bench.values.pop() == pytest.approx(full_step / 3 + trained * 2 / 3, rel=1e-5)


def test_model_stays_as_it_is_without_a_mean():
    bench = Bench()
    bench.train(1)
    bench.learner.finish()
    bench.learner.deliver(StopWaitingForMix())
    bench.learner.load_newest()
    assert bench.values == {-1.0}


@pytest.mark.parametrize(("rounds", "mean_round", "is_loaded"), [(1, 0, False), (5, 3, False), (5, 4, True)])
def test_old_mean_does_not_undo_the_training(rounds, mean_round, is_loaded, caplog):
    bench = Bench()
    bench.train(3 * rounds)
    trained = bench.values
    for fragment, round in enumerate((rounds, mean_round)):
        bench.learner.deliver(GlobalMean(round, fragment, bench.filled(5.0)[fragment]))
    bench.learner.finish()
    bench.learner.load_newest()
    assert bench.values == ({5.0} if is_loaded else trained)
    assert ("keeps this machine's own parameters" in caplog.text) != is_loaded


def test_merged_parameters_are_means_or_own_starts():
    bench = Bench()
    bench.learner.deliver(GlobalMean(0, 1, bench.filled(5.0)[1]))
    assert len(bench.learner.pending_commits()) == 1
    assert [float(values[0]) for values in bench.learner.merged_parameters()] == [0.0, 5.0]
    assert bench.learner.versions == (0, 0)
