"""A moving average outside of ``state=`` is right only on a machine that trains alone, so nobody joins that one."""

import copy
import weakref
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from gradientmail_core import Session
from gradientmail_core.errors import RunMismatch

STEPS = 70
FOUND = "One machine trains this job. `kept` holds a moving average"
ROWS = torch.randn(STEPS, 8, 8, generator=torch.Generator().manual_seed(0))


class Shadow:
    """It refers to the model, replaces its tensors in each update, and gives copies of them as its state."""

    def __init__(self, model):
        self.model = model
        self.shadow = {name: tensor.clone() for name, tensor in model.state_dict().items()}

    def update(self, model, step):
        self.shadow = {name: 0.9999 * self.shadow[name] + 0.0001 * now for name, now in model.state_dict().items()}

    def state_dict(self):
        return copy.deepcopy(self.shadow)

    def load_state_dict(self, state):
        self.shadow = state


def move(share, when=lambda step: True):
    def update(kept, model, step):
        for average, parameter in zip(kept.parameters(), model.parameters(), strict=False) if when(step) else ():
            average.data.lerp_(parameter.data, share)

    return update


def add_gradients(kept, model, step):
    for total, parameter in zip(kept.parameters(), model.parameters(), strict=True):
        total.data.lerp_(parameter.grad if parameter.grad is not None else total.data, 0.1)


def train(folder, make, update, *, seed=0, is_before=False, hands_over=False, meanwhile=lambda step: None):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
    optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.9)
    kept = make(model)
    with Session(model, mailbox=folder, split_work=True, node=f"node-{seed}", sigterm=False).attach(optimizer) as run:
        loader = run.split(list(ROWS), epochs=1, state=[kept] if hands_over else [])
        for rows in loader:
            if is_before:
                update(kept, model, loader.position)
            if loader.is_mine:
                optimizer.zero_grad()
                (model(rows) - rows).square().mean().backward()
                optimizer.step()
            if not is_before:
                update(kept, model, loader.position)
            meanwhile(loader.position)
    return kept


def fill_in(kept, model, step):
    for name, now in model.state_dict().items():
        kept[name] = 0.99 * kept.get(name, now) + 0.01 * now


AVERAGES = {
    "a module": (copy.deepcopy, move(0.01)),
    "replaced tensors": (Shadow, Shadow.update),
    "of the first layer": (lambda model: copy.deepcopy(model[0]), move(0.01)),
    "in every 32nd step": (copy.deepcopy, move(0.1, lambda step: step % 32 == 0)),
    "from step 50 on": (copy.deepcopy, move(0.1, lambda step: step >= 50)),
    "filled by its first update": (lambda model: {}, fill_in),
    "filled from step 50 on": (lambda model: {}, lambda kept, model, step: step >= 50 and fill_in(kept, model, step)),
    "in a helper": (AveragedModel, lambda kept, model, step: kept.update_parameters(model)),
}
OTHER_COPIES = {
    "a teacher": (copy.deepcopy, lambda *_: None),
    "the latest weights": (copy.deepcopy, move(1.0)),
    "the best weights": (copy.deepcopy, move(1.0, lambda step: step % 3 == 0)),
    "mean gradients": (copy.deepcopy, add_gradients),
    "a dead proxy": (lambda model: SimpleNamespace(proxy=weakref.proxy(nn.Tanh())), lambda *_: None),
}


@pytest.mark.parametrize("is_before", [False, True])
@pytest.mark.parametrize("kind", [*AVERAGES, *OTHER_COPIES])
def test_only_an_average_keeps_the_job_on_one_machine(tmp_path, caplog, kind, is_before):
    train(tmp_path, *(AVERAGES | OTHER_COPIES)[kind], is_before=is_before)
    assert caplog.text.count(FOUND) == (kind in AVERAGES)


