"""A job touches only the optimizers and schedulers of its model, and lets go of them at its end."""

import gc
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
import torch
from torch.optim import optimizer as torch_optimizer
from torch.utils.data._utils import signal_handling

from gradientmail_core import Session
from gradientmail_core.algorithms.job.rate import Scaling
from gradientmail_core.session.driver.step_rates import StepRates
from tests.toys.node import Node
from tests.toys.plugins import PLUGINS, TORCH, TRAINERS
from tests.toys.table import Table


@pytest.fixture
def as_one_of_four(monkeypatch):
    """Give a lone node the scaling of four, which doubles its learning rate."""
    begin = StepRates.begin_step
    monkeypatch.setattr(StepRates, "begin_step", lambda self, _: begin(self, Scaling(4, 4)))


def run(job, name="a", **options):
    """Train six steps, and return the sum of the weights, which grows with each step's learning rate."""
    return job.run_here(name, samples=24, epochs=1, seed=0, **options).end["sum"]


def in_each_step(monkeypatch, function):
    note = Node.note_batch
    monkeypatch.setattr(Node, "note_batch", lambda self, *args: (note(self, *args), function(self)))


def make_other_optimizer(plugin):
    """Return a function that steps an optimizer outside of the model with a rate of 1, and returns how far."""
    if plugin == "mlx":
        import mlx.core as mx
        from mlx.optimizers import SGD

        other = SGD(1.0)
        return lambda: -other.apply_gradients({"shift": mx.ones(1)}, {"shift": mx.zeros(1)})["shift"].item()
    shift = torch.zeros(())
    other, shift.grad = torch.optim.SGD([shift], 1.0), torch.ones(())
    return lambda: (shift.zero_(), other.step(), -shift.item())[-1]


@pytest.mark.parametrize("plugin", PLUGINS)
def test_only_the_optimizer_of_the_model_is_scaled(job, monkeypatch, as_one_of_four):
    stock, step, moves = run(job, "stock", has_run=False), make_other_optimizer(job.plugin), []
    in_each_step(monkeypatch, lambda _: moves.append(step()))
    assert stock == pytest.approx(1.4)
    assert run(job) == pytest.approx(2 * stock, rel=0.01)
    assert moves == [1.0] * 6


@pytest.mark.parametrize("plugin", TORCH)
def test_subclass_of_adamw_is_scaled_on_another_thread(job, monkeypatch, as_one_of_four):
    class Elsewhere(torch.optim.AdamW):
        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            self.step = self.step_on_thread

        def step_on_thread(self, closure=None):
            with ThreadPoolExecutor(1) as thread:
                return thread.submit(type(self).step, self, closure).result()

    monkeypatch.setattr(torch.optim, "AdamW", Elsewhere)
    for name, beta in [("stock", 0.9), ("a", 0.9**4)]:
        run(job, name, adam=True, has_run=name != "stock")
        assert job.read(name).get("momentum", "beta") == [beta] * 6
        assert job.read(name).end["betas"][0] == 0.9


def list_patches():
    hooks = [*torch_optimizer._global_optimizer_pre_hooks, *torch_optimizer._global_optimizer_post_hooks]
    return hooks, sys.excepthook, signal_handling._error_if_any_worker_fails, signal.getsignal(signal.SIGTERM)


@pytest.mark.parametrize("plugin", TRAINERS)
def test_trainer_needs_no_heap_search_and_no_global_hook(job, monkeypatch, as_one_of_four):
    stock, hooks = list_patches()[0], []
    monkeypatch.setattr(gc, "get_referrers", lambda *_: pytest.fail("the heap was searched"))
    in_each_step(monkeypatch, lambda _: hooks.append(list_patches()[0]))
    run(job)
    assert hooks == [stock] * 6


@pytest.fixture
def sessions(monkeypatch):
    """The sessions that have joined. The plain loop has no ``with`` that would end its own after an exception."""
    joined, join = [], Session.join
    monkeypatch.setattr(Session, "join", lambda self: joined.append(self) or join(self))
    return joined


