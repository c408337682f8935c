import itertools
import json
from dataclasses import replace

import pytest

from gradientmail_core.events import NodeFaulty, UpdateUnchecked
from gradientmail_core.node.aggregator.suspects import FORGIVING_MERGES, Evidence, Update, list_alarms, update_checks
from gradientmail_core.node.learner.rate_history import RateHistory
from gradientmail_core.protocol.records import parse_round
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.protocol.update_checks import Rate, UpdateChecks, UpdateSize
from tests.core.protocol.records import ROUND
from tests.stored.update_checks import CHECKS

ADAM, SGD = Rate(1.0, True), Rate(1.0, False)


class Rounds:
    """The rounds of one fragment. Each update has one step, and the checks pass through a stored record."""

    def __init__(self, nodes: str, rate: Rate | None = ADAM) -> None:
        self.nodes, self.rate, self.checks, self.alarms = nodes, rate, UpdateChecks(), []
        self._steps = itertools.count(100)

    def refuse(self, step: int = 0, **distances: float) -> str:
        updates = [
            Update(UpdateSize(node, distance, 1, self.rate), StepSet.of([step or next(self._steps)]))
            for node, distance in distances.items()
        ]
        evidence = Evidence(updates, self.checks, frozenset(self.nodes))
        refused = list(filter(None, map(evidence.find_suspect, updates)))
        record = replace(ROUND, checks=update_checks(evidence, refused))
        self.checks = parse_round(record.encode(), record.run, record.round).checks
        self.alarms += list_alarms(self.checks)
        return "".join(one.node for one in refused)


@pytest.mark.parametrize(("rate", "distance"), [(ADAM, 3), (SGD, 10), (None, 100)])
def test_faulty_node_is_refused_alone_too_and_must_leave(rate, distance) -> None:
    rounds = Rounds("ab", rate)
    assert rounds.refuse(a=0.5, b=distance) == rounds.refuse(b=distance) == "b"
    rounds.nodes = "b"
    assert rounds.refuse(b=distance) == "b"
    assert rounds.alarms == [NodeFaulty("b", 2, False), NodeFaulty("b", 3, True)]


def test_two_faulty_nodes_are_outvoted() -> None:
    rounds = Rounds("abcd")
    assert rounds.refuse(a=1, b=1, c=10, d=10) == rounds.refuse(c=10, d=10) == "cd"


def test_hard_batch_is_merged_when_another_node_confirms_it() -> None:
    rounds = Rounds("abcd", SGD)
    rounds.refuse(a=1, b=1, c=1, d=1)
    assert rounds.refuse(step=7, a=50) == "a"
    assert not rounds.refuse(step=7, b=40)
    assert not rounds.alarms and not rounds.checks.suspects


@pytest.mark.parametrize("rate", [SGD, None])
def test_gradients_as_large_as_at_the_start_stay_usual(rate) -> None:
    rounds = Rounds("ab", rate)
    for distance in (0.01, *[1e-6] * 8):
        rounds.refuse(a=distance, b=distance)
    assert not rounds.refuse(a=0.05) and rounds.refuse(a=0.2) == "a"


def test_newcomers_easy_batch_does_not_speak_against_the_first_node() -> None:
    rounds = Rounds("a", SGD)
    rounds.refuse(a=0.01)
    rounds.nodes = "ab"
    assert not rounds.refuse(a=0.01, b=0.0001) and rounds.refuse(a=0.2, b=0.0001) == "a"


def test_newcomer_without_momentum_does_not_speak_against_the_first_node() -> None:
    rounds = Rounds("a", SGD)
    rounds.refuse(a=4.5)
    rounds.nodes = "ab"
    assert not rounds.refuse(a=5, b=0.04) and rounds.refuse(a=20, b=0.04) == "a"


def test_rare_refusals_are_forgotten() -> None:
    rounds = Rounds("ab")
    for _ in range(5):
        assert rounds.refuse(a=1, b=5) == "b"
        assert not any(rounds.refuse(a=1, b=1) for _ in range(FORGIVING_MERGES))
    assert not rounds.alarms


def test_fresh_optimizer_and_a_change_on_all_nodes_are_merged() -> None:
    rounds = Rounds("abc")
    assert not rounds.refuse(a=0.001, b=0.001, c=1)
    assert not rounds.refuse(a=90, b=100, c=110) and not rounds.alarms


def test_restarted_schedule_is_an_excuse_but_an_absurd_rate_is_not() -> None:
    rounds = Rounds("ab")
    for rate in (1, *[1e-6] * 8):
        rounds.rate = Rate(rate, False)
        rounds.refuse(a=rate, b=rate)
    rounds.rate = SGD
    assert not rounds.refuse(a=1)
    rounds.rate = Rate(1e4, False)
    assert rounds.refuse(a=1e4) == "a"


def test_first_node_waits_for_a_witness_without_blame() -> None:
    rounds = Rounds("ab")
    assert [rounds.refuse(a=50) for _ in range(5)] == ["a"] * 5
    assert not rounds.refuse(b=50) and not rounds.refuse(a=50) and not rounds.alarms


def test_only_machine_is_warned_of_and_refused_once_another_one_trains() -> None:
    rounds = Rounds("a")
    assert not any(rounds.refuse(a=10) for _ in range(10))
    assert set(rounds.alarms) == {UpdateUnchecked("a")}
    rounds.nodes = "ab"
    assert rounds.refuse(a=10, b=1) == "a"


def test_last_machine_is_compared_with_the_history() -> None:
    rounds = Rounds("ab")
    rounds.refuse(a=0.5, b=0.5)
    rounds.nodes = "a"
    assert not any(rounds.refuse(a=0.5) for _ in range(20))
    assert rounds.refuse(a=10) == "a"


@pytest.mark.parametrize("value", [[1], "x" * 65, {"node": 1}])
@pytest.mark.parametrize("name", UpdateChecks.__slots__)
def test_malformed_checks_are_rejected(name, value) -> None:
    fields = json.loads(replace(ROUND, checks=CHECKS).encode())
    fields["checks"][name] = value
    assert isinstance(parse_round(json.dumps(fields).encode(), ROUND.run, ROUND.round), Rejected)


def test_rate_covers_what_rounding_has_left_over() -> None:
    rates = RateHistory()
    assert rates.take(0, 1) is None
    for rate in (Rate(3.0, True), None, Rate(float("nan"), True), None):
        rates.add(rate)
    assert rates.take(0, 4) == Rate(3.0, True)
    rates.add(Rate(0.0, True))
    assert [rates.take(fragment, 1).value for fragment in (0, 1)] == [2.0, 0.0]
