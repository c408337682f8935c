"""The numbers with which the views of a job begin."""

from dataclasses import replace

import pytest

from gradientmail_core.inspect.job_outcome import OutcomeReader, describe_outcome
from gradientmail_core.mailbox import open_mailbox
from gradientmail_core.protocol.decision_log import Claim, Decisions, Monitor, Result
from gradientmail_core.protocol.kept_records import make_empty_list
from gradientmail_core.protocol.logged_numbers import LOGS, LoggedNumbers
from tests.core.protocol.records import MANIFEST


@pytest.mark.parametrize("names", [["loss", "entropy", "grad_norm"], ["reward", "loss", "entropy"]])
async def test_reward_or_loss_comes_first(names):
    mailbox = open_mailbox(f"memory://first-{names[0]}")
    await mailbox.put(f"{LOGS}0a", LoggedNumbers().add(dict.fromkeys(sorted(names), 1.0), 5, 10, 5).encode())
    outcome = await OutcomeReader(mailbox, replace(MANIFEST, splits_work=True)).read()
    assert list(outcome.logged) == names


def test_plain_loop_shows_its_best_score():
    best = Result(20, {"lowest": 0.5, "step of lowest": 20}, (), (Monitor("step of lowest", is_higher_better=True),))
    results = {20: best, 40: Result(40, {"lowest": 0.5})}
    claims = {step: Claim(step, "a", "0", step, 0) for step in results}
    outcome = describe_outcome(Decisions(4, claims, results), make_empty_list(MANIFEST))
    assert [one.value for one in outcome.evaluations] == [0.5, 0.5]
    assert "Best model: lowest 0.5 at step 20." in outcome.describe()
