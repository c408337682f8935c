import pytest
import torch

from gradientmail_core import Session
from gradientmail_core.adapters.data.batch_source import StepBatches
from gradientmail_core.adapters.data.stream_source import SequenceSource
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.session.driver.driver import Driver, End, Follow, JobPlan, Jump, Train
from tests.simulator.node import ToyModel


def open_driver(session, earlier=NO_STEPS, position=0, **options):
    driver = Driver(**options)
    plan = JobPlan(Job(5), SequenceSource("abcde", 1), (), position)
    driver.open(lambda work: work(session.participant.get_job()), plan, earlier)
    return driver


def train(mailbox, *, is_counted=lambda position: True, **options):
    trained = []
    with Session(ToyModel(), mailbox=mailbox, split_work=True) as session:
        driver = open_driver(session, **options)
        assert isinstance(driver.next_turn(), Jump)
        for turn in driver.turns():
            trained.append((*turn.batches, driver.position))
            if is_counted(driver.position):
                session.step()
            driver.finish_step()
        assert driver.find_done_steps() == StepSet.between(0, 5)
    return trained


@pytest.mark.parametrize(("follows", "turn_of_the_gap"), [(True, Follow), (False, Jump)])
def test_step_without_batches_passes_like_one_of_another_node(tmp_path, monkeypatch, follows, turn_of_the_gap):
    monkeypatch.setattr(SequenceSource, "read", lambda _, step, job: StepBatches(int(step != 2), iter("x")))
    seen = []
    with Session(ToyModel(), mailbox=tmp_path, split_work=True) as session:
        driver = open_driver(session)
        if follows:
            driver.follow_all_steps(is_founder=False)
        for turn in driver.turns():
            seen.append((type(turn), driver.position))
            if isinstance(turn, Train):
                session.step()
                driver.finish_step()
    assert seen == [(Jump, 0), (Train, 1), (Train, 2), (turn_of_the_gap, 3), (Train, 4), (Train, 5)]


def test_driver_that_has_left_asks_nobody(tmp_path):
    with Session(ToyModel(), mailbox=tmp_path, split_work=True) as session:
        driver = open_driver(session, between_steps=pytest.fail)
        driver.leave()
        assert isinstance(driver.next_turn(), End)


def test_new_run_continues_after_a_checkpoint(tmp_path):
    assert train(tmp_path, earlier=StepSet.between(0, 3), position=3) == [("d", 4), ("e", 5)]


def test_counter_that_is_ahead_waits_for_the_job(tmp_path):
    assert train(tmp_path, position=3) == list(zip("abcde", [3, 3, 3, 4, 5], strict=True))


def test_steps_that_the_optimizer_skips_are_not_repeated(tmp_path):
    assert train(tmp_path, is_counted=lambda position: position in (2, 3)) == list(
        zip("abcde", range(1, 6), strict=True)
    )


@pytest.mark.parametrize("end", ["break", "abort", "close"])
def test_later_trainings_keep_their_momentum_after_a_step_that_never_ended(end, tmp_path):
    optimizer, seen = torch.optim.Adam([torch.nn.Parameter(torch.zeros(1))]), []
    optimizer.register_step_pre_hook(lambda *_: seen.append(optimizer.param_groups[0]["betas"][0]))
    with Session(ToyModel(), mailbox=tmp_path, split_work=True) as session:
        batches = iter(session.split("abcde", epochs=1))
        session.participant.get_job().share.stride = 2
        next(batches)
        optimizer.step()
        {"break": batches.close, "abort": session.abort, "close": session.close}[end]()
        optimizer.step()
    assert seen == [0.9**2, 0.9]
