"""A plain PyTorch loop takes part with one line before it."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch

from gradientmail_core import DiLoCo, Session
from gradientmail_core.events import IdenticalData, SessionSummary
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.session.admin.download import download_model
from tests.forked_python import ForkedPython

ALGORITHM = DiLoCo(sync_every=4, fragments=1, overlap_steps=0, follow=False)

# The loop of a program that knows nothing of other machines.
PROGRAM = """
import sys
import time
import torch

torch.manual_seed(1337)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)

batches = []
for step in range(12):
    batch = torch.randn(8, 4)
    batches.append(round(batch.sum().item(), 4))
    loss = (model(batch) - batch.sum(1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.05)
print("batches", batches)
"""
JOIN = """
from gradientmail_core import DiLoCo, Session
algorithm = DiLoCo(sync_every=4, fragments=1, overlap_steps=0, follow=False)
session = Session(model, mailbox=sys.argv[1], algorithm=algorithm, min_nodes=int(sys.argv[2])).join()
"""
ATTACHED = PROGRAM.replace("\nbatches = []", JOIN.replace(".join()", ".attach(optimizer, 8)") + "batches = []")
WITH_SESSION = PROGRAM.replace("\nbatches = []", JOIN + "batches = []").replace(
    "    optimizer.zero_grad()", "    session.step(8)\n    optimizer.zero_grad()"
)


def start(program, folder, nodes):
    command = ["-c", program, str(folder / "run"), str(nodes)]
    return ForkedPython(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def finish(process):
    out, err = process.communicate(timeout=100)
    assert process.returncode == 0, err
    return out, err


@pytest.mark.parametrize("program", [ATTACHED, WITH_SESSION], ids=["one-line", "with-step"])
@pytest.mark.soak
def test_loop_needs_one_or_two_lines(tmp_path, program):
    alone, _ = finish(start(PROGRAM, tmp_path, 1))
    out, err = finish(start(program, tmp_path, 1))
    assert out == alone, "a node alone sees the same batches as without a run"
    assert "Trained 12 steps" in err
    assert download_model(tmp_path / "run").step == 12


def test_fixed_seed_gives_nodes_different_batches(tmp_path):
    nodes = [start(WITH_SESSION, tmp_path, 2) for _ in range(2)]
    first, second = [finish(node) for node in nodes]
    assert first[0] != second[0]
    assert "same data" not in first[1] + second[1]


def test_identical_data_is_noticed():
    """Two nodes that step at the same time, with a generator that has a seed of its own."""
    mailbox, together = MemoryMailbox(), threading.Barrier(2, timeout=60)
    noticed = dict.fromkeys("ab", 0)

    def train(node):
        def count(event):
            noticed[node] += isinstance(event, IdenticalData)

        generator = torch.Generator().manual_seed(42)
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        both = replace(ALGORITHM, quorum_size=2)
        session = Session(model, mailbox=mailbox, algorithm=both, node=node, min_nodes=2, callbacks=[count]).join()
        for _ in range(8):
            together.wait()
            batch = torch.randn(8, 4, generator=generator)
            (model(batch) - batch.sum(1, keepdim=True)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(8)
        session.close()

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(train, "ab"))
    assert noticed == {"a": 1, "b": 1}


FAILURES = {
    "exception": ("raise ZeroDivisionError", 1, 7, 4),
    "Ctrl-C": ("import signal; signal.raise_signal(signal.SIGINT)", -2, 7, 7),
    "SIGTERM": ("import signal; signal.raise_signal(signal.SIGTERM)", 143, 8, 8),  # finishes a step and publishes it
}


@pytest.mark.parametrize(("error", "code", "trained", "merged"), FAILURES.values(), ids=FAILURES)
def test_interrupted_program_leaves_soon(tmp_path, error, code, trained, merged):
    program = f"""
import sys, time
from tests.simulator.node import ToyModel
model = ToyModel()
{JOIN}
for step in range(12):
    session.step(8)
    if step == 6:
        {error}
    time.sleep(0.05)
"""
    command = [sys.executable, "-c", program, str(tmp_path / "run"), "1"]
    process = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert process.returncode == code
    assert f"Trained {trained} steps" in process.stderr
    assert download_model(tmp_path / "run").step == merged


def test_node_that_ends_first_says_that_its_model_is_not_final(tmp_path):
    events = []
    slow = Session(torch.nn.Linear(4, 1), mailbox=tmp_path, node="slow", callbacks=[events.append]).join()
    Session(torch.nn.Linear(4, 1), mailbox=tmp_path, node="fast", callbacks=[events.append]).join().close()
    slow.close()
    first, last = (str(event) for event in events if isinstance(event, SessionSummary))
    assert "Training continues on slow" in first and "continues" not in last
