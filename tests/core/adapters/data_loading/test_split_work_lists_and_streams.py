import random

import numpy as np
import pytest

from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import (
    Ranks,
    SequenceSource,
    StreamSource,
    fingerprint,
)
from gradientmail_core.errors import ConfigurationError
from tests.core.adapters.jobs import Steps


def test_last_step_of_an_epoch_has_the_rest():
    assert Steps([0, 2, 3], {}).read(SequenceSource("abcde", 2)) == [["a", "b"], ["e"], ["a", "b"]]


def test_nodes_divide_a_stream_that_shuffles_without_a_seed():
    orders = {}
    first, second = (
        Steps(steps, orders).read(StreamSource(lambda _: iter(random.sample(range(6), 6)), 1, Ranks()))
        for steps in ([0, 2, 4, 6], [1, 5, 3])
    )
    assert sorted(batch for [batch] in first[:3] + second) == list(range(6))


@pytest.mark.parametrize(("spans", "expected"), [(False, [[2], [10, 11]]), (True, [[2, 10], [11, 12]])])
def test_steps_end_with_a_pass_or_span_it(spans, expected):
    source = StreamSource(lambda number: iter(range(10 * number, 10 * number + 3)), 2, Ranks(), span_passes=spans)
    assert Steps([1, 2], {}).read(source) == expected


def test_node_with_another_stream_is_warned_and_skips_nothing(caplog):
    orders = {}
    Steps([0], orders).read(StreamSource(lambda _: iter("abcdef"), 1, Ranks()))

    assert Steps([1, 3, 5], orders).read(StreamSource(lambda _: iter("uvwxyz"), 1, Ranks())) == [["u"], ["v"], ["w"]]
    assert "some samples may be trained twice" in caplog.text


def test_generator_that_ends_too_early_is_an_error():
    batches = iter("ab")
    with pytest.raises(ConfigurationError, match="Pass 2 over the data has no batch"):
        Steps(range(3), {}).read(StreamSource(lambda _: batches, 1, Ranks()))


def test_fingerprint_sees_nested_values_but_no_addresses():
    assert fingerprint({"a": [np.ones(2)], "b": object()}) == fingerprint({"b": object(), "a": [np.ones(2)]})
    assert fingerprint({"a": [np.ones(2)]}) != fingerprint({"a": [np.zeros(2)]})
