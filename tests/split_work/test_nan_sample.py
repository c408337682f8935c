"""A sample that gives NaN, with real trainers and an optimizer that would remember it."""

import re

import pytest


@pytest.mark.parametrize(("plugin", "ranks"), [("hf", 1), ("lightning", 2), ("plain", 1)])
def test_lone_machine_names_the_step_and_the_next_one_skips_it(job, ranks):
    job.configure(nan_sample=7, adam=True, epochs=1, every=0, seed=0, ranks=ranks, batch=4 // ranks)
    lone = job.run("lone", fails=True)
    second = job.run("second")

    (step,) = set(re.findall(r"Step (\d+) gives NaN", lone.output))
    assert any(7 in lone.select_rank(rank).get("batch", "samples")[int(step) - 1] for rank in range(ranks))
    assert f"except for step {step}, which gave NaN" in second.get("summary", "text")[-1]
    for weights in second.get("end", "weights"):
        assert weights[7] == 0
        assert sum(weight > 0 for weight in weights) == 36
