"""Streams and held-out data may have other scores on another kind of GPU, if their tokens identify the samples."""

import pytest
from datasets import IterableDataset
from torch import tensor

from gradientmail_core.adapters.data.batch_source import Ranks
from gradientmail_core.adapters.data.sharded_source import describe_stream, is_same_stream
from gradientmail_core.adapters.data.stream_source import StreamSource, fingerprint
from gradientmail_core.adapters.description.torch_description import describe_held_out
from gradientmail_core.errors import RunMismatch
from tests.core.adapters.jobs import Steps

TOKENS = [[row, 10, 11] for row in range(4)]


def make_rows(inputs, score):
    """The scores are whole, as all above 128 are in bf16."""
    return [{"inputs": one, "score": score + row} for row, one in enumerate(inputs)]


def collate(rows):
    return {name: tensor([row[name] for row in rows]) for name in rows[0]}


def read(rows, step, agreed):
    return Steps([step], agreed).read(StreamSource(lambda _: iter([collate(rows), "second"]), 1, Ranks()))


def compare_batches(first, second):
    agreed = {}
    read(first, 0, agreed)
    try:
        return read(second, 1, agreed) == [["second"]]
    except RunMismatch:
        return False


def describe_shards(rows):
    def generate(shards):
        yield from rows * len(shards)

    return describe_stream(IterableDataset.from_generator(generate, gen_kwargs={"shards": [0, 1]}))[1]


def compare_shards(first, second):
    return is_same_stream(describe_shards(second), describe_shards(first), may_refuse=True)


def compare_held_out(first, second):
    assert describe_held_out(first) != describe_held_out(second)
    return describe_held_out(first, is_exact=False) == describe_held_out(second, is_exact=False)


@pytest.mark.parametrize("compare", [compare_batches, compare_shards, compare_held_out])
def test_other_scores_pass_only_beside_the_same_tokens(compare):
    assert compare(make_rows(TOKENS, -200.0), make_rows(TOKENS, -201.0))
    assert not compare(make_rows(TOKENS, -200.0), make_rows(TOKENS[::-1], -200.0))
    for vague in (range(4), TOKENS[:1] * 4):
        assert not compare(make_rows(vague, -200.0), make_rows(vague, -201.0))


def test_job_with_only_exact_digests_continues():
    rows = make_rows(TOKENS, -200.0)
    agreed = {}
    Steps([], agreed).agree("first-batch-0", [fingerprint(collate(rows))])
    assert read(rows, 1, agreed) == [["second"]]
    stored = describe_shards(rows) | {"random": []}
    del stored["content"]
    assert is_same_stream(describe_shards(rows), stored, may_refuse=True)
