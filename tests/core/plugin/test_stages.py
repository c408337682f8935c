"""Whether a second training continues the run or starts a new stage, and the messages about it."""

import pytest
import torch

from gradientmail_core import Session
from gradientmail_core.plugin.stages import TrainerStages
from gradientmail_core.session.trainings.earlier_trainings import Recipe
from gradientmail_core.session.trainings.stage import EXTENDING, STARTING_OVER, Stage


def choose(stages, model, recipe):
    return stages.choose(None, model, {}, 0, from_checkpoint=False, recipe=recipe)


@pytest.fixture
def trained(tmp_path):
    stages, model = TrainerStages(tmp_path, None, None), torch.nn.Linear(1, 1)
    assert choose(stages, model, Recipe("same", 5)) is None
    Session(model, mailbox=tmp_path).join().close()
    stages.finish(5, model, {})
    return stages, model


def test_second_training_of_a_model_repeats_its_steps(trained):
    stages, model = trained
    assert choose(stages, model, None) is None
    assert (stages.current, stages.is_repeated, stages.is_further) == (Stage(), True, True)


@pytest.mark.parametrize(
    ("recipe", "notice"),
    [
        (Recipe("same", 6), EXTENDING),
        (Recipe("same", 5), STARTING_OVER),
        (Recipe("other", 6), STARTING_OVER),
        (None, STARTING_OVER),
    ],
)
def test_new_model_continues_only_the_same_training_with_a_later_end(trained, tmp_path, recipe, notice):
    stages = TrainerStages(tmp_path, None, None)
    assert choose(stages, torch.nn.Linear(1, 1), recipe) == notice
    assert (stages.current.number, stages.is_repeated) == (notice == STARTING_OVER, False)
