"""Which run a further training of one process belongs to."""

import shutil
import threading

import numpy as np
import pytest
import torch

from gradientmail_core import ConfigurationError, Session, load_latest
from gradientmail_core.events import NodeWaiting
from gradientmail_core.plugin.stages import TrainerStages
from gradientmail_core.session.trainings.stage import Stage

FIRST = (Stage(), False, False)
NEW = (Stage(1, 0), False, False)
CONTINUED = (Stage(), True, False)
REPEATED = (Stage(), True, True)


def weights(value):
    return {"weight": np.full(4, float(value))}


def choose(trainings, model, value=10):
    trainings.choose(None, model, weights(value), 0, from_checkpoint=False)
    return trainings.current, trainings.is_further, trainings.is_repeated


@pytest.fixture
def trained(tmp_path):
    """The trainings of a callback, and the model that it has trained from 0 to 10 in 5 steps."""
    model, trainings = torch.nn.Linear(1, 1), TrainerStages(tmp_path, None, None)
    Session(model, mailbox=tmp_path).join().close()
    trainings.begin(weights(0))
    trainings.finish(5, model, weights(10))
    return trainings, model


@pytest.mark.parametrize(("value", "start"), [(10, REPEATED), (3, REPEATED), (0, NEW), (-20, NEW)])
def test_same_model_continues_unless_it_was_initialized_again(trained, value, start):
    assert choose(*trained, value) == start


def test_another_callback_knows_the_training_of_the_same_node_while_its_run_exists(trained, tmp_path):
    other = torch.nn.Linear(1, 1)
    assert choose(TrainerStages(tmp_path, None, None), other) == NEW
    assert choose(TrainerStages(tmp_path, "another-node", None), other) == FIRST
    shutil.rmtree(tmp_path)
    assert choose(TrainerStages(tmp_path, None, None), other) == FIRST


@pytest.mark.parametrize(("error", "starts"), [(ValueError, [CONTINUED, NEW]), (KeyboardInterrupt, [FIRST, FIRST])])
def test_failed_training_is_continued_only_by_its_model(trained, tmp_path, error, starts):
    trainings, model = trained
    try:
        raise error
    except error:
        choose(trainings, model)
        trainings.begin(weights(10))
        trainings.interrupt(model)
    trainings = TrainerStages(tmp_path, None, None)
    assert [choose(trainings, one) for one in (model, torch.nn.Linear(1, 1))] == starts


def test_second_training_waits_for_min_nodes_without_holding_up_the_first(tmp_path):
    waits, log = threading.Event(), []
    short = {"lease_timeout": 30}  # a paused aggregator looks for snapshots once in a sixth of it

    def note(event):
        if isinstance(event, NodeWaiting) and "min_nodes" in str(event) and "a ended" in log:
            waits.set()

    def node(name):
        model = torch.nn.Linear(2, 2)
        for training in (1, 2):
            with Session(model, mailbox=tmp_path, node=name, min_nodes=2, callbacks=[note], **short) as session:
                log.append(f"{name} began {training}")
                with torch.no_grad():
                    model.weight.add_(0.1)
                session.step()
                if name == "b":
                    with session.pause():
                        waits.wait(30)
                    session.step()
            log.append(f"{name} ended")

    threads = [threading.Thread(target=node, args=[name], daemon=True) for name in "ab"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert waits.is_set() and len(log) == 8
    assert log.index("b ended") < log.index("a began 2")


def make_model():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def train(model, mailbox, **options):
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    session = Session(model, mailbox=mailbox, callbacks=[], **options).attach(optimizer)
    model.weight.grad = -torch.ones(1, 1)
    optimizer.step()
    session.close()
    return model.weight.item()


@pytest.mark.parametrize("is_reset", [False, True])
def test_new_model_is_stopped_and_the_run_keeps_its_weights(tmp_path, is_reset):
    train(model := make_model(), tmp_path)
    torch.nn.init.zeros_(model.weight)
    with pytest.raises(ConfigurationError, match="Give each model its own mailbox"):
        train(model if is_reset else make_model(), tmp_path)
    with Session(model := make_model(), mailbox=tmp_path, callbacks=[]):
        assert model.weight.item() == 1


def test_training_continues_on_purpose(tmp_path, monkeypatch):
    model = make_model()
    assert [train(model, tmp_path) for _ in range(2)] == [1, 2]
    load_latest(model := make_model(), mailbox=tmp_path)
    assert train(model, tmp_path) == 3
    assert [train(make_model(), tmp_path, node="returning") for _ in range(2)] == [4, 5]
    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")
    assert train(make_model(), tmp_path) == 6


def test_a_further_run_is_continued_by_a_new_callback_after_ctrl_c(trained, tmp_path):
    def run_cell():
        stages = TrainerStages(tmp_path, None, None)
        stages.choose(None, torch.nn.Linear(1, 1), weights(0), 0, from_checkpoint=False)
        stages.begin(weights(0))
        return stages.current.number

    assert [run_cell(), run_cell(), run_cell()] == [1, 1, 1]
    shutil.rmtree(tmp_path)
    assert run_cell() == 0
