"""What only mlx-lm does with ``split_work``. ``tests/split_work`` has what all plugins do."""

import pytest

pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

from mlx_lm.tuner import trainer as stock

from gradientmail_core import Session
from gradientmail_core.errors import ConfigurationError
from gradientmail_mlx import GradientMailCallback, train
from tests.mlx.nodes import Node, Seen, counting


def test_iterations_too_few_for_a_step_are_left_out(tmp_path):
    node, seen = Node(tmp_path, iters=7, options={"grad_accumulation_steps": 2}), Seen(stock.iterate_batches)
    train(
        node.model,
        node.optimizer,
        counting(),
        args=node.args,
        iterate_batches=seen,
        mailbox=tmp_path / "run",
        split_work=True,
    )

    assert (len(seen.rows), node.optimizer.step.item()) == (6, 3)
    assert "range" not in vars(stock)


def test_callback_for_the_stock_loop_is_refused(tmp_path):
    node = Node(tmp_path)
    with Session(node.model, mailbox=tmp_path / "run", split_work=True) as session:
        with pytest.raises(ConfigurationError, match=r"gradientmail_mlx\.train"):
            GradientMailCallback(session, node.args)
        train(node.model, node.optimizer, counting(), args=node.args, session=session)
    assert node.optimizer.step.item() == 6


def test_unknown_loop_names_the_version_before_a_run_exists(tmp_path, monkeypatch):
    monkeypatch.setattr(stock, "train", lambda *_, **__: None)
    node = Node(tmp_path)
    with pytest.raises(ConfigurationError, match=r"Install mlx-lm 0\.32"):
        train(node.model, node.optimizer, counting(), args=node.args, mailbox=tmp_path / "run", split_work=True)
    assert not (tmp_path / "run").exists()
