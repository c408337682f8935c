"""The objects of ``split(state=...)`` reach late machines, and end the same on all."""

import copy
import math
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from gradientmail_core import ConfigurationError
from gradientmail_core.adapters.objects.script_object import list_script_objects
from gradientmail_core.errors import RunMismatch
from gradientmail_core.job.script_weights import ObjectStore
from gradientmail_core.session.loop.average_lag import WATCHED_STEPS, AverageLag
from gradientmail_core.session.loop.loop_objects import LoopObjects
from tests.core.launcher.commands import finish, fork
from tests.split_work.test_loop_lines import Machine
from tests.split_work.test_other_steps import run_pair

SCORES = [5, 3, 4, 4, 4, 4, 4, 4]


class Average:
    """It counts its updates in a tensor that is too large for a record."""

    def __init__(self):
        self.counts = torch.zeros(20_000, dtype=torch.bfloat16)
        self.weight = torch.zeros(1, 1)

    def update(self, model):
        self.counts += 1
        self.weight.lerp_(model.weight.detach(), 0.1)

    def state_dict(self):
        return vars(self)

    def load_state_dict(self, state):
        vars(self).update(state)

    def describe(self):
        return self.counts[-1].item(), self.weight.item()


class Stopper:
    """It has no ``state_dict``, and keeps the best weights in memory."""

    def __init__(self):
        self.best = math.inf
        self.waited = 0
        self.weights = None


def by_epochs(machine, patience=9, pause=0.0):
    machine.average = average = Average()
    machine.stopper = stopper = Stopper()
    state = [machine.model, machine.optimizer, None, average, stopper]
    loader = machine.session.split("abcdef", epochs=6, state=state, best="stopper.best")
    for epoch in loader.epochs():
        for _ in loader:
            if loader.is_mine:
                time.sleep(pause)
                machine.step(loader)
            average.update(machine.model)
        stopper.waited += 1
        if SCORES[epoch] < stopper.best:
            stopper.best = SCORES[epoch]
            stopper.waited = 0
            stopper.weights = copy.deepcopy(machine.model.state_dict())
            machine.saved_best = average.describe(), machine.weight
        if stopper.waited == patience:
            loader.stop()
            break


def describe(machine):
    return machine.average.describe(), machine.stopper.waited, machine.stopper.weights["weight"].item()


def list_large_states(folder):
    return [path for path in (folder / "run/job/weights").glob("object-*") if (path / "record").exists()]


def test_replacement_and_start_after_the_end_have_the_objects_of_one_machine(tmp_path, monkeypatch):
    alone = Machine(tmp_path / "alone").run(by_epochs)
    first = Machine(tmp_path, leaves_at=21).run(by_epochs)
    late = Machine(tmp_path, "b").run(by_epochs)
    monkeypatch.setenv("GRADIENTMAIL_RESUME", "1")
    after = Machine(tmp_path, "c").run(by_epochs)

    assert late.average.describe() == (36, pytest.approx(alone.average.weight.item(), rel=0.03))
    assert describe(late)[1:] == describe(alone)[1:] == (4, -12)
    assert describe(after) == describe(late)
    assert late.saved_best[0] == after.saved_best[0] == first.saved_best[0]
    assert len(list_large_states(tmp_path)) == 3  # of the best epoch, and of the last two


@pytest.mark.parametrize(("patience", "steps"), [(9, 36), (2, 24)])
def test_two_machines_validate_and_end_with_the_same_objects(tmp_path, caplog, patience, steps):
    first, second = run_pair(tmp_path, by_epochs, patience, 0.02)

    assert describe(first) == describe(second)
    assert first.saved_best == second.saved_best
    assert first.average.describe()[0] == pytest.approx(steps, abs=2)
    assert "lags behind" not in caplog.text


def by_steps(machine, counter, breaks=False):
    machine.average = average = Average()
    step = 0
    loader = machine.session.split(range(50), state=[average], counter=counter)
    for _ in loader:
        if loader.is_mine:
            time.sleep(0.005)
            machine.step(loader)
        average.update(machine.model)
        step = step + 1
        if breaks and step == 50:
            break


