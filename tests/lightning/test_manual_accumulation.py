"""Manual optimization in a job is right, or refused."""

import itertools

import pytest
import torch

from gradientmail_core import ConfigurationError
from gradientmail_core.errors import RunMismatch
from gradientmail_core.job.newcomers import Newcomers
from gradientmail_core.session.driver.session_job import SessionJob
from gradientmail_core.session.participant import Participant
from tests.lightning.nodes import namespace

BY_STEPS = {"max_epochs": -1, "max_steps": 20}


def accumulate(module, loss, index):
    module.manual_backward(loss())
    if index % 4 == 3:
        module.optimizers().step()
        module.zero_grad()


def accumulate_without_lightning(module, loss, index):
    loss().backward()


def accumulate_in_second(module, loss, index):
    for every, optimizer in enumerate(module.optimizers(), 1):
        module.toggle_optimizer(optimizer)
        module.manual_backward(loss())
        if (index + 1) % every == 0:
            optimizer.step()
            optimizer.zero_grad()
        module.untoggle_optimizer(optimizer)


def step_second_rarely(module, loss, index):
    for optimizer in module.optimizers()[: 2 if index % 3 == 2 else 1]:
        optimizer.zero_grad(set_to_none=False)
        module.manual_backward(loss())
        module.manual_backward(loss())
        optimizer.step()


def alternate(module, loss, index):
    module.manual_backward(loss())
    module.optimizers()[index % 2].step()
    module.optimizers()[index % 2].zero_grad()


def skip_some(module, loss, index):
    module.zero_grad()
    module.manual_backward(loss())
    if index % 2:
        module.optimizers().step()


def fit(step, mailbox=None, node="a", **options):
    def make_optimizers(parameters):
        has_two = step in (accumulate_in_second, step_second_rarely, alternate)
        groups = [[one] for one in parameters] if has_two else [parameters]
        return [torch.optim.SGD(group, 0.1) for group in groups]

    counter = itertools.count()

    def training_step(self, batch):
        step(self, lambda: self.loss(batch[0]), next(counter))

    ns = namespace("lightning.pytorch")
    torch.manual_seed(0)
    module = ns.Module(make_optimizers, training_step=training_step)
    module.automatic_optimization = False
    ns.fit(module, ns.gm.GradientMailStrategy(mailbox, split_work=True, node=node) if mailbox else "auto", **options)
    return torch.nn.utils.parameters_to_vector(module.parameters()).tolist()


def add_company(monkeypatch):
    monkeypatch.setattr(Newcomers, "has_elder", lambda *_: True)
    monkeypatch.setattr(SessionJob, "wait_for_elders", lambda *_: None)


@pytest.mark.parametrize(
    ("step", "right_steps"), [(accumulate, 0), (accumulate_without_lightning, 0), (accumulate_in_second, 1)]
)
def test_accumulation_with_max_steps_is_refused_before_its_update_counts(step, right_steps, tmp_path, monkeypatch):
    counted = []
    monkeypatch.setattr(Participant, "step", lambda _, samples: counted.append(samples))
    with pytest.raises(ConfigurationError, match="accumulate_grad_batches"):
        fit(step, tmp_path, **BY_STEPS)
    assert len(counted) == right_steps


def test_max_steps_is_refused_if_half_of_the_batches_make_no_update(tmp_path):
    with pytest.raises(ConfigurationError, match="another place"):
        fit(skip_some, tmp_path, **BY_STEPS)


def test_lone_machine_may_accumulate(tmp_path):
    assert fit(accumulate, tmp_path) == pytest.approx(fit(accumulate), abs=1e-6)


def test_machine_that_accumulates_keeps_others_out(tmp_path, monkeypatch):
    def accumulate_and_stop(module, loss, index):
        accumulate(module, loss, index)
        module.trainer.should_stop = index == 3

    fit(accumulate_and_stop, tmp_path)
    add_company(monkeypatch)
    monkeypatch.setenv("GRADIENTMAIL_RESUME", "1")
    with pytest.raises(RunMismatch, match=r"only one can\. training_step accumulates"):
        fit(lambda *_: pytest.fail("it has taken a step"), tmp_path, node="b")


def test_accumulation_is_refused_beside_another_machine(tmp_path, monkeypatch):
    add_company(monkeypatch)
    with pytest.raises(RunMismatch, match=r"only one can\. training_step accumulates"):
        fit(accumulate, tmp_path)


@pytest.mark.parametrize("step", [step_second_rarely, alternate, skip_some])
def test_left_out_steps_are_no_accumulation(step, tmp_path, monkeypatch):
    add_company(monkeypatch)
    assert fit(step, tmp_path) == pytest.approx(fit(step), abs=1e-6)
