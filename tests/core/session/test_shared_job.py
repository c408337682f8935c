import pytest
import torch

from gradientmail_core import Session
from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import SequenceSource
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.session.shared_job import SharedJob
from gradientmail_core.sim.node import ToyModel


def train(mailbox, *, is_counted=lambda position: True, **options):
    trained = []
    with Session(ToyModel(), mailbox=mailbox, split_work=True) as session:
        shared = SharedJob(lambda work: work(session._get_job()), Job(5), SequenceSource("abcde", 1), **options)
        while shared.wait_for_step():
            trained.append((*shared.begin_step().batches, shared.position))
            if is_counted(shared.position):
                session.step()
            shared.finish_step()
        assert shared.find_done_steps() == StepSet.between(0, 5)
    return trained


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
        session._get_job().share.stride = 2
        next(batches)
        optimizer.step()
        {"break": batches.close, "abort": session.abort, "close": session.close}[end]()
        optimizer.step()
    assert seen == [0.9**2, 0.9]