def fail_in_step_four(node):
    if node.toy.name == "failing" and node.batches == 4:
        raise ZeroDivisionError


@pytest.mark.parametrize("name", ["a", "failing"])
@pytest.mark.parametrize("plugin", PLUGINS)
def test_patches_end_with_the_training(job, name, monkeypatch, as_one_of_four, sessions):
    stock, tables, make = list_patches(), [], Table.make_optimizer
    monkeypatch.setattr(Table, "make_optimizer", lambda self: tables.append(self) or make(self))
    in_each_step(monkeypatch, fail_in_step_four)
    with pytest.raises(ZeroDivisionError) if name == "failing" else nullcontext():
        run(job, name)
    if job.plugin == "plain":
        sessions[0].abort()
    assert list_patches() == stock
    for table in tables:
        hooks = [hook for key, found in vars(table.optimizer).items() if key.endswith("_hooks") for hook in found]
        assert len(hooks) == (job.plugin == "plain"), "only that of attach() stays"


def test_late_loop_moves_only_the_scheduler_of_its_model(tmp_path):
    def train_until(last):
        model = torch.nn.Linear(1, 1)
        optimizers = [torch.optim.SGD(held, 1.0) for held in (model.parameters(), [torch.zeros(1)])]
        schedulers = [torch.optim.lr_scheduler.ExponentialLR(one, 0.5) for one in optimizers]
        with Session(model, mailbox=tmp_path, node=f"until-{last or 6}", split_work=True, callbacks=[]) as session:
            for step in session.split(range(6)):
                for one in [*optimizers, *schedulers, session]:
                    one.step()
                if step == last:
                    break
        return [one.last_epoch for one in schedulers]

    assert train_until(2) == [3, 3]
    assert train_until(None) == [6, 3]


def make_layerwise(table):
    from transformers import get_scheduler
    from transformers.trainer_pt_utils import LayerWiseDummyOptimizer

    table.optimizer = inner = torch.optim.SGD(table.parameters(), 0.1)
    table.weights.register_post_accumulate_grad_hook(lambda _: inner.step() or inner.zero_grad())
    outer = LayerWiseDummyOptimizer({table.weights: inner}, lr=0.1)
    return outer, get_scheduler("linear", outer, 0, table.node.toy.steps)


@pytest.mark.parametrize("plugin", ["hf"])
@pytest.mark.usefixtures("resumes")
def test_layerwise_optimizer_is_scaled_and_follows_the_schedule(job, monkeypatch, as_one_of_four):
    def interrupt(node):
        if node.toy.name == "first" and node.batches == 4:
            raise KeyboardInterrupt

    monkeypatch.setattr(Table, "make_optimizer", make_layerwise)
    in_each_step(monkeypatch, interrupt)
    stock = run(job, "stock", has_run=False)
    with pytest.raises(KeyboardInterrupt):
        run(job, "first")
    assert run(job, "late") == pytest.approx(2 * stock, rel=0.01)
    rates = {name: job.read(name).get("batch", "rate") for name in ("stock", "late")}
    assert rates["late"] == rates["stock"][3:] == pytest.approx([3 / 60, 2 / 60, 1 / 60])


@pytest.mark.parametrize("plugin", ["hf", "lightning"])
def test_optimizer_that_replaces_the_first_one_is_scaled(job, monkeypatch, as_one_of_four):
    import lightning
    import transformers

    def replace_in_lightning(module, *_):
        if module.global_step == 3:
            module.trainer.strategy.setup_optimizers(module.trainer)

    def replace_in_hf(trainer, *_, **__):
        if trainer.state.global_step == 3:
            trainer.optimizer, trainer.lr_scheduler = trainer.model.make_optimizer()

    monkeypatch.setattr(lightning.LightningModule, "on_train_batch_end", replace_in_lightning)
    monkeypatch.setattr(transformers.Trainer, "_maybe_log_save_evaluate", replace_in_hf)
    assert run(job, "stock", has_run=False) == pytest.approx(2.0)  # the schedule begins again
    assert run(job) == pytest.approx(4.0, rel=0.01)
