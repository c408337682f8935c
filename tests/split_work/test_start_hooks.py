"""What the hooks at the start of training see on a machine that joins late."""

import copy

import pytest
import torch

from gradientmail_core.adapters.torch import TorchModel
from gradientmail_core.adapters.torch_start_hooks import StartHooks
from gradientmail_core.session.environment_variables import LAUNCHED
from tests.toys import hf_hooks, lightning_hooks


class Copying:
    """Has the hooks of both trainers."""

    def on_train_start(self, *_, **__):
        self.node.write("start", sum=self.table.weights.sum().item())
        self.table.weights.data += 0.01
        self.copies = {name: [self.table.weights.detach().clone()] for name in ("anchor", "ema", "teacher")}

    def on_step_end(self, *_, **__):
        self.copies["teacher"] = [self.copies["teacher"][0].lerp(self.table.weights.data, 0.001)]

    def on_train_end(self, *_, **__):
        self.node.write("copies", **{name: held[0].sum().item() for name, held in self.copies.items()})

    on_train_begin = on_train_start
    on_train_batch_end = on_step_end


@pytest.mark.parametrize(
    ("plugin", "hooks"), [("hf", hf_hooks), ("lightning", lightning_hooks)], ids=["hf", "lightning"]
)
def test_late_machines_show_the_initial_weights(job, hooks, monkeypatch):
    monkeypatch.setattr(hooks, "Copying", type("Copying", (Copying, hooks.Hook), {}), raising=False)
    job.configure(hooks=["Copying"], every=0, epochs=1, schedule="constant", seed=0)
    first = job.run_here("first", leaves_at=6)
    late = job.run_here("late")
    monkeypatch.setenv(LAUNCHED, str(job.folder / "launched"))
    after = job.run_here("after")

    assert [one.get("start", "sum") for one in (first, late, after)] == [[0.0]] * 3
    assert [late.end["sum"], after.end["sum"]] == pytest.approx([4.4, 4.4], abs=0.05)
    assert late.get("copies", "anchor", "ema", "teacher") == [pytest.approx((0.4, 2.8, 3.2), abs=0.05)]
    assert after.get("copies", "anchor", "ema") == [pytest.approx((0.4, 4.4), abs=0.05)]


def flatten(tensors):
    return torch.cat([one.detach().flatten() for one in tensors])


@pytest.fixture
def model():
    return torch.nn.Sequential(*(one for _ in range(2) for one in (torch.nn.Linear(3, 3), torch.nn.LayerNorm(3))))


def join_late(model, owners):
    adapter = TorchModel(model)
    hooks = StartHooks(owners, "begin")
    hooks.keep_initial(adapter)
    for number, one in enumerate(model.parameters(), 1):
        one.data += number
    with hooks.running(adapter, position=5):
        for owner in owners:
            owner.begin()
    return hooks


def test_named_averages_get_the_jobs_weights_in_any_form(model):
    shadow = {}

    class Keeper:
        def begin(self):
            self.ema_model = copy.deepcopy(model)
            self.averaged = [one.detach().bfloat16() for one in model.parameters()]
            shadow.update(copy.deepcopy(model.state_dict()))

    class EMACallback:
        def begin(self):
            self.flat = flatten(model.parameters())

    keeper = Keeper()
    callback = EMACallback()
    join_late(model, [callback, keeper])
    for kept in map(flatten, (keeper.ema_model.parameters(), keeper.averaged, shadow.values(), [callback.flat])):
        assert torch.equal(kept, flatten(model.parameters()).to(kept.dtype))


def test_other_copies_are_left_alone(model):
    class Keeper:
        def begin(self):
            self.remainder = copy.deepcopy(model)
            self.best = copy.deepcopy(model)
            self.average_gradients = [torch.zeros_like(one) for one in model.parameters()]

    keeper = Keeper()
    initial = flatten(model.parameters())
    hooks = join_late(model, [keeper])
    keeper.best = copy.deepcopy(model)
    best = flatten(model.parameters())
    for one in model.parameters():
        one.data += 0.1
    hooks.renew_averages()

    assert torch.equal(flatten(keeper.remainder.parameters()), initial)
    assert torch.equal(flatten(keeper.best.parameters()), best)
    assert not flatten(keeper.average_gradients).any()
