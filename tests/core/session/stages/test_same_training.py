"""Which stored training a machine means."""

from dataclasses import replace

import pytest

from gradientmail_core.protocol.strict_json import Rejected, canonical_json
from gradientmail_core.protocol.training_records import Beginning, Identity, TrainingRecord, parse_training
from gradientmail_core.session.stages.command_history import Visit, rewind
from gradientmail_core.session.stages.same_training import KnownTrainings, Progress, select_values

OVER, ACTIVE, LEFT = Progress(is_over=True), Progress(is_active=True), Progress()


def make(rate="0.1", length="2 epochs", rows="100", seed="0", data="a", batch="8", **rest):
    settings = {"learning_rate": rate, "length": length, "data's samples": rows}
    return Identity(settings, {"seed": seed}, {"data": data, "batch size": batch}, **{"weights": (1.0, 2.0), **rest})


FIRST = TrainingRecord("a", None, make(), Beginning())


def find(own, progress, records=(FIRST,), after=None, is_launched=True):
    found = KnownTrainings(records, progress.get, is_launched).find_same(own, after, {after})
    return found and found.training


@pytest.mark.parametrize("progress", [OVER, ACTIVE, LEFT])
@pytest.mark.parametrize(
    "own",
    [
        make(data="tomorrow", rows="103"),
        make(processes=2, batch="16", rate="0.2"),
        make(weights=(-2.0, 1.0)),
        make(weights=(1.001, 2.0)),
        make(command="other output_dir"),
        make(step=7, is_resumed=True, weights=(1.1, 2.0)),
    ],
)
def test_machine_and_day_make_no_other_training(own, progress):
    assert find(own, {"a": progress}) == "a"


@pytest.mark.parametrize(
    "own",
    [
        *(make(rate="0.2"), make(length="3 epochs"), make(rows="1000"), make(seed="1"), make(weights=(1.1, 2.0))),
        *(make(data="b", command="fold 1"), make(batch="16", command="16")),
    ],
)
def test_difference_gets_its_own_run_unless_machines_are_training(own):
    assert (find(own, {"a": OVER}), find(own, {"a": ACTIVE})) == (None, "a")


def test_only_own_line_continues_with_another_length_and_never_after_an_early_stop():
    states = [{"a": one} for one in (LEFT, OVER, replace(OVER, is_stopped=True))]
    assert [find(make(length="3 epochs"), one, is_launched=False) for one in states] == ["a", "a", None]
    assert [find(make(length="3 epochs"), one) for one in states] == [None] * 3


def test_place_tells_equal_trainings_apart_whoever_has_recorded_them():
    own = make(command="other machine", batch="16")
    known = {"a": OVER, "b": ACTIVE}, [FIRST, TrainingRecord("b", "a", own, Beginning(1))]
    assert (find(own, *known), find(own, *known, after="a")) == ("a", "b")
    assert find(make(), {"a": OVER}, after="a") is None


def test_script_may_leave_out_a_finished_training():
    records = [FIRST, TrainingRecord("b", "a", make(data="b"), Beginning(1))]
    assert [find(make(data=data), {"a": OVER, "b": LEFT}, records) for data in ("b", "tomorrow")] == ["b", "a"]


def test_command_goes_back_only_to_retry():
    visits = [Visit(FIRST, 1, has_ended=True), Visit(replace(FIRST, identity=make(data="b")), 1)]
    assert [len(rewind(visits, own, 2)) for own in (make(), make(data="b"), make(rate="0.2"))] == [0, 1, 2]
    assert rewind(visits, make(data="c"), 1) == visits and rewind(visits[:1], make(), 2) == visits[:1]


def test_paths_keys_and_settings_of_the_machine_are_not_stored():
    values = {"hub_token": "x", "output_dir": "x", "gradient_accumulation_steps": 2, "bf16": True, "beta": 0.1}
    assert select_values(values | {"loss_type": "ipo"}) == {"beta": "0.1", "loss_type": "ipo"}


def test_record_is_read_back_or_rejected():
    assert parse_training(canonical_json(FIRST)) == FIRST
    for bad in (replace(FIRST, beginning=Beginning(1, "../x")), replace(FIRST, identity=make(rate=1)), []):
        assert isinstance(parse_training(canonical_json(bad)), Rejected)
