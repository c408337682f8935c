import weakref
from dataclasses import replace

import pytest

from gradientmail_core.algorithms.alignment import Carry
from gradientmail_core.node.learner.aligner import AlignmentPolicy
from gradientmail_core.node.learner.counters import count_merged_tokens
from tests.core.node.learner.test_learner import LearnerBench


@pytest.mark.parametrize(("max_rebases", "kept"), [(float("inf"), 0.25), (3, 0.0)])
def test_long_pause_keeps_two_commits_and_gives_the_same_model(max_rebases, kept) -> None:
    bench = LearnerBench(policy=AlignmentPolicy(Carry(), rebase=True, max_rebases=max_rebases))
    bench.train(12)  # two steps follow the snapshot
    arrays = []
    for version in range(1, 51):
        commit = replace(bench.next_commit(0, version, version=version), merged=version == 1)
        arrays.append(weakref.ref(commit.parameters))
        bench.learner.deliver(bench.learner.prepare(commit))
    assert sum(array() is not None for array in arrays) == 2
    assert (bench.learner.merged_parameters()[0] == 50).all()
    bench.learner.align()
    assert (bench.read(0) == 50 - kept).all()
    assert [(one.latest.version, one.passed) for one in bench.aligned] == [(1, 0), (50, 48)]
    assert bench.aligned[-1].passed_tokens == 48 * count_merged_tokens(commit.latest.record)
    assert bench.learner.fragment_tokens[0].is_balanced
