"""A node with another model is refused, and one with the same model isn't."""

import shutil

import pytest
import torch
from torch import nn

from gradientmail_core import DiLoCo, FactoredGossip, RunMismatch, Session

DTYPES = (torch.float32, torch.bfloat16, torch.float16)


def network(dtype=torch.float32, stored=torch.float32, change=0.0):
    values = torch.randn(64, 8, generator=torch.Generator().manual_seed(0)) * torch.logspace(-8, 0, 8)
    module = nn.Linear(2, 1)
    module.base = nn.Parameter((values * (1 + change)).to(stored).to(dtype), requires_grad=False)
    return module


def join(mailbox, module, state=None, **options):
    session = Session(module, mailbox=mailbox, callbacks=(), **options)
    if state is not None:
        session.load_state_dict(state)
    state = session.join().state_dict()
    session.abort()
    return state


@pytest.mark.parametrize(("stored", "first"), [DTYPES[:2], DTYPES[1:], DTYPES[:0:-1]])
def test_base_may_be_loaded_in_any_dtype(tmp_path, caplog, stored, first):
    join(tmp_path, network(first, stored))
    for dtype in DTYPES:
        join(tmp_path, network(dtype, stored))
    assert "differs" not in caplog.text


@pytest.mark.parametrize("algorithm", [DiLoCo(), FactoredGossip(fragments=1)])
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_other_base_is_refused_with_both_values(tmp_path, algorithm, dtype):
    join(tmp_path, network(torch.bfloat16), algorithm=algorithm)
    with pytest.raises(RunMismatch, match=r"frozen base: a value is \S+ here .* in the run \(bfloat16\)\n.*base model"):
        join(tmp_path, network(dtype, change=0.02), algorithm=algorithm)


def test_computed_base_may_differ_by_rounding_but_not_by_one_row(tmp_path):
    join(tmp_path, network())
    join(tmp_path, network(change=1e-6))
    resized = network()
    resized.base[-1] = 0
    for other in (resized, network(change=1e-3)):
        with pytest.raises(RunMismatch, match="frozen base"):
            join(tmp_path, other)


def test_missing_tensor_is_named(tmp_path):
    join(tmp_path, network())
    with pytest.raises(RunMismatch, match="frozen base: only in the run"):
        join(tmp_path, nn.Linear(2, 1))


def test_checkpoint_may_have_changed_frozen_parameters(tmp_path, caplog):
    state = join(tmp_path, network(), node="a")
    join(tmp_path, network(change=1.0), state, node="a")
    assert "frozen base: a value is" in caplog.text


def test_run_without_description_compares_the_fingerprint(tmp_path):
    join(tmp_path, network())
    shutil.rmtree(tmp_path / "descriptions")
    join(tmp_path, network())
    with pytest.raises(RunMismatch, match="frozen parameters"):
        join(tmp_path, network(change=1.0))
    assert not (tmp_path / "descriptions").exists()


def test_protected_run_has_a_description(tmp_path):
    options = {"secret": "a secret of a run", "encrypt": True}
    join(tmp_path, network(), **options)
    with pytest.raises(RunMismatch, match="frozen base"):
        join(tmp_path, network(change=1.0), **options)
