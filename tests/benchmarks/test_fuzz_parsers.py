"""A short search for inputs that a parser mishandles, and the inputs that earlier searches found."""

import random
import time

import pytest

from benchmarks.fuzz_parsers import MAX_SECONDS, Target, find_problem, fuzz, make_targets, mutate
from gradientmail_core.protocol.records import Refusal
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.payload import Malformed

INPUTS = 8000


@pytest.fixture(scope="module")
def targets() -> list[Target]:
    return make_targets()


def test_samples_are_valid(targets: list[Target]) -> None:
    assert len(targets) >= 16
    for target in targets:
        assert target.samples and all(find_problem(target, sample) is None for sample in target.samples), target.name
        results = [target.parse(sample) for sample in target.samples]
        assert not any(isinstance(result, Rejected | Malformed | Refusal) for result in results), target.name


def test_parsers_reject_forged_objects(targets: list[Target]) -> None:
    assert list(fuzz(targets, INPUTS, seed=3)) == []


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("gossip manifest", b'"delta_codec":"BF16"', b'"delta_codec":1.5'),
        ("gossip manifest", b'"mean_codec":"BF16"', b'"mean_codec":null'),
    ],
)
def test_earlier_findings(targets: list[Target], name: str, old: bytes, new: bytes) -> None:
    (target,) = (target for target in targets if target.name == name)
    assert old in target.samples[0]
    assert find_problem(target, target.samples[0].replace(old, new)) is None


def test_search_finds_errors_and_slow_inputs() -> None:
    def parse(body: bytes) -> None:
        if b"x" in body:
            raise KeyError("x")
        started = time.thread_time()
        while not body and time.thread_time() - started < 1.5 * MAX_SECONDS:
            pass

    target = Target("careless", parse, (b"a sentence",))
    problems = {finding.problem.split()[0] for finding in fuzz([target], 300)}
    assert problems >= {"KeyError:"}
    assert "it took" in str(find_problem(target, b"")) and find_problem(target, b"a") is None


def test_mutations_are_repeatable() -> None:
    assert mutate(b'{"a":1}', random.Random(5)) == mutate(b'{"a":1}', random.Random(5))