@pytest.mark.parametrize("kind", ["a module", "replaced tensors"])
def test_average_that_is_handed_over_is_shared(tmp_path, caplog, kind):
    train(tmp_path, *AVERAGES[kind], hands_over=True)
    assert "One machine" not in caplog.text


def test_late_machine_is_refused_and_the_average_is_that_of_one_machine(tmp_path):
    def come(step):
        if step == 30:
            with pytest.raises(RunMismatch, match=r"only one can. `kept` holds a moving average"):
                train(tmp_path / "shared", *AVERAGES["a module"], seed=1)

    shared = train(tmp_path / "shared", *AVERAGES["a module"], meanwhile=come)
    alone = train(tmp_path / "alone", *AVERAGES["a module"])
    torch.testing.assert_close(shared.state_dict(), alone.state_dict(), atol=1e-3, rtol=0)


def test_start_after_the_end_is_told_that_it_lacks_the_average(tmp_path, caplog, monkeypatch):
    train(tmp_path, *AVERAGES["a module"])
    monkeypatch.setenv("GRADIENTMAIL_RESUME", "1")
    train(tmp_path, *AVERAGES["a module"], seed=1)
    assert "use that machine's other files. `kept` holds a moving average" in caplog.text


def train_one_epoch(loader, model, optimizer):
    for rows in loader:
        if loader.is_mine:
            optimizer.zero_grad()
            (model(rows) - rows).square().mean().backward()
            optimizer.step()


def train_epochs(folder, after_epoch, *, epochs, takes_epochs=True, handed_over=None):
    """The variable belongs to the caller of the function that reads the batches, and gets a new value in each epoch."""
    model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
    optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.9)
    kept = handed_over and handed_over(model)
    with Session(model, mailbox=folder, split_work=True, sigterm=False).attach(optimizer) as run:
        loader = run.split(list(ROWS[:2]), epochs=epochs, state=[kept] if handed_over else [])
        for epoch in loader.epochs() if takes_epochs else range(epochs):
            train_one_epoch(loader, model, optimizer)
            if epoch >= 0.75 * epochs:
                kept = after_epoch(kept, model)


def average_weights(kept, model):
    kept = kept or AveragedModel(model)
    kept.update_parameters(model)
    return kept


@pytest.mark.parametrize("takes_epochs", [False, True])
@pytest.mark.parametrize("epochs", [16, 100])
class TestBetweenEpochs:
    def test_weight_averaging_keeps_the_job_on_one_machine(self, tmp_path, caplog, epochs, takes_epochs):
        train_epochs(tmp_path, average_weights, epochs=epochs, takes_epochs=takes_epochs)
        assert caplog.text.count(FOUND) == 1

    def test_best_weights_are_no_average(self, tmp_path, caplog, epochs, takes_epochs):
        train_epochs(
            tmp_path, lambda _, model: copy.deepcopy(model.state_dict()), epochs=epochs, takes_epochs=takes_epochs
        )
        assert "One machine" not in caplog.text


def test_weight_averaging_that_is_handed_over_is_shared(tmp_path, caplog):
    train_epochs(tmp_path, average_weights, epochs=16, handed_over=AveragedModel)
    assert "One machine" not in caplog.text


def test_watch_keeps_no_value_that_the_loop_has_dropped(tmp_path):
    model = nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    outputs = torch.zeros(())
    with Session(model, mailbox=tmp_path, split_work=True, sigterm=False).attach(optimizer) as run:
        for rows in run.split(list(ROWS[:5]), epochs=1):
            earlier = weakref.ref(outputs)
            outputs = model(rows)
            assert earlier() is None
            outputs.mean().backward()
            optimizer.step()


def test_search_loads_nothing_from_a_lazy_mapping(tmp_path):
    class Lazy(dict):
        def items(self):
            loads.append("items")
            return ()

        values = items

    loads = []
    train(tmp_path, lambda model: Lazy(), lambda *_: None)
    assert not loads
