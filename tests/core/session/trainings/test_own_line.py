"""A script that runs without ``gradientmail run`` has only a digest of its command, and still gets no other's model."""

from dataclasses import replace

import pytest

from gradientmail_core.protocol.training_records import Beginning, TrainingRecord
from gradientmail_core.session.trainings.messages import describe_continuation
from gradientmail_core.session.trainings.same_training import Comparison
from tests.core.session.trainings.test_same_training import ACTIVE, FIRST, LEFT, OVER, find, make

SECOND = TrainingRecord("b", "a", make(rate="0.3"), Beginning(1))


@pytest.mark.parametrize(
    ("progress", "records"),
    [({"a": replace(OVER, is_stopped=True)}, [FIRST]), ({"a": OVER, "b": OVER}, [FIRST, SECOND])],
    ids=["stopped early", "followed by another training"],
)
def test_other_arguments_get_no_finished_model(progress, records):
    found = [find(own, progress, records, is_launched=False) for own in (make(), make("--drop_path 0.5"))]
    assert found == ["a", None]


@pytest.mark.parametrize("second", [ACTIVE, LEFT])
@pytest.mark.parametrize("change", [{"rate": "0.2"}, {"length": "3 epochs"}])
def test_other_settings_do_not_pass_through_the_trainings_of_another_command(second, change):
    assert find(make("--other", **change), {"a": OVER, "b": second}, [FIRST, SECOND], is_launched=False) is None


def test_other_arguments_are_named_when_a_training_is_continued():
    def describe(own):
        return describe_continuation(Comparison(replace(own, evidence=None), FIRST.identity), "s3://bucket/run")

    assert "in spite of a change in: command." in describe(make("--drop_path 0.5"))
    assert not describe(make())
