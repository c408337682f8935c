"""The callback shares a job with mlx-lm's own ``train``."""

import inspect
import re

import numpy as np
import pytest

pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

import mlx.optimizers as optim
from mlx_lm.tuner import trainer as stock
from mlx_lm.tuner.callbacks import WandBCallback
from mlx_lm.tuner.trainer import train

import gradientmail_mlx
from gradientmail_core import Session
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import SessionSummary
from gradientmail_mlx import GradientMailCallback
from tests.core.launcher.commands import finish, fork
from tests.mlx.nodes import Node, Reports, Seen, counting


@pytest.fixture(autouse=True)
def no_unused_callback():
    """A traceback may keep a callback alive, which later tests would then have forgotten to pass."""
    yield
    gradientmail_mlx.callback._UNUSED.clear()


def make_node(folder):
    folder.mkdir(exist_ok=True)
    np.random.seed(0)
    optimizer = optim.Adam(optim.linear_schedule(1e-2, 0.0, 6))
    return Node(folder, 12, {"grad_accumulation_steps": 2, "steps_per_eval": 4}, optimizer=optimizer)


def fit(node, callback, function=train, **options):
    function(node.model, node.optimizer, counting(), counting(8), node.args, training_callback=callback, **options)


def describe(node, reports):
    steps = [(report["iteration"], report["train_loss"], report["learning_rate"]) for report in reports.train]
    validations = [(report["iteration"], report["val_loss"]) for report in reports.val]
    return steps, validations, {name: values.tolist() for name, values in node.file.items()}


def test_callback_trains_like_our_train(tmp_path):
    ours, our_reports = make_node(tmp_path / "ours"), Reports()
    fit(ours, our_reports, gradientmail_mlx.train, mailbox=tmp_path / "ours" / "run", split_work=True)
    node, reports = make_node(tmp_path), Reports()
    fit(node, GradientMailCallback(mailbox=tmp_path / "run", split_work=True, training_callback=reports))

    assert len(reports.train) == 6 and len(reports.val) == 4
    assert describe(node, reports) == describe(ours, our_reports)


@pytest.mark.parametrize("has_session", [False, True])
def test_second_node_trains_what_ctrl_c_has_left(tmp_path, has_session, monkeypatch):
    class Interrupt(Reports):
        def on_train_loss_report(self, info):
            if info["iteration"] == 4:
                raise KeyboardInterrupt

    run = {"mailbox": tmp_path / "run", "split_work": True}
    with pytest.raises(KeyboardInterrupt):
        fit(make_node(tmp_path), GradientMailCallback(**run, node="a", training_callback=Interrupt()))
    monkeypatch.setenv("GRADIENTMAIL_CONTINUE_PREVIOUS" if has_session else "GRADIENTMAIL_RESUME", "1")
    node, reports = make_node(tmp_path), Reports()
    trained = []
    options = {"training_callback": reports, "tokens": lambda batch: trained.append(batch) or 1}
    if has_session:
        with Session(node.model, **run) as session:
            callback = GradientMailCallback(session, node.args, optimizer=node.optimizer, **options)
            fit(node, callback, iterate_batches=callback.iterate_batches)
    else:
        fit(node, GradientMailCallback(**run, node="b", **options))

    assert len(trained) == 8
    assert [report["iteration"] for report in reports.train] == [6, 8, 10, 12]
    assert [report["learning_rate"] for report in reports.train] == pytest.approx(np.array([4, 3, 2, 1]) * 1e-2 / 6)


def test_exception_leaves_the_run(tmp_path):
    node = make_node(tmp_path)
    node.session.join()
    with pytest.raises(ZeroDivisionError):
        fit(node, GradientMailCallback(node.session, training_callback=Reports(fail_at=4)))
    assert node.session.calls[-1] == ("abort", "ZeroDivisionError: the report fails")


def test_callback_is_found_inside_one_of_mlx_lm(tmp_path, monkeypatch):
    class Board:
        def __getattr__(self, name):
            return lambda *_, **options: logged.append(options.get("step"))

    logged, events = [], []
    monkeypatch.setattr("mlx_lm.tuner.callbacks.wandb", Board())
    callback = GradientMailCallback(mailbox=tmp_path / "run", split_work=True, callbacks=[events.append])
    fit(make_node(tmp_path), WandBCallback("project", "folder", {}, wrapped_callback=callback))

    assert logged.count(12) == 1
    assert any(isinstance(event, SessionSummary) for event in events)


@pytest.mark.parametrize("place", ["callback", "train"])
def test_own_batches_are_used(tmp_path, place):
    seen = Seen(stock.iterate_batches)
    given = {place: {"iterate_batches": seen}}
    callback = GradientMailCallback(mailbox=tmp_path / "run", split_work=True, **given.get("callback", {}))
    fit(make_node(tmp_path), callback, **given.get("train", {}))
    assert seen.rows == [4] * 12


def test_forgotten_callback_names_the_line(tmp_path):
    node = make_node(tmp_path)
    callback = GradientMailCallback(mailbox=tmp_path / "run", split_work=True)
    with pytest.raises(ConfigurationError, match=r"would train alone.*training_callback=callback\)"):
        fit(node, None, iterate_batches=callback.iterate_batches)
    assert node.optimizer.step.item() == 0


def test_another_loop_names_the_line(tmp_path):
    callback = GradientMailCallback(mailbox=tmp_path / "run", split_work=True)
    with pytest.raises(ConfigurationError, match=r"another loop.*training_callback=callback\)"):
        callback.on_train_loss_report({"iteration": 1})


def test_later_call_without_the_callback_is_mlx_lms(tmp_path):
    callback = GradientMailCallback(mailbox=tmp_path / "run", split_work=True)
    fit(make_node(tmp_path), callback)
    node, reports = make_node(tmp_path), Reports()
    fit(node, reports)

    assert node.optimizer.step.item() == 6
    assert not any(name.startswith("gradientmail") for name in reports.train[-1])
    assert list(inspect.signature(train).parameters)[:2] == ["model", "optimizer"]


def test_wrong_arguments_are_refused_at_once(tmp_path):
    with pytest.raises(ConfigurationError, match=r"GradientMailCallback\(mailbox='runs/1'"):
        GradientMailCallback("runs/1")
    session = Node(tmp_path).session
    session.join()
    with pytest.raises(ConfigurationError, match="Both a session and"):
        GradientMailCallback(session, mailbox=tmp_path)


def test_callback_has_all_options_of_our_train():
    parameters = inspect.signature(gradientmail_mlx.train).parameters.values()
    options = {option.name: option.default for option in parameters if option.kind is option.KEYWORD_ONLY}
    own = inspect.signature(GradientMailCallback).parameters
    assert {name: own[name].default for name in options} == options


SCRIPT = """
import os, pathlib
from mlx_lm.tuner.trainer import train
from gradientmail_mlx import GradientMailCallback
from tests.mlx.nodes import Node, counting

folder = pathlib.Path(str(os.getpid()))
folder.mkdir()
node = Node(folder, 12)
train(node.model, node.optimizer, counting(), args=node.args, training_callback=GradientMailCallback())
"""


def test_callback_shares_the_job_of_gradientmail_run(tmp_path):
    outputs = finish(*(fork(tmp_path, SCRIPT, nodes=2) for _ in range(2)))

    assert sum(int(re.search(r"This machine trained (\d+)", output)[1]) for output in outputs) == 12
    first, second = (path.read_bytes() for path in tmp_path.glob("*/adapters.safetensors"))
    assert first == second
