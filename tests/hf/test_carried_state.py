"""A loss that reads an earlier batch's results is named. Caches and logs aren't, and watching changes no result."""

import copy
import weakref
from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch._dynamo.utils import counters
from torch.utils.checkpoint import checkpoint

from gradientmail_hf.accelerate.carried_state import CarriedState

CARRYING = {
    "queue": "kept += list(y.detach()); y = y @ torch.stack(kept).T",
    "ring": "y = y + ring.sum(0); ring[step] = y.detach()[0]",
    "ring that is filled first": "ring[step].copy_(y.detach()[0]); y = y + ring.sum(0)",
    "running center": "ring = 0.9 * ring + y.detach(); y = y - ring",
    "center in place": "ring += y.detach(); y = y - ring",
    "hidden state": "y = model(x + ring); ring = y.detach()",
    "teacher": "y = y - teacher(x); teacher[0].weight.lerp_(model[0].weight.detach(), 0.1)",
}
HARMLESS = {
    "plain": "pass",
    "sum for the log": "ring += y.detach()",
    "outputs for a metric": "kept.append(y.detach()); torch.cat(kept).mean().item()",
    "frozen teacher": "y = y - teacher(x)",
    "constant of the same type": "ring = ring.double().type_as(y).to(y); y = y + ring",
    "cached mask": "kept.append(torch.ones_like(y) + y.new_zeros(4)); y = y * sum(kept)",
    "scratch space": "ring.copy_(y.detach()); y = y + ring",
    "scratch space as out": "torch.neg(y.detach(), out=ring); y = y + ring",
    "weights that are set": "model[0].bias.data[0] = y.detach().mean(); y = model(x)",
    "checkpointing": "y = checkpoint(model, y, use_reentrant=False) + checkpoint(model, y, use_reentrant=True)",
    "sparse": "y = torch.eye(4).to_sparse() @ y",
    "vmap": "y = torch.vmap(lambda row: row.clone().zero_() + row.sin())(y)",
}


@pytest.fixture(autouse=True)
def _forget_compiling(monkeypatch):
    monkeypatch.setitem(counters["stats"], "unique_graphs", 0)


def train(line, is_watched=True, **values):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.1))
    optimizer = torch.optim.AdamW(model.parameters(), foreach=True)
    values |= {"model": model, "teacher": copy.deepcopy(model).requires_grad_(False), "ring": torch.zeros(4, 4)}
    values |= {"torch": torch, "checkpoint": checkpoint, "kept": []}
    state = CarriedState(model)
    told = []
    for step, x in enumerate(torch.randn(4, 4, 4)):
        with state.watch_batch() if step and is_watched else nullcontext():
            values |= {"step": step, "x": x, "y": model(x)}
            exec(compile(line, "train.py", "exec"), values)
            told += filter(None, [state.check_loss(loss := values["y"].sin().mean())])
            loss.backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
    return told, model[0].weight.tolist()


@pytest.mark.parametrize("name", CARRYING)
def test_state_that_reaches_the_loss_is_named_once(name):
    (message,), weights = train(CARRYING[name])
    assert "(train.py, line 1)" in message
    assert weights == train(CARRYING[name], is_watched=False)[1]


@pytest.mark.parametrize("name", HARMLESS)
def test_other_loop_gets_no_warning(name):
    assert train(HARMLESS[name]) == ([], train(HARMLESS[name], is_watched=False)[1])


def test_nothing_is_compiled_again():
    graphs = []
    compiled = torch.compile(lambda y: y.cos(), backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)
    train("y = compiled(y)", compiled=compiled)
    assert len(graphs) == 1


def test_compiling_may_begin_in_a_watched_batch():
    compiled = torch.compile(lambda y: y.tanh(), backend="eager", fullgraph=True)
    assert train("y = compiled(y) if step else y", compiled=compiled) == train("y = y.tanh() if step else y")


def test_watching_keeps_no_memory_and_ends():
    state = CarriedState(model := nn.Linear(1, 1))
    is_watched = []
    for _ in range(3):
        with state.watch_batch():
            output = weakref.ref(model(torch.ones(1)).untyped_storage())
            assert output() is None
            is_watched.append(torch.overrides.has_torch_function([model.bias]))
    assert is_watched == [True, True, False]
