"""A node that crashes continues from its remote checkpoint on another machine.

The result is compared, bit for bit, with a node that was never interrupted.
"""

# ruff: noqa: E402  # what follows the skip needs mlx

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

mx = pytest.importorskip("mlx.core", reason="mlx has no wheel for this platform")
pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

import mlx.nn as nn
import mlx.optimizers as optim
import numpy as np
from mlx_lm.tuner import trainer as stock

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import RunResumed
from gradientmail_mlx import train
from gradientmail_mlx.remote_checkpoint_contents import DataPosition
from tests.killed_process import EXACT, FirstCheckpoint, killed_process, wait_to_be_killed
from tests.mlx.nodes import Bigram, Node, Reports, Seen, counting

EVERY, ITERS = 6, 20


class BigramWithDropout(Bigram):
    """A model that uses random numbers in training."""

    def __init__(self, seed: int) -> None:
        mx.random.seed(seed)
        super().__init__()
        self.drop = nn.Dropout(0.3)

    def __call__(self, tokens: Any) -> Any:
        return self.drop(super().__call__(tokens))


def train_node(folder: Path, seed: int, reports: Any = None, **options: Any) -> tuple[Node, Seen]:
    """Train to the end, with validations. ``folder`` contains the mailbox."""
    folder.mkdir(exist_ok=True)
    schedule = optim.linear_schedule(1e-2, 1e-3, ITERS)
    node = Node(folder, ITERS, {"steps_per_eval": 5}, BigramWithDropout(seed), optim.Adam(learning_rate=schedule))
    seen = Seen(stock.iterate_batches)
    settings: dict[str, Any] = {"node": "a", "algorithm": EXACT, "remote_checkpoint_every": EVERY, "callbacks": ()}
    np.random.seed(7)
    train(
        node.model, node.optimizer, counting(), counting(8, start=3), args=node.args, iterate_batches=seen,
        training_callback=reports, mailbox=(folder / "run").as_uri(), split_work=False, **{**settings, **options},
    )  # fmt: skip
    return node, seen


class Wait(Reports):
    """Calls ``end`` in the report after the first remote checkpoint, when that is saved."""

    def __init__(self, end: Any) -> None:
        super().__init__()
        self.end, self.checkpoint = end, FirstCheckpoint()
        self.on_event = self.checkpoint.on_event

    def on_train_loss_report(self, info: dict[str, Any]) -> None:
        if info["iteration"] > EVERY:
            self.checkpoint.wait()
            self.end()


def train_until_killed(folder: str) -> None:
    """Train until the first remote checkpoint is saved, and wait to be killed."""
    wait = Wait(wait_to_be_killed)
    train_node(Path(folder), 0, wait, callbacks=[wait.on_event])


def check_restart(broken: Path, uninterrupted: tuple[Node, Seen], **options: Any) -> list[Any]:
    """Restart the node of ``broken``, compare it with the uninterrupted one, and return the events."""
    (straight, seen), reports, events = uninterrupted, Reports(), list[Any]()
    again, rest = train_node(broken, 99, reports, callbacks=[events.append], **options)
    left = ITERS - EVERY
    assert rest.first[-left:] == seen.first[-left:] and len(rest.first) == ITERS, "its position in the data"
    assert reports.train[-1]["iteration"] == ITERS
    assert all(mx.array_equal(array, again.tensors[name]) for name, array in straight.tensors.items())
    assert int(again.optimizer.step) == int(straight.optimizer.step) == ITERS
    return events


def test_killed_node_continues_bit_for_bit(tmp_path):
    module = "tests.mlx.test_remote_checkpoint_contents"
    program = f"from {module} import train_until_killed; train_until_killed({str(tmp_path / 'broken')!r})"
    with killed_process(program):
        whole = train_node(tmp_path / "whole", 0)
    events = check_restart(tmp_path / "broken", whole)
    assert [event.step for event in events if isinstance(event, RunResumed)] == [EVERY]


def test_interrupted_node_continues_with_its_share(tmp_path):
    def fail() -> None:
        raise ZeroDivisionError("the machine is gone")

    wait, shared = Wait(fail), replace(EXACT, global_batch_size=3)
    whole = train_node(tmp_path / "whole", 0, algorithm=shared)
    with pytest.raises(ZeroDivisionError):
        train_node(tmp_path / "broken", 0, wait, callbacks=[wait.on_event], algorithm=shared)
    check_restart(tmp_path / "broken", whole, algorithm=shared)
    _, seen = train_node(tmp_path / "broken", 5, algorithm=shared)
    assert len(seen.first) == ITERS, "it skipped the batches before the last checkpoint, and trained on the others"


def test_remote_checkpoint_needs_a_node_name(tmp_path):
    node = Node(tmp_path, model=Bigram())
    with pytest.raises(ConfigurationError, match="fixed node name"):
        train(node.model, node.optimizer, counting(), mailbox="memory://", remote_checkpoint_every=5)
    with pytest.raises(ConfigurationError, match="Both a session"):
        train(node.model, node.optimizer, counting(), session=node.session, remote_checkpoint_every=5)


def test_invalid_position_is_refused():
    with pytest.raises(ConfigurationError, match="no position in the data"):
        DataPosition().load_state_dict({"iterations": 3})
