import asyncio
import itertools
import json
import multiprocessing
import random
import threading
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader

from gradientmail_core.adapters.data.batch_source import Progress, Ranks
from gradientmail_core.adapters.data.loader_source import open_loader
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.job.shard_division import Readers
from gradientmail_core.job.shard_log import ShardLog
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.utils.clock import SystemClock
from tests.core.adapters.jobs import Steps

datasets = pytest.importorskip("datasets")

UNEVEN = (0, 7, 7, 150, 171, 260, 333, 400)


class Calls:
    rows, maps = [], 0


def read_rows(shards):
    rows = Calls.rows
    for shard in shards:
        for number in range(*shard):
            rows.append(number)
            yield {"n": number}


def count_map(row):
    Calls.maps += 1
    return row


def make_stream(borders=UNEVEN, order=1):
    shards = list(itertools.pairwise(borders))[::order]
    return datasets.IterableDataset.from_generator(read_rows, gen_kwargs={"shards": shards})


def make_tables():
    return datasets.Dataset.from_dict({"n": range(400)}).to_iterable_dataset(3)


def list_numbers(samples):
    return [int(sample["n"]) for sample in samples]


class Run:
    def __init__(self):
        self.mailbox, self.orders, self.nodes, self.done = MemoryMailbox(), {}, {}, NO_STEPS

    def train(self, steps, pick=None):
        """Let the nodes take turns in claims of three steps, and return the samples."""
        samples, steps, turns = [], list(steps), itertools.cycle(self.nodes.values())
        for first in range(0, len(steps), 3):
            node = pick(list(self.nodes.values())) if pick else next(turns)
            samples += node.train(steps[first : first + 3])
            self.done |= StepSet.of(steps[first : first + 3])
        return samples


class Node(Steps):
    def __init__(self, run, name, stream, workers=0, compares_data=True):
        super().__init__([], run.orders)
        self.compares_data = compares_data
        self.run, self.name, self.tasks, run.nodes[name] = run, name, [], self
        self.log = ShardLog(run.mailbox, SystemClock(), self.tasks.append)
        context = multiprocessing.get_context("fork") if workers else None
        loader = DataLoader(stream, 2, num_workers=workers, collate_fn=list_numbers, multiprocessing_context=context)
        self.source = open_loader(loader, batches=None, accumulate=2, steps=10**6, ranks=Ranks())
        self.source.check(Job(10**6), self)

    def find_progress(self):
        return Progress(self.run.done, NO_STEPS, 0, len(self.run.nodes) > 1)

    def look_up(self, name, *, waits=False):
        return json.loads(self.orders.get(name, "null"))

    def deal(self, requests):
        steps, readers = self.steps[self.current :], Readers(self.name, self.run.nodes, len(self.run.nodes))
        divisions = asyncio.run(self.log.deal(requests, readers, steps, self.run.done))
        while self.tasks:
            asyncio.run(self.tasks.pop())
        return [(one.steps[steps[0]], one.find_unmerged()) for one in divisions]

    def train(self, steps):
        self.steps = list(steps)
        return [sample for step in self.read(self.source) for batch in step for sample in batch]


STREAMS = {
    "plain": make_stream,
    "two shards": lambda: make_stream((0, 90, 400)),
    "shuffled": lambda: make_stream().shuffle(seed=1, buffer_size=20),
    "tables": lambda: make_tables().shuffle(seed=1, buffer_size=30).with_format("torch"),
    "filtered": lambda: make_tables().filter(lambda row: row["n"] % 5).shuffle(seed=2, buffer_size=8),
    "expanded": lambda: make_stream((0, 33, 90, 200)).map(
        lambda rows: {"n": [n + extra for n in rows["n"] for extra in (0, 200)]}, batched=True, batch_size=10
    ),
    "held out": lambda: make_stream().skip(20).shuffle(seed=1, buffer_size=8),
    "augmented": lambda: make_stream().map(lambda _: {"a": torch.rand(2), "b": random.SystemRandom().random()}),
}


