"""A pullback reaches all processes of a machine at the same step."""

from contextlib import ExitStack

import pytest

from tests.forked_python import ForkedPython
from tests.toys.plugins import soak
from tests.toys.record import Record, assert_common_end

PROGRAM = """
import sys
import time
from torch.optim.optimizer import register_optimizer_step_pre_hook
from gradientmail_core.algorithms.job.step import JobStep
from gradientmail_core.node.learner.aligner import Aligner
from tests.toys.node import Node
from tests.toys.toy import Toy

node = Node(Toy(*sys.argv[1:], samples=160, seed=1, ranks=2, min_nodes=2, batch_seconds=0.05, every=60))
apply = JobStep.apply
pull_back = Aligner.pull_back

def apply_after_three_steps(step, arrays):
    batches = node.batches + 3
    gives_up_at = time.monotonic() + 3  # training may be waiting for this merge
    while node.batches < batches and time.monotonic() < gives_up_at:
        time.sleep(0.01)
    return apply(step, arrays)

def note_pullback(aligner, pullback):
    is_added = pull_back(aligner, pullback)
    node.write("pullback", has_moved=is_added and bool(pullback.values.any()))
    return is_added

def note_weights(optimizer, *_):
    node.write("weights", sums=[one.sum().item() for group in optimizer.param_groups for one in group["params"]])

JobStep.apply = apply_after_three_steps
Aligner.pull_back = note_pullback
register_optimizer_step_pre_hook(note_weights)
node.train()
"""


@pytest.mark.parametrize("plugin", [soak("hf"), soak("lightning")])
def test_processes_of_a_machine_keep_equal_weights(plugin, tmp_path, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_PREFER", "speed")
    with ExitStack() as stack:
        machines = [ForkedPython(["-c", PROGRAM, plugin, str(tmp_path), name], ranks=2) for name in "ab"]
        for machine in machines:
            stack.callback(machine.kill)
        assert [machine.wait(120) for machine in machines] == [0, 0]

    records = [Record.read(tmp_path, name) for name in "ab"]
    assert any(any(record.get("pullback", "has_moved")) for record in records)
    for record in records:
        first, second = (record.select_rank(rank).get("weights", "sums") for rank in (0, 1))
        assert first and first == second
    assert_common_end(records, 60)
