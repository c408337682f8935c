"""Ctrl-C in the middle of a step of mlx-lm."""

import itertools

import pytest
from mlx_lm.tuner import trainer

from tests.toys.record import count_samples


@pytest.mark.parametrize("plugin", ["mlx"])
@pytest.mark.parametrize(("batches", "repeated"), [(6, 0), (7, 1)], ids=["after its update", "while it accumulates"])
@pytest.mark.usefixtures("resumes")
def test_model_contains_an_interrupted_step_once(job, batches, repeated, monkeypatch):
    def interrupt(_threshold):
        if next(counter) == batches:
            raise KeyboardInterrupt

    counter = itertools.count(1)
    monkeypatch.setattr(trainer, "_clear_cache", interrupt)  # it follows the computation of each batch
    job.configure(epochs=1, every=0, accumulate=2, schedule="constant", seed=0)
    with pytest.raises(KeyboardInterrupt):
        job.run_here("first")
    second = job.run_here("second")

    assert second.end["weights"] == pytest.approx([0.05] * 40, abs=0.005)
    assert count_samples(job.read("first"), second).total() == 40 + 4 * repeated
