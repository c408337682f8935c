import copy
from unittest.mock import patch

import numpy as np
import pytest
import torch

from gradientmail_core import DiLoCo, Session
from gradientmail_core.node import node
from gradientmail_core.protocol.update_checks import Rate
from tests.core.node.jobs import Cluster
from tests.simulator.node import ToyModel, wait_until_done


class Drift(ToyModel):
    """Each step adds the factor of its learning rate to all weights."""

    def __init__(self, is_game):
        super().__init__()
        self._flat[:] = 0
        self.rate = Rate(9.0, True, is_game)
        self.steps = []

    def train_step_of_job(self, step, noise):
        self._flat += self.steps[-1].scaling.choose_rate_factor()


async def test_game_gets_as_far_as_on_one_machine_by_its_rate_alone(loop):
    cluster = Cluster(loop, 100, DiLoCo(overlap_steps=None, compression=None))
    models = {name: Drift(is_game=name == "a") for name in "ab"}
    await wait_until_done(
        [
            cluster.start(name, 4.0, model=model, min_nodes=2, on_job_step=model.steps.append)
            for name, model in models.items()
        ]
    )

    assert models["b"].steps[25].scaling.choose_rate_factor() == 2
    np.testing.assert_allclose(models["b"]._flat, 100, rtol=0.05)


@pytest.mark.parametrize(("frozen", "is_adapter"), [("", False), ("small", False), ("large", True)])
def test_session_knows_whether_most_of_its_model_is_frozen(frozen, is_adapter, tmp_path):
    model = torch.nn.ModuleDict({"small": torch.nn.Linear(2, 3), "large": torch.nn.Linear(8, 8)})
    if frozen:
        model[frozen].requires_grad_(False)
    model["average"] = copy.deepcopy(model).requires_grad_(False)
    with patch.object(node, "check_split_work") as check, Session(model, mailbox=str(tmp_path)):
        assert check.call_args.args[1].has_frozen_base == is_adapter