@pytest.mark.parametrize("counter", [None, "step"])
def test_replacement_in_a_loop_without_epochs_gets_a_recent_state(tmp_path, counter):
    alone = Machine(tmp_path / "alone").run(by_steps, counter)
    Machine(tmp_path, leaves_at=38).run(by_steps, counter)
    late = Machine(tmp_path, "b").run(by_steps, counter)

    assert late.average.describe() == (50, pytest.approx(alone.average.weight.item(), rel=0.03))


def test_machines_that_leave_in_the_last_step_have_the_same_objects(tmp_path):
    first, second = run_pair(tmp_path, by_steps, "step", True)

    assert first.average.describe() == second.average.describe()


def test_average_that_moves_only_in_own_steps_leaves_the_job_to_one_machine(tmp_path, caplog):
    def loop(machine):
        average = Average()
        loader = machine.session.split(range(80), state=[average, Stopper()])
        for _ in loader:
            time.sleep(0.02)
            machine.step(loader)
            average.update(machine.model)

    machines = [Machine(tmp_path, disk, min_nodes=2) for disk in "ab"]
    with ThreadPoolExecutor(2) as pool:  # it waits for the one that stays, which would log in the next test
        ends = [pool.submit(machine.run, loop) for machine in machines]
    (error,) = filter(None, (end.exception() for end in ends))
    assert isinstance(error, RunMismatch)
    assert "only one can. state[0] (Average) changes only in this machine's steps" in str(error)
    assert "Stopper" not in caplog.text


@pytest.mark.parametrize("moves_in_all_steps", [True, False])
def test_lag_is_judged_only_by_steps_that_were_watched(moves_in_all_steps):
    """A slow or late machine may find a long gap before the first step in which it looks at the average."""
    model = torch.nn.Linear(1, 1)
    average = Average()
    lag = AverageLag(LoopObjects(None, list_script_objects([average], model), None))
    lag.begin_own_step(3 * WATCHED_STEPS)
    average.update(model)
    lag.finish_own_step()
    assert not lag.judge()

    for _ in range(WATCHED_STEPS):
        with lag.other_steps(1):
            if moves_in_all_steps:
                average.update(model)
    assert bool(lag.judge()) != moves_in_all_steps


@pytest.mark.parametrize("fault", ["damaged", "never uploaded"])
def test_replacement_takes_an_earlier_state_if_the_newest_is_lost(tmp_path, caplog, monkeypatch, fault):
    upload = ObjectStore._offer

    async def lose(store, name, state):
        if int(name.split("-")[1]) // 5 != 24:
            await upload(store, name, state)

    if fault == "never uploaded":
        monkeypatch.setattr(ObjectStore, "_offer", lose)
    Machine(tmp_path, leaves_at=27).run(by_epochs)
    if fault == "damaged":
        part = min(max(list_large_states(tmp_path)).glob("*-000000"))
        part.write_bytes(part.read_bytes()[:-1] + b"!")
    late = Machine(tmp_path, "b").run(by_epochs)

    assert caplog.text.count("The run's state[3] (Average) can't be loaded") == 1
    assert late.average.describe()[0] == 30


@pytest.mark.parametrize(("value", "message"), [(0.5, 'keep="name"'), ({"f": print}, "isn't plain data")])
def test_state_that_cannot_be_kept_is_refused_before_the_first_step(tmp_path, value, message):
    def loop(machine):
        for _ in machine.session.split("ab", epochs=1, state=[value]):
            pytest.fail("it has begun")

    with pytest.raises(ConfigurationError, match=message):
        Machine(tmp_path).run(loop)


RANKS = """
import copy, os, torch
from gradientmail_core import Session
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(100, 100))
average = copy.deepcopy(model.module).requires_grad_(False)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = Session(model).attach(optimizer).split(range(4), epochs=3, state=[average])
for epoch in loader.epochs():
    for _ in loader:
        if loader.is_mine:
            model(torch.ones(100)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        average.bias += 1
    if epoch == 1 and os.path.exists("limit"):
        break
print(f"<{round(average.bias.mean().item())}>")
"""


@pytest.mark.long
@pytest.mark.usefixtures("resumes")
def test_all_processes_of_a_replacement_get_the_objects(tmp_path):
    (tmp_path / "limit").touch()
    finish(fork(tmp_path, RANKS, ranks=2))
    (tmp_path / "limit").unlink()
    outputs = [finish(fork(tmp_path, RANKS, ranks=2))[0] for _ in ("replacement", "after the end")]

    assert [output.count("<12>") for output in outputs] == [2, 2]
