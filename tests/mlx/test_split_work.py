"""What only mlx-lm does with ``split_work``. ``tests/split_work`` has what all plugins do."""

from contextlib import suppress

import pytest

pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

import mlx.core as mx
from mlx_lm.tuner import trainer as stock

from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_mlx import train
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


def test_unknown_loop_names_the_version_before_a_run_exists(tmp_path, monkeypatch):
    monkeypatch.setattr(stock, "train", lambda *_, **__: None)
    node = Node(tmp_path)
    with pytest.raises(ConfigurationError, match=r"Install mlx-lm 0\.32"):
        train(node.model, node.optimizer, counting(), args=node.args, mailbox=tmp_path / "run", split_work=True)
    assert not (tmp_path / "run").exists()


# Another batch size with the same step

ROWS = [([number] * (2 + number % 9), number % 2) for number in range(24)]


def train_rows(tmp_path, name, batch, accumulate, *, stops_after=None, **options):
    """Train the job's 6 steps of 4 rows. Return each batch's rows, as the dataset has them."""
    batches = []

    def note(batch):
        if len(batches) == stops_after:
            raise KeyboardInterrupt
        tokens, spans = (part.tolist() for part in batch)
        batches.append([(row[:length], offset) for row, (offset, length) in zip(tokens, spans, strict=True)])
        return len(tokens)

    node = Node(tmp_path, 6 * accumulate, {"batch_size": batch, "grad_accumulation_steps": accumulate})
    run = {"mailbox": tmp_path / "run", "split_work": True, "node": name, "tokens": note}
    with suppress(KeyboardInterrupt):
        train(node.model, node.optimizer, ROWS, args=node.args, **run, **options)
    return batches


def own_batches(**arguments):
    return stock.iterate_batches(**arguments)


@pytest.mark.parametrize(
    ("first", "second", "iterate"),
    [(4, 2, stock.iterate_batches), (1, 4, stock.iterate_batches), (4, 2, own_batches)],
    ids=["half", "larger", "half of own batches"],
)
@pytest.mark.usefixtures("resumes")
def test_other_batch_size_continues_with_each_row_once(tmp_path, first, second, iterate, caplog):
    before = train_rows(tmp_path, "a", first, 4 // first, stops_after=2 * 4 // first, iterate_batches=iterate)
    after = train_rows(tmp_path, "b", second, 4 // second, iterate_batches=iterate)

    assert [len(batch) for batch in after] == [second] * (16 // second)
    assert sorted(row for batch in before + after for row in batch) == ROWS
    assert "differs" not in caplog.text


@pytest.mark.usefixtures("resumes")
def test_own_batches_are_not_joined(tmp_path):
    train_rows(tmp_path, "a", 2, 2, stops_after=2, iterate_batches=own_batches)
    with pytest.raises(RunMismatch, match=r"can't be cut or joined.*batch size 2 x accumulation 2"):
        train_rows(tmp_path, "b", 4, 1, iterate_batches=own_batches)


@pytest.mark.usefixtures("resumes")
def test_own_batches_without_a_row_for_each_sample_are_not_cut(tmp_path):
    def doubled(**arguments):
        for batch in stock.iterate_batches(**arguments):
            yield tuple(mx.concatenate([part, part]) for part in batch)

    train_rows(tmp_path, "a", 4, 1, stops_after=2, iterate_batches=doubled)
    with pytest.raises(RunMismatch, match=r"can't be cut or joined.*batch size 4 x accumulation 1"):
        train_rows(tmp_path, "b", 2, 2, iterate_batches=doubled)


def test_half_batch_without_more_accumulation_is_refused(tmp_path, monkeypatch):
    train_rows(tmp_path, "a", 4, 1, stops_after=2)
    monkeypatch.setenv("GRADIENTMAIL_CONTINUE_PREVIOUS", "1")
    with pytest.raises(RunMismatch, match="batch size 2 x accumulation 2"):
        train_rows(tmp_path, "b", 2, 1)
