import json
import math
from functools import reduce

import pytest

from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.protocol import decision_log
from gradientmail_core.protocol.decision_log import (
    Call,
    Claim,
    Decisions,
    Monitor,
    Result,
    Stop,
    decision_key,
    encode_entry,
    parse_entry,
)
from gradientmail_core.protocol.strict_json import Rejected
from tests.core.protocol.records import RUN

RESULT = Result(
    5, {"z": math.inf, "a": [1, "b"], "loss": 0.1}, (Call("log", {"x": 1}),), (Monitor("loss"),), "a", 2.0, 3
)


def claim(step):
    return Claim(step, "a", "0f", step)


@pytest.mark.parametrize("entry", [claim(5), RESULT, Stop(5, "a")])
def test_entries_are_read_as_written_and_only_in_their_run(entry):
    assert parse_entry(encode_entry(entry, RUN), RUN) == entry
    assert isinstance(parse_entry(encode_entry(entry, "0"), RUN), Rejected)


@pytest.mark.parametrize("value", [True, "[" * 10_000, [1], {"a": 1}], ids=type)
def test_wrong_fields_are_rejected(value):
    fields = json.loads(encode_entry(RESULT, RUN))
    for name in fields:
        assert isinstance(parse_entry(json.dumps(fields | {name: value}), RUN), Rejected), name


def test_first_result_and_first_stop_count():
    first, later = Result(2, {"loss": 1}, model=7), Result(4, {"loss": 2})
    entries = [claim(2), claim(4), claim(3), Result(3, {"loss": 3}), later, first, Result(2, {"loss": 0})]
    entries += [claim(5), Result(5, {})]  # called off
    decisions = reduce(Decisions.add, entries, Decisions())
    stopped = reduce(Decisions.add, [Stop(2, "a"), Stop(1, "b"), claim(6)], decisions)

    assert decisions.curve == [first, later]
    assert (stopped.curve, stopped.open_claims, stopped.final_model) == ([first], [], 7)


def test_best_results_prefer_the_earlier_one_and_put_nan_last():
    monitors = (Monitor("score", is_higher_better=True, count=2), Monitor("score"))
    scores = [math.nan, 2, 3, 1, 3, 3, 1]
    results = [Result(step, {"score": score}, monitors=monitors) for step, score in enumerate(scores)]

    assert [one.step for one in decision_log.find_best(results)] == [2, 4, 3]


async def test_reader_skips_garbage_and_steps_beyond_the_job():
    mailbox, ignored = MemoryMailbox(), []
    for number, body in enumerate([b"?", *(encode_entry(claim(step), RUN) for step in (500, *range(100)))]):
        await mailbox.put(decision_key(number), body)

    decisions = await decision_log.read_decisions(mailbox, RUN, steps=100, report=lambda key, _: ignored.append(key))

    assert (list(decisions.claims), ignored) == (list(range(100)), [decision_key(0), decision_key(1)])
