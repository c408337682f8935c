"""A bf16 model learns from updates that are too small for bf16, because the run's parameters are fp32."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge import WeightedMean
from gradientmail_core.algorithms.outer_optimizers import SGD
from gradientmail_core.node.learner import aligner
from gradientmail_core.tensors.codec_float import round_to_bf16, widen_bf16
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from tests.core.membership.parts import Place
from tests.simulator.node import ToyModel, wait_until_done
from tests.simulator.stored_run import read_commit_log
from tests.simulator.tests.committed_parameters import read_committed_parameters
from tests.simulator.virtual_time import VirtualLoop
from tests.virtual import in_virtual_time

UPDATES, UPDATE, STEPS = 200, 1e-4, 2
SETTINGS = DiLoCo(
    sync_every=STEPS, fragments=1, in_flight=1, overlap_steps=0, quorum_size=2, grace_seconds=5.0, follow=False,
    merge=WeightedMean(), outer=SGD(lr=1.0), delta_codec="F32",
)  # fmt: skip


class TrainedModel(ToyModel):
    """An fp32 model that trains two updates in each round. Their mean with an idle node is one."""

    def train(self, noise: np.random.Generator) -> None:
        for values in self.values.values():
            values -= np.float32(2 * UPDATE / STEPS)


class IdleModel(ToyModel):
    """An fp32 or bf16 model that doesn't train."""

    is_bf16 = False

    def train(self, noise: np.random.Generator) -> None:
        pass

    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        if self.is_bf16:
            patterns, rounded = np.empty(values.size, np.uint16), np.empty_like(values)
            round_to_bf16(np.ascontiguousarray(values), patterns)
            widen_bf16(patterns, rounded)
            values = rounded
        super().write(layout, values)


class IdleBf16Model(IdleModel):
    is_bf16 = True


@in_virtual_time
async def final_values(loop: VirtualLoop, /, idle_model: type[IdleModel], **formats: Any) -> tuple[float, float]:
    """Return the committed value and that of the idle model, which both started at 1."""
    settings = replace(SETTINGS, **formats)
    place = Place(loop)
    models = (TrainedModel(tensors=1, fill=1.0), idle_model(tensors=1, fill=1.0))
    nodes = [
        place.launch(name, settings=settings, steps=UPDATES * STEPS, min_nodes=2, model=model)
        for name, model in zip("ab", models, strict=True)
    ]
    await wait_until_done(nodes)
    assert [len(record.participants) for record in await read_commit_log(place.mailbox)] == [2] * UPDATES
    (committed,) = (await read_committed_parameters(place.mailbox)).values()
    (local,) = nodes[1].model.values.values()
    return float(committed[0]), float(local[0])


def test_bf16_model_follows_fp32_parameters() -> None:
    exact, _ = final_values(IdleModel)
    assert exact == pytest.approx(1.0 - UPDATES * UPDATE, abs=1e-4)
    committed, local = final_values(IdleBf16Model)
    assert committed == pytest.approx(exact, abs=1e-6)
    assert local == pytest.approx(exact, abs=2.0**-9)
    with_residual, _ = final_values(IdleBf16Model, master_dtype="BF16")
    assert with_residual == pytest.approx(exact, abs=2.0**-8)


@pytest.mark.soak
def test_bf16_parameters_lose_small_updates() -> None:
    assert final_values(IdleBf16Model, master_dtype="BF16", residual_dtype=None) == (1.0, 1.0)


@pytest.mark.soak
def test_rounding_in_deltas_cancels_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aligner, "find_rounded_spans", lambda model, layout: ())
    committed, local = final_values(IdleBf16Model)
    assert committed > 1.0 - 4 * UPDATE and local == 1.0
