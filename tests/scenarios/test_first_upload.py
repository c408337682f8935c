"""Real nodes that are killed at random moments, also while the initial model is uploaded, end on equal bytes."""

import multiprocessing
import random
import time

import pytest
import torch

import gradientmail_core as gm
from gradientmail_core.events import CommitSkipped
from gradientmail_core.mailbox import open_mailbox
from gradientmail_core.utils.clock import SystemClock
from tests.core.mailbox.simulated_bandwidth import ThrottledMailbox

STEPS = 120


def make_model():
    """A "pretrained" body of 2M parameters, and a head that is new in each process."""
    torch.manual_seed(0)
    body = [torch.nn.Linear(256, 256) for _ in range(33)]
    torch.manual_seed(time.time_ns())
    return torch.nn.Sequential(*body, torch.nn.Linear(256, 4))


def train(folder, name):
    torch.set_num_threads(1)
    model, events = make_model(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    mailbox = ThrottledMailbox(open_mailbox(folder / "run"), SystemClock(), up=1.5e6, down=1.5e6)
    options = {"node": name, "split_work": True, "lease_timeout": 6, "callbacks": [events.append]}
    (folder / f"{name}.started").touch()
    with gm.Session(model, mailbox=mailbox, **options) as session:
        for batch in session.split(torch.utils.data.DataLoader(torch.ones(STEPS, 256)), epochs=1):
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.1)
            session.step()
    assert not [event for event in events if isinstance(event, CommitSkipped)]
    torch.save(model.state_dict(), folder / f"{name}.pt")


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(6))
def test_killed_nodes_end_on_equal_bytes(tmp_path, seed):
    rng, context = random.Random(seed), multiprocessing.get_context("spawn")

    def start(name):
        process = context.Process(target=train, args=(tmp_path, name))
        process.start()
        return process

    nodes = {name: start(name) for name in "ab"}
    try:
        while len(list(tmp_path.glob("*.started"))) < 2:
            time.sleep(0.01)
        for victims in ("ab" if seed % 2 else rng.choice("ab"), rng.choice("ab")):
            time.sleep(rng.uniform(0.2, 4.0))  # the first upload takes about three seconds
            for name in victims:
                nodes[name].kill()
                nodes[name].join()
                nodes[name] = start(name)
        for process in nodes.values():
            process.join(120)
        assert [process.exitcode for process in nodes.values()] == [0, 0]
    finally:
        for process in nodes.values():
            process.kill()
    exported = make_model()
    gm.load_latest(exported, mailbox=tmp_path / "run")
    for name in "ab":
        state = torch.load(tmp_path / f"{name}.pt")
        assert all(torch.equal(state[key], value) for key, value in exported.state_dict().items())
