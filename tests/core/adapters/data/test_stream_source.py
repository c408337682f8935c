import random
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from gradientmail_core.adapters.data import kept_data, stream_source
from gradientmail_core.adapters.data.batch_source import Ranks
from gradientmail_core.adapters.data.stream_source import (
    SequenceSource,
    StreamSource,
    fingerprint,
)
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.protocol.step_sets import StepSet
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


def test_another_stream_is_refused_or_as_own_data_skips_nothing():
    orders = {}
    Steps([0], orders).read(StreamSource(lambda _: iter("abcdef"), 1, Ranks()))

    with pytest.raises(RunMismatch, match="stream differs"):
        Steps([1, 3, 5], orders).read(StreamSource(lambda _: iter("uvwxyz"), 1, Ranks()))
    job = Steps([1, 3, 5], orders)
    job.compares_data = False
    assert job.read(StreamSource(lambda _: iter("uvwxyz"), 1, Ranks())) == [["u"], ["v"], ["w"]]


def test_generator_that_ends_too_early_is_an_error():
    batches = iter("ab")
    with pytest.raises(ConfigurationError, match="Pass 2 over the data has no batch"):
        Steps(range(3), {}).read(StreamSource(lambda _: batches, 1, Ranks()))


def test_fingerprint_sees_nested_values_but_no_addresses():
    assert fingerprint({"a": [np.ones(2)], "b": object()}) == fingerprint({"b": object(), "a": [np.ones(2)]})
    assert fingerprint({"a": [np.ones(2)]}) != fingerprint({"a": [np.zeros(2)]})


def open_counted(reads):
    def read(_):
        buffer = np.zeros(100, np.uint8)
        for buffer[0] in range(100):
            reads.append(buffer[0])
            yield buffer

    return StreamSource(read, 1, Ranks())


@pytest.mark.parametrize(("room", "expected"), [(2000, 51), (100, 51 + 46)])
def test_unmerged_batches_are_kept_as_far_as_there_is_room(room, expected, monkeypatch):
    monkeypatch.setattr(kept_data, "KEPT_BYTES", room)
    source, job = open_counted(reads := []), Steps([], {})
    source.read(20, job)
    job.progress = replace(job.progress, done=StepSet.between(0, 40))

    assert [next(source.read(step, job).batches)[0] for step in (50, 40, 45)] == [50, 40, 45]
    assert len(reads) == expected


def test_late_node_reads_up_to_the_free_steps_first():
    source, job = open_counted(reads := []), Steps([], {})
    job.progress = replace(job.progress, front=70)
    source.catch_up(job)
    assert len(reads) == 70 and not job.warnings


def test_node_that_reads_no_faster_than_the_others_train_says_so_once(monkeypatch):
    now = SimpleNamespace(seconds=0)
    monkeypatch.setattr(stream_source, "time", SimpleNamespace(monotonic=lambda: now.seconds))
    job = Steps([], {})
    job.progress = replace(job.progress, front=20)

    def read_slowly(_):
        while True:
            now.seconds += 1
            job.progress = replace(job.progress, front=min(20 + now.seconds, 100))
            yield now.seconds

    StreamSource(read_slowly, 1, Ranks()).catch_up(job)

    [warning] = job.warnings
    assert "It has reached step 32, and the others step 52." in warning


def test_what_steps_draw_leaves_the_stream_alone():
    def read(steps):
        source = StreamSource(lambda _: iter(random.random, None), 1, Ranks())
        return [(next(source.read(step, job).batches), random.random())[0] for step in steps]

    job = Steps([], {})
    assert read([0, 1, 2, 3])[-1] == read([3])[-1]
