"""A notebook cell that runs twice leaves one session."""

import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import torch

from gradientmail_core import Session
from gradientmail_core.session.runtime.notebook_reruns import replace_earlier_sessions


def run_cell(folder, model, optimizer):
    session = Session(model, mailbox=folder, callbacks=[]).attach(optimizer)
    for _ in range(3):
        model.bias.grad = torch.ones(1)
        optimizer.step()
    return session


def make_training():
    model = torch.nn.Linear(2, 1)
    torch.nn.init.zeros_(model.bias)
    return model, torch.optim.SGD(model.parameters(), 0.5)


def test_second_session_of_a_model_closes_the_first(tmp_path):
    model, optimizer = make_training()
    first, second = (run_cell(tmp_path, model, optimizer) for _ in range(2))
    assert (first.has_ended, second.has_ended) == (True, False)
    second.close()
    assert (second.global_step, model.bias.item()) == (6, -3.0)


def test_session_of_another_model_ends_only_without_its_optimizer(tmp_path):
    kept = make_training()
    first = run_cell(tmp_path / "a", *kept)
    second = run_cell(tmp_path / "b", *make_training())
    third = run_cell(tmp_path / "c", *make_training())
    assert (first.has_ended, second.has_ended) == (False, True)
    first.close()
    third.close()


def test_sessions_may_join_on_two_threads_at_once():
    adapter = SimpleNamespace(root=torch.nn.Linear(1, 1))

    class Unjoined:
        is_joined = False

    def join(session):
        replace_earlier_sessions(session, adapter)
        return session

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(2) as threads:
            sessions = [Unjoined() for _ in range(800)]
            assert list(threads.map(join, sessions)) == sessions
    finally:
        sys.setswitchinterval(interval)
