"""Which models a job keeps."""

import json
from itertools import pairwise

import pytest

from gradientmail_core.job.position import Interval
from gradientmail_core.job.saving import Saving, add_model, release_models
from gradientmail_core.protocol.kept_records import KeptList, KeptModel, parse_kept_list
from gradientmail_core.protocol.strict_json import Rejected

EMPTY = KeptList("ab", "0", (0,))


def add(steps, limit=None, kept=EMPTY, *, is_saved=True):
    for step in steps:
        kept = add_model(kept, KeptModel(step, step, step, (step,), (step - 1,), is_saved), limit)
    return kept


def list_steps(kept):
    return [model.step for model in kept.models]


@pytest.mark.parametrize(("every", "expected"), [(30, 60), (500, 80), (100, 80), (0, 80)])
def test_job_in_which_the_script_never_saves_keeps_its_fifths(every, expected):
    assert Saving((Interval(every),)).find_last_step(85, 100) == expected


def test_limit_keeps_the_newest_and_spares_held_models():
    assert list_steps(add(range(10, 100, 10), 2, add([5], is_saved=False))) == [5, 80, 90]


@pytest.mark.parametrize("last", [50, 170, 1000, 7770])
def test_few_models_are_spread_over_the_job_without_a_limit(last):
    steps = list_steps(add(range(10, last + 1, 10)))
    assert len(steps) == 4 and steps[-1] == last
    assert max(after - before for before, after in pairwise([0, *steps])) <= last / 2


def test_late_release_does_not_free_a_newer_best_model():
    kept = release_models(add([10, 20, 30], is_saved=False), 20, [20])
    assert list_steps(kept) == [20, 30] and release_models(kept, 10, [10]) == kept


@pytest.mark.parametrize(
    "fields",
    [{"floors": []}, {"floors": [10**12]}, {"floors": [True]}, {"best": ["a"]}, {"models": [{}]}, {"run": "c"}],
)
def test_invalid_lists_are_rejected(fields):
    kept = add([10])
    assert parse_kept_list(kept.encode(), "ab", 1) == kept
    assert isinstance(parse_kept_list(json.dumps(json.loads(kept.encode()) | fields).encode(), "ab", 1), Rejected)
