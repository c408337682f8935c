from types import SimpleNamespace

import pytest

from gradientmail_core.membership.learner_interface import ABORTED, FINISHED, Leaving
from gradientmail_core.session import leaving


def terminate(monkeypatch, is_requested):
    monkeypatch.setattr(leaving, "TERMINATION", SimpleNamespace(is_requested=is_requested, seconds_left=20.0))


@pytest.mark.parametrize(
    ("has_sigterm", "within", "expected"),
    [
        (False, None, FINISHED),
        (False, 0.0, Leaving("preempted", 100.0)),
        (True, None, Leaving("preempted", 120.0)),
        (True, 3.0, Leaving("preempted", 103.0)),
    ],
)
def test_close_hurries_only_if_the_process_must_end(monkeypatch, has_sigterm, within, expected):
    terminate(monkeypatch, has_sigterm)
    assert leaving.choose_for_close(100.0, within) == expected


@pytest.mark.parametrize(
    ("has_sigterm", "is_interrupted", "expected"),
    [(False, False, ABORTED), (False, True, Leaving("interrupted", 105.0)), (True, True, Leaving("preempted", 120.0))],
)
def test_abort_publishes_only_a_sound_model_after_a_signal(monkeypatch, has_sigterm, is_interrupted, expected):
    terminate(monkeypatch, has_sigterm)
    assert leaving.choose_for_abort(100.0, can_publish=True, is_interrupted=is_interrupted) == expected
    assert leaving.choose_for_abort(100.0, can_publish=False, is_interrupted=is_interrupted) == ABORTED
