import os
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Subset, get_worker_info

from gradientmail_core.adapters.data import same_samples
from gradientmail_core.adapters.data.batch_source import Ranks
from gradientmail_core.adapters.data.loader_source import open_loader
from gradientmail_core.adapters.data.same_samples import check_samples
from gradientmail_core.errors import RunMismatch
from gradientmail_core.protocol.job_records import Job
from tests.core.adapters.jobs import Steps

IMAGES = torch.randn(200, 3, 8, 8, generator=torch.Generator().manual_seed(0))
GENERATOR = np.random.default_rng(0)
KINDS = {
    "tokens": lambda n: {"input_ids": [1, n, 2], "mask": [1, 1, 1]},
    "lines": lambda n: f"line {n}" if n % 3 else "",
    "chat": lambda n: {"messages": [{"role": "user", "content": f"a/{n}"}]},
    "object": lambda n: SimpleNamespace(pixels=IMAGES[n].bfloat16()),
    "global noise": lambda n: (IMAGES[n] + torch.randn(8) + random.random(), n % 2),
    "own generator": lambda n: IMAGES[n].numpy() + GENERATOR.random(),
    "unseeded noise": lambda n: (IMAGES[n] + np.random.default_rng().random(), n),
}


class Data(torch.utils.data.Dataset):
    def __init__(self, make, numbers=range(100)):
        self.make, self.numbers = make, numbers

    def __len__(self):
        return len(self.numbers)

    def __getitem__(self, index):
        return self.make(self.numbers[index])


def join(*datasets, job=None):
    job = job or Steps([], {})
    for dataset in datasets:
        check_samples(dataset, job, Ranks())
        GENERATOR.random(), random.random()
    return job


@pytest.fixture(autouse=True)
def _any_load(monkeypatch):
    monkeypatch.setattr(same_samples, "PROBE_SECONDS", 60)


@pytest.mark.parametrize("kind", KINDS)
def test_same_data_passes_and_the_rest_is_refused(kind, caplog):
    make = KINDS[kind]
    job = join(Data(make), Data(make))
    assert not caplog.text

    for numbers in (range(99, -1, -1), random.Random(0).sample(range(125), 100), range(100, 200)):
        with pytest.raises(RunMismatch, match="train_test_split"):
            join(Data(make, numbers), job=job)


def test_one_changed_row_is_refused_unless_the_script_looks_after_the_data():
    job, changed = join(range(100)), [*range(50), 500, *range(51, 100)]
    with pytest.raises(RunMismatch, match="1 of 100 compared samples, such as number 50"):
        join(changed, job=job)
    job.compares_data = False
    join(changed, job=job)


def test_large_dataset_in_another_order_is_refused():
    with pytest.raises(RunMismatch):
        join(np.arange(10**6), np.random.default_rng(0).permutation(10**6))


def test_rounding_and_folders_are_no_difference(tmp_path, caplog):
    join(IMAGES, IMAGES / 3 * 0.3 * 10)
    for folder in "ab":
        (tmp_path / folder / "cat.png").mkdir(parents=True)
    join([str(tmp_path / "a/cat.png")], [tmp_path / "b/cat.png"])
    assert not caplog.text


def test_samples_that_are_wholly_random_get_a_warning(caplog):
    join(*[Data(lambda _: os.urandom(8))] * 2)
    assert "can't be compared" in caplog.text


def test_check_leaves_the_generators_of_a_dataset_alone():
    def make():
        first, second, third = random.Random(1), np.random.default_rng(1), torch.Generator()
        return Subset(Data(lambda _: (first.random(), second.random(), torch.rand((), generator=third))), range(9))

    join(checked := make())
    assert checked[0] == make()[0]


def read_in_worker(number):
    return number + get_worker_info().id


def test_loader_with_workers_is_checked_in_one():
    def check(numbers):
        loader = DataLoader(Subset(Data(read_in_worker), numbers), num_workers=1)
        open_loader(loader, batches=3, accumulate=1, steps=3, ranks=Ranks()).check(Job(3, 3, 3), job)

    job = Steps([], {})
    check([0, 1, 2])
    with pytest.raises(RunMismatch, match="2 of 3"):
        check([2, 1, 0])


@pytest.mark.parametrize("text", ["1", '{"samples": [1], "random": []}', '{"samples": [{"": []}], "random": [[]]}'])
def test_damaged_digests_are_a_clear_error(text):
    with pytest.raises(RunMismatch, match="can't be read"):
        join("ab", job=Steps([], {"samples-2": text}))


def test_other_data_is_the_standard_of_a_new_edition():
    job = join("abc")
    job.edition = "edition-1-"
    join("xyz", "xyz", job=job)
    with pytest.raises(RunMismatch):
        join("abc", job=job)


@pytest.mark.parametrize("every", [1, 3])
@pytest.mark.parametrize(
    "score", [lambda n: -n / 7, lambda n: torch.tensor(-130.0 - n).bfloat16(), lambda n: [[n / 7]]]
)
@pytest.mark.parametrize("content", [lambda n: [1, n, 2], lambda n: torch.arange(n, n + 4), "this is text {}".format])
def test_scores_from_another_gpu_are_accepted_for_the_same_content(content, score, every, caplog):
    def make_other(n):
        return {"input": content(n), "score": score(n + (n % every == 0))}

    job = join(Data(lambda n: {"input": content(n), "score": score(n)}), Data(make_other))
    assert "floating-point values in the fields ['score']" in caplog.text
    with pytest.raises(RunMismatch):
        join(Data(make_other, range(99, -1, -1)), job=job)


@pytest.mark.parametrize("label", [int, "image-{}".format, lambda n: np.arange(100) == n, lambda n: [7, 8, n % 5]])
def test_same_labels_do_not_excuse_other_images(label):
    with pytest.raises(RunMismatch):
        join(Data(lambda n: (IMAGES[n], label(n))), Data(lambda n: (IMAGES[n if n < 50 else 149 - n], label(n))))


def test_dataset_is_read_once_in_a_join_and_anew_in_the_next():
    dataset = [[1], [2]]
    with same_samples.probing_once():
        first = same_samples.take_probes(dataset)
        assert same_samples.take_probes(dataset) is first
        assert same_samples.take_probes([[3], [4]]) != first
    dataset[0] = [5]
    assert same_samples.take_probes(dataset) != first
