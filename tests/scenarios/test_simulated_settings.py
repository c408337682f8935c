"""Simulated runs with every alignment, codec and outer optimizer: all nodes end with the committed bytes."""

import asyncio
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.algorithms.alignment import Adaptive, Blend, Carry, Eager
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.outer_optimizers import SGD, Adam, HeavyBall
from tests.core.membership.parts import Place
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.stored_run import find_broken_links, read_commit_log
from tests.simulator.tests.committed_parameters import read_committed_parameters

BASE = DiLoCo(sync_every=20, fragments=2, grace_seconds=0.5)

SETTINGS: dict[str, dict[str, Any]] = {
    "blend": {"alignment": Blend(0.5)},
    "carry": {"alignment": Carry(), "stale": "rebase"},
    "adaptive": {"alignment": Adaptive(high=0.1, low=0.0)},
    "eager": {"alignment": Eager()},
    "eager rebase": {"alignment": Eager(), "stale": "rebase", "outer": Adam(), "delta_codec": "INT8"},
    "rebase": {"stale": "rebase"},
    "int2 with feedback": {"delta_codec": "INT2", "error_feedback": True, "residual_dtype": "BF16"},
    "sparse": {"delta_codec": "TOPK(64/4096,INT2)", "error_feedback": 0.95, "outer": SGD(1.0)},
    "changes": {"commit_codec": "INT8"},
    "changes only": {"commit_codec": "BF16", "full_every": 4, "delta_codec": "INT4"},
    "coarse changes": {"commit_codec": "INT4", "full_every": 3, "residual_dtype": "BF16", "momentum_dtype": "BF16"},
    "changes without residual": {"commit_codec": "F8_E4M3", "full_every": 5, "residual_dtype": None},
    "bf16 master": {"master_dtype": "BF16", "momentum_dtype": "F16"},
    "bf16 master with changes": {"master_dtype": "BF16", "commit_codec": "F32", "full_every": 4},
    "eager on changes": {"alignment": Eager(), "commit_codec": "INT8", "full_every": 4},
    "heavy ball f4": {"delta_codec": "F4_E3M0", "outer": HeavyBall()},
}


def check_parameters(nodes: list[SimulatedNode], parameters: dict[str, Any]) -> None:
    for node in nodes:
        for name, values in node.model.values.items():
            assert np.array_equal(values, parameters[name]), (node.name, name)


@pytest.mark.parametrize("name", SETTINGS)
async def test_nodes_end_with_committed_parameters(place: Place, name: str) -> None:
    settings = replace(BASE, **SETTINGS[name])
    nodes = [place.launch(node, settings=settings, min_nodes=2, steps=130) for node in ("a", "b")]
    slow = place.launch("c", settings=settings, steps=50, step_seconds=0.23)
    await asyncio.sleep(9.0)
    late = place.launch("d", settings=settings, steps=30)
    await wait_until_done([*nodes, slow, late])  # the first two are the last to finish
    assert not await find_broken_links(place.mailbox)
    records = await read_commit_log(place.mailbox)
    assert len(records) >= 12 and any(len(record.participants) > 1 for record in records)
    check_parameters(nodes, await read_committed_parameters(place.mailbox))
