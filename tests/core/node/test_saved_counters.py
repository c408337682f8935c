"""Saving a node's counters, and continuing from them."""

import json
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.algorithms.alignment import AdaptiveState
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.membership.token_accounting import TokenTotals
from gradientmail_core.node.learner.aligner import AlignmentState
from gradientmail_core.node.learner.counters import (
    FragmentCounters,
    LearnerState,
    OutstandingSnapshot,
    compute_fragment_tokens,
)
from gradientmail_core.node.rounds.snapshots import SavedResidual
from gradientmail_core.node.saved_counters import (
    checkpoint_to_json,
    find_kept_fragments,
    parse_checkpoint,
    parse_residual,
    residual_to_json,
    resume_learner_state,
)
from gradientmail_core.protocol.strict_json import InvalidField
from gradientmail_core.tensors.error_feedback import Residual
from tests.core.membership.parts import make_latest_commit, make_run

RUN = make_run()
COMMITS = [make_latest_commit(RUN, fragment) for fragment in range(RUN.fragment_count)]
STATE = LearnerState(
    counters=tuple(
        FragmentCounters(latest.version, latest.digest, latest.due_step, 3, 24, OutstandingSnapshot(9))
        for latest in COMMITS
    ),
    token_totals=(TokenTotals(24), TokenTotals(8, (("late", 16),))),
    local_step=13,
    tokens=104,
    step_offset=7,
    poisoned_snapshots=1,
)

ALIGNMENTS = (AlignmentState(AdaptiveState(carrying=True, streak=1), 2), AlignmentState())
RESIDUALS = (SavedResidual("e" * 64, "INT4", Residual(np.array([0.5, -1.25], np.float32))), None)


def test_checkpoint_survives_json() -> None:
    saved = parse_checkpoint(json.loads(json.dumps(checkpoint_to_json(RUN.id, STATE, ALIGNMENTS, RESIDUALS))))
    assert saved.run == RUN.id and saved.alignment_states == ALIGNMENTS
    first, second = saved.residuals
    assert second is None and first is not None and (first.record_digest, first.codec) == ("e" * 64, "INT4")
    assert first.residual.values is not None and first.residual.values.tolist() == [0.5, -1.25]
    assert saved.state == replace(
        STATE, counters=tuple(replace(counters, outstanding=None) for counters in STATE.counters)
    )


def test_only_fragments_without_new_commit_keep_counters() -> None:
    newer = replace(COMMITS[1], version=4, digest="f" * 64, due_step=90, newest_step=70)
    state = resume_learner_state(
        parse_checkpoint(checkpoint_to_json(RUN.id, STATE, ALIGNMENTS, RESIDUALS)).state, [COMMITS[0], newer]
    )
    assert state.counters[0] == FragmentCounters(0, COMMITS[0].digest, COMMITS[0].due_step, 3, 24, inherited_tokens=80)
    assert state.counters[1] == FragmentCounters(4, "f" * 64, 90, 13, 104)
    assert find_kept_fragments(STATE, [COMMITS[0], newer]) == {0}
    assert state.global_step == 70, "the clock jumps forward to the newest commit"


def test_token_accounting_continues() -> None:
    newer = replace(COMMITS[1], version=4, digest="f" * 64)
    state = resume_learner_state(
        parse_checkpoint(checkpoint_to_json(RUN.id, STATE, ALIGNMENTS, RESIDUALS)).state, [COMMITS[0], newer], {1: 72}
    )
    assert state.token_totals == (TokenTotals(24), TokenTotals(80, (("late", 16), ("restarted", 8))))
    assert all(tokens.is_balanced for tokens in compute_fragment_tokens(state))
    unknown = resume_learner_state(
        parse_checkpoint(checkpoint_to_json(RUN.id, STATE, ALIGNMENTS, RESIDUALS)).state, [COMMITS[0], newer]
    )
    assert unknown.token_totals[1] == TokenTotals(8, (("late", 16), ("restarted", 80)))


def test_clock_never_goes_back() -> None:
    assert resume_learner_state(STATE, COMMITS).global_step == 20


@pytest.mark.parametrize(
    "change",
    [
        {"run": 5},
        {"local_step": -1},
        {"counters": [{}]},
        {"version": 99},
        {"tokens": "7"},
        {"counters": None},
        {"token_totals": []},
        {"local_step": 2},
        {"tokens": 23},
    ],
)
def test_invalid_checkpoint_is_refused(change: dict[str, object]) -> None:
    with pytest.raises(ConfigurationError, match="not the state of a session"):
        parse_checkpoint(checkpoint_to_json(RUN.id, STATE, ALIGNMENTS, RESIDUALS) | change)


# -- residuals ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("values", [np.array([1.5, -0.0, 3e-30], np.float32), np.array([1, 65407, 7], np.uint16)])
def test_residual_survives_json_exactly(values: Any) -> None:
    parsed = parse_residual(json.loads(json.dumps(residual_to_json(SavedResidual("a" * 64, "INT4", Residual(values))))))
    assert parsed is not None and parsed.residual.values is not None
    assert parsed.residual.values.dtype == values.dtype
    assert parsed.residual.values.tobytes() == values.tobytes()


@pytest.mark.parametrize(
    "change",
    [
        {"dtype": "F64"},
        {"values": "?"},
        {"values": "AAA="},
        {"record": "x"},
        {"codec": 4},
        {"values": "AADAfwAAgL8="},  # NaN, -1
        {"values": "gH+APw==", "dtype": "BF16"},  # infinity, 1
    ],
)
def test_invalid_residual_is_refused(change: dict[str, object]) -> None:
    valid = residual_to_json(RESIDUALS[0])
    assert valid is not None
    with pytest.raises(InvalidField):
        parse_residual(valid | change)
