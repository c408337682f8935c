import pytest
import torch

from gradientmail_core import Session
from gradientmail_core.session.driver.callback_states import CALLBACKS, CallbackStates, Stateful
from gradientmail_core.session.driver.kept_state import Kept
from tests.simulator.node import ToyModel


@pytest.fixture
def driver(tmp_path):
    with Session(ToyModel(), mailbox=tmp_path, split_work=True) as session:
        yield session.split("abc", epochs=1)._driver


def test_step_reads_no_tensor_from_its_device(driver, monkeypatch):
    states = CallbackStates(driver.state, {"sum": Stateful(lambda: {"total": torch.ones(())}, print)})
    states.store(1)
    reads = []
    monkeypatch.setattr(torch.Tensor, "tolist", lambda tensor: reads.append(tensor) or 1.0)

    states.begin_step(1)
    states.finish_step()
    assert reads == []

    states.store(2)
    assert reads


def test_node_that_leaves_within_a_step_stores_the_state_before_it(driver):
    history = [1.0]
    states = CallbackStates(driver.state, {"history": Stateful(lambda: history, print)})
    states.store(1)
    history.append(2.0)
    states.begin_step(2)
    history.append(3.0)

    driver.ask_between_steps(lambda job: states.store_last(job, 3, seconds=60))

    assert driver.state.load(CALLBACKS) == Kept(2, {"history": [1.0, 2.0]})