@pytest.mark.sweep
@pytest.mark.parametrize("alone", [0, 9, *(pytest.param(steps, marks=pytest.mark.soak) for steps in (1, 50, 100, 111))])
@pytest.mark.parametrize("kind", STREAMS)
def test_each_sample_is_trained_once_in_each_pass_with_joins_and_crashes(kind, alone):
    run, make, pick = Run(), STREAMS[kind], random.Random(alone).choice
    stock = list_numbers(make()) * 2
    Node(run, "a", make())
    samples = run.train(range(alone))
    assert samples == stock[: 4 * alone]

    for name in "bcd":
        Node(run, name, make())
    for name, step in (("a", alone), ("b", alone + 20)):
        unmerged = run.nodes[name].train([step, step + 1])
        del run.nodes[name]
        samples += run.train(range(step + 2, step + 20), pick)
        assert run.train([step, step + 1], pick) == unmerged
        samples += unmerged
    samples += run.train(range(alone + 40, len(stock) // 4), pick)
    assert Counter(samples) == Counter(stock)


@pytest.mark.parametrize("crashes", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_nodes_may_have_other_numbers_of_workers(crashes):
    run, make = Run(), STREAMS["tables"]
    Node(run, "a", make(), workers=2)
    samples = run.train(range(9))
    assert samples == [n for batch in DataLoader(make(), 2, num_workers=2, collate_fn=list_numbers) for n in batch][:36]

    Node(run, "b", make())
    samples += run.train(range(9, 15))
    if crashes:
        run.nodes.pop("a").source.close()
    assert sorted(samples + run.train(range(15, 100))) == list(range(400))
    for node in run.nodes.values():
        node.source.close()


def test_rows_are_read_once_and_a_restart_maps_only_a_block_again():
    run, stream = Run(), make_stream(range(0, 8001, 1000)).map(count_map)
    for name in "abcd":
        Node(run, name, stream)
    rows = Calls.rows = []
    samples = run.train(range(360))
    assert len(set(samples)) == 1440
    assert len(set(rows)) == len(rows) <= 1440 + 4 * 32

    run.nodes.clear()
    Node(run, "e", stream)
    Calls.maps = 0
    assert run.train([360]) == [360, 361, 362, 363]
    assert Calls.maps <= 64


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda stream: stream.take(100), "take()"),
        (lambda stream: stream.shuffle(seed=1, buffer_size=9).skip(8), "skip()"),
        (lambda stream: stream.map(lambda _, place: {"n": place}, with_indices=True), "with_indices"),
        (lambda stream: datasets.interleave_datasets([stream, make_tables()]), "several datasets"),
    ],
)
def test_stream_that_shards_would_change_keeps_its_order(change, reason, caplog):
    run = Run()
    for name in "ab":
        node = Node(run, name, change(make_stream()))
        node.source.catch_up(node)

    assert run.train(range(12)) == list_numbers(change(make_stream()))[:48]
    assert reason in caplog.text


def test_files_in_another_order_are_refused_and_own_data_is_read_whole():
    run = Run()
    Node(run, "a", make_stream())

    with pytest.raises(RunMismatch, match="Sort the list of files"):
        Node(run, "b", make_stream(order=-1))
    own, odd = make_stream((500, 600, 700)), make_stream().filter(lambda row: row["n"] % 2)
    with pytest.raises(RunMismatch, match="stream differs"):
        Node(run, "c", own)
    assert Node(run, "c", own, compares_data=False).train([5, 9]) == list(range(500, 508))
    assert Node(run, "d", odd, compares_data=False).train([5]) == [1, 3, 5, 7]


def read_with_global_seed(shards):
    random.seed(shards[0])
    yield from ({"n": threading.current_thread() is threading.main_thread()} for _ in range(9))


def read_in_main_thread(shards):
    assert threading.current_thread() is threading.main_thread()
    yield from [{"n": 1}] * 9


@pytest.mark.parametrize("read", [read_with_global_seed, read_in_main_thread])
def test_rows_that_need_the_training_thread_are_read_there(read):
    run = Run()
    for name in "ab":
        Node(run, name, datasets.IterableDataset.from_generator(read, gen_kwargs={"shards": [0, 1]}))
    assert run.train([0]) == [1] * 4


def test_stream_without_samples_is_an_error():
    run = Run()
    for name in "ab":
        Node(run, name, make_stream((0, 2, 4)).filter(lambda _: False))
    with pytest.raises(ConfigurationError, match="has no samples"):
        run.train([0])


@pytest.mark.parametrize("name", ["stream", "cut"])
@pytest.mark.parametrize("text", ["[]", "7", '{"streams": [1], "cuts": [[0, -1, []]], "step": 0}'])
def test_damaged_agreement_is_a_clear_error(name, text):
    run = Run()
    run.orders[name] = text
    with pytest.raises(RunMismatch, match="can't be read"):
        Node(run, "a", make_stream()).train([0])
