"""What the machines save at the end must be the same, apart from optimizers, random states and times."""

import os
import pickle
import time

import numpy as np
import pytest
import safetensors.torch
import torch

from gradientmail_core.tools.compare.final_files import check_final_files
from gradientmail_core.tools.compare.record import Event, Record, Runs
from gradientmail_core.tools.compare.saved_tensors import read_file
from gradientmail_core.tools.compare.startup.gradientmail_observer.digests import (
    digest_tensors,
    digest_weights,
    list_shapes,
)

LAST_BATCH, END = 10, 20


@pytest.fixture
def judge(tmp_path):
    """Each machine has the same model, and its own random state."""

    def make_record(name, model, save, path, saved_at, kinds):
        (file := tmp_path / name / path.format(len(name))).parent.mkdir()
        torch.manual_seed(len(name))
        optimizer_state = save(model, file)
        os.utime(file, (saved_at, saved_at))
        values = {"rank": 0, "training": 1, "weights": digest_weights(model), "shapes": list_shapes(model)}
        values |= {"parameters": 15, "optimizer_state": digest_tensors(optimizer_state)}
        times = {"begin": 0, "batch": LAST_BATCH, "end": END} | dict.fromkeys(kinds, 1)
        events = [Event(kind=kind, time=at, **values) for kind, at in times.items()]
        return Record(name, events, files={file.name: read_file(file)})

    def check(save, path="final.pt", saved_at=END + 1, kinds=("loop",)):
        model = torch.nn.Linear(4, 3)
        names = ("stock", "partner", "late")
        stock, *shared = (make_record(name, model, save, path, saved_at, kinds) for name in names)
        return check_final_files(Runs(stock, shared))

    return check


def save_with_average(model, path):
    torch.save({"model": model.state_dict(), "average": torch.nn.Linear(4, 3).state_dict()}, path)


@pytest.mark.parametrize(
    ("path", "saved_at"), [("final.pt", END + 1), ("run-{}.pt", END + 1), ("last.pt", END - 1), ("epoch-5.pt", END - 1)]
)
def test_average_beside_the_model_is_compared(judge, path, saved_at):
    row = judge(save_with_average, path, saved_at)
    assert (row.verdict, "such as average.bias" in row.reason, "state=[" in row.remedy) == ("differs", True, True)


def test_trainer_gets_no_advice_for_a_loop(judge):
    row = judge(save_with_average, kinds=())
    assert (row.verdict, "split" in row.remedy) == ("can't judge", False)


def test_earlier_checkpoint_is_not_compared(judge):
    assert judge(save_with_average, saved_at=LAST_BATCH - 1).verdict == "not tried"


@pytest.mark.parametrize("pack", [lambda part: part, lambda part: part.state_dict()], ids=["objects", "states"])
def test_optimizer_and_random_state_and_numbers_may_differ(judge, pack):
    def save(model, path):
        optimizer = torch.optim.AdamW(model.parameters(), 0)
        model(torch.randn(4)).sum().backward()
        optimizer.step()
        own = [pack(optimizer), torch.get_rng_state(), np.random.get_state(), time.time(), torch.rand(())]
        torch.save({"model": pack(model), "own": own}, path)

    assert judge(save).verdict == "agrees"


@pytest.mark.parametrize(("is_state", "verdict"), [(True, "agrees"), (False, "differs")])
def test_optimizer_state_in_safetensors_is_known_by_its_values(judge, is_state, verdict):
    def save(model, path):
        moments = {"m": torch.randn(3, 4)}
        safetensors.torch.save_file(model.state_dict() | moments, path)
        return moments if is_state else None

    assert judge(save, "optimizer.safetensors").verdict == verdict


@pytest.mark.parametrize(
    ("path", "save", "verdict"),
    [
        ("samples.pt", lambda _, path: torch.save(torch.randn(9, 9), path), "can't judge"),
        ("own.npz", lambda _, path: np.savez(path, torch.randn(3, 4).numpy()), "can't judge"),
        ("same.npz", lambda model, path: np.savez(path, model.weight.detach().numpy()), "agrees"),
        ("own.pkl", lambda _, path: path.write_bytes(pickle.dumps(torch.randn(3, 4).numpy())), "can't judge"),
        ("small.pkl", lambda _, path: path.write_bytes(pickle.dumps(time.time())), "not tried"),
        ("log.json", lambda _, path: path.write_text(str(torch.randn(99))), "not tried"),
        ("curve", lambda _, path: path.write_bytes(b"\x89PNG\0" + os.urandom(99)), "not tried"),
    ],
)
def test_other_files_prevent_an_agreement_only_if_they_may_hold_results(judge, path, save, verdict):
    assert judge(save, path).verdict == verdict
