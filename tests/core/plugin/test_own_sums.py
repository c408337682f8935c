import copy
import itertools
from types import SimpleNamespace

import numpy as np
import pytest

from gradientmail_core.plugin.own_sums import OwnSums


def watch(start, train, follow=None, *, has_company=True):
    """Return the messages about a script whose attribute begins as ``start``, and becomes ``train(value, step)``."""
    script = SimpleNamespace(value=copy.deepcopy(start))
    expected = copy.deepcopy(start)
    messages = []
    sums = OwnSums([script], messages.append, "Do this.")
    for step, is_followed in zip(range(1, 60), itertools.cycle([False, has_company])):
        sums.begin(is_followed=is_followed)
        if (change := follow if is_followed else train) is not None:
            script.value = change(script.value, step)
            expected = change(expected, step)
        sums.end()
        assert type(script.value) is type(expected) and np.all(script.value == expected)
    return messages


def add_in_place(value, step):
    value += 1
    return value


@pytest.mark.parametrize(
    ("start", "train"),
    [
        (0, lambda value, step: value + 4),
        (0.0, lambda value, step: -0.5 + value),
        (0, lambda value, step: value + (step % 3 == 0)),
        (0, lambda value, step: (value + 1) if step % 9 else 0),
        (np.zeros(3), add_in_place),
        (0, lambda value, step: value + np.ones(())),
    ],
)
def test_sum_is_named_once(start, train):
    [message] = watch(start, train)
    assert "SimpleNamespace adds up self.value only" in message and message.endswith("Do this.")


def test_sum_in_a_dictionary_is_named():
    def train(counts, step):
        counts["right"] += 1
        return counts

    assert "self.value['right']" in watch({"right": 0}, train)[0]


@pytest.mark.parametrize(
    ("start", "train"),
    [
        (0, lambda value, step: step),
        (0.0, lambda value, step: min(step / 1000, 1.0)),
        (0.0, lambda value, step: 0.99 * value + 0.01),
        (0.0, lambda value, step: (value + step) / 2),
        (0.0, lambda value, step: max(value, float(step))),
        (np.zeros(()), lambda value, step: np.array(step % 7)),
        ([], lambda value, step: [*value, step]),
        (np.array(["text"]), lambda value, step: value),
    ],
)
def test_other_attributes_get_no_message(start, train):
    assert not watch(start, train)


def test_counter_that_sees_every_step_gets_no_message():
    assert not watch(0, add_in_place, add_in_place)


def test_lone_machine_gets_no_message():
    assert not watch(0, add_in_place, has_company=False)
