"""A plain loop with the printed lines decides and saves as on one machine, also after a restart."""

import copy
import itertools
import json
import math
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save_file
from torch.optim.lr_scheduler import CosineAnnealingLR, OneCycleLR, ReduceLROnPlateau, StepLR

from gradientmail_core import ConfigurationError, Session
from gradientmail_core.job.share import JobShare
from gradientmail_core.session.outputs.earlier_files import EarlierFiles
from tests.core.launcher.commands import finish, fork, make_environment

EPOCH = 4
SCORES = [5, 3, 4, 4, 4, 4, 1, 1]
PATIENCE = 4
NAMES = map("node-{}".format, itertools.count())
STOP = 6 * EPOCH


class Machine:
    """Its weight falls by the learning rate in each step. It is interrupted after the step ``leaves_at``."""

    def __init__(self, folder, disk="a", leaves_at=0, sigterm=False, **options):
        self.model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(self.model.weight)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1.0)
        self.disk = folder / disk
        self.disk.mkdir(parents=True, exist_ok=True)
        self.session = Session(
            self.model, mailbox=folder / "run", split_work=True, sigterm=sigterm, node=next(NAMES), **options
        )
        self.leaves_at = leaves_at
        self.rates = []
        self.seen = []

    def run(self, loop, *arguments):
        with self.session.attach(self.optimizer), suppress(InterruptedError):
            loop(self, *arguments)
        return self

    def step(self, loader):
        self.rates.append(self.optimizer.param_groups[0]["lr"])
        self.model.weight.grad = torch.ones(1, 1)
        self.optimizer.step()
        if loader.position == self.leaves_at:
            raise InterruptedError

    def save(self, name):
        torch.save({"weight": self.weight, "machine": id(self)}, self.disk / name)

    def read_files(self):
        return {path.name: path.read_bytes() for path in self.disk.iterdir()}

    @property
    def weight(self):
        return self.model.weight.item()

    @property
    def best(self):
        return torch.load(self.disk / "best.pt")["weight"]


def by_epochs(machine, schedule="", scores=SCORES):
    by_step = CosineAnnealingLR(machine.optimizer, 32) if schedule == "step" else None
    by_epoch = StepLR(machine.optimizer, 2, 0.5) if schedule == "epoch" else None
    plateau = ReduceLROnPlateau(machine.optimizer, factor=0.5, patience=1) if schedule == "plateau" else None
    loader = machine.session.split("abcd", epochs=8, best="best", keep="stopper", counter="step")
    best = math.inf
    stopper = SimpleNamespace(waited=0, path=str(machine.disk))
    step = 0
    for epoch in loader.epochs():
        for _ in loader:
            machine.step(loader)
            step += 1
            if by_step:
                by_step.step()
        score = loader.agree(scores[epoch])
        if by_epoch:
            by_epoch.step()
        if plateau:
            plateau.step(score)
        if schedule == "by hand":
            machine.optimizer.param_groups[0]["lr"] /= 2
        machine.seen.append((epoch, step))
        machine.save(f"epoch-{epoch}.pt")
        stopper.waited += 1
        if score < best:
            best = score
            stopper.waited = 0
            machine.save("best.pt")
            machine.in_memory = copy.deepcopy(machine.model)
        if stopper.waited == PATIENCE:
            loader.stop()
            break
    assert stopper.path == str(machine.disk) and loader.is_stopped


def by_steps(machine):
    best = math.inf
    waited = 0
    step = 0
    loader = machine.session.split("abc", steps=32, best="best", keep="waited", counter="step", every=EPOCH)
    while step < 32:
        for _ in loader:
            machine.step(loader)
            step += 1
            if step % EPOCH == 0:
                machine.seen.append((step // EPOCH - 1, step))
                waited += 1
                if SCORES[step // EPOCH - 1] < best:
                    best = SCORES[step // EPOCH - 1]
                    waited = 0
                    machine.save("best.pt")
                    machine.in_memory = copy.deepcopy(machine.model)
                if waited == PATIENCE:
                    loader.stop()
    assert loader.position == STOP and not machine.session.is_joined


@pytest.mark.parametrize("disk", ["a", "b"])
@pytest.mark.parametrize("loop", [by_epochs, by_steps])
def test_replacement_has_the_counters_the_patience_and_the_best_model(tmp_path, loop, disk):
    first = Machine(tmp_path, leaves_at=13).run(loop)
    files = first.read_files()
    late = Machine(tmp_path, disk).run(loop)

    assert late.seen == [(1, 8), (3, 16), (4, 20), (5, STOP)]
    assert files.items() <= first.read_files().items()
    assert [late.best, late.in_memory.weight.item(), late.weight] == pytest.approx([-8, -8, -STOP], rel=0.01)


def test_repeated_validation_costs_no_other_one(tmp_path):
    Machine(tmp_path, leaves_at=11).run(by_steps)
    late = Machine(tmp_path, "b").run(by_steps)

    assert [step for _, step in late.seen] == [8, 12, 16, 20, STOP]


@pytest.mark.parametrize("step", [12, STOP])
def test_replacement_makes_the_validation_that_was_interrupted(tmp_path, step):
    Machine(tmp_path, leaves_at=step).run(by_steps)
    late = Machine(tmp_path, "b").run(by_steps)

    assert [one for _, one in late.seen] == [8, *range(step, STOP + 1, EPOCH)]


def with_checkpoints(machine, terminates_in=0):
    """Its patience has nothing to do with its best score, and would end with a fourth validation."""
    scheduler = OneCycleLR(machine.optimizer, 1.0, 15, cycle_momentum=False)
    best = math.inf
    waited = 0
    step = 0
    loader = machine.session.split("abc", steps=15, best="best", keep="waited", counter="step", every=EPOCH)
    for _ in loader:
        if len(machine.rates) + 1 == terminates_in:
            signal.raise_signal(signal.SIGTERM)
        machine.step(loader)
        scheduler.step()
        step = step + 1
        machine.seen.append(step)
        if step % 7 == 0 or step == 15:
            machine.save(f"{step}.pt")
        if step % EPOCH == 0:
            best = min(best, step)
            waited += 1
            assert waited == step // EPOCH


def test_repeated_validation_costs_no_checkpoint_and_no_patience(tmp_path):
    Machine(tmp_path, leaves_at=13).run(with_checkpoints)
    late = Machine(tmp_path, "b").run(with_checkpoints)

    assert late.seen == [4, 14, 15]
    assert torch.load(late.disk / "15.pt")["weight"] == late.weight


def test_loop_sees_what_the_position_jumps_over_at_the_end(tmp_path, monkeypatch):
    def lag_until_the_end(share):
        position = choose(share)
        return position if position == 15 else min(position, 6)

    choose = JobShare._choose_position
    monkeypatch.setattr(JobShare, "_choose_position", lag_until_the_end)
    machine = Machine(tmp_path).run(with_checkpoints)

    assert {7, 8, 12, 14, 15} <= {*machine.seen[14:]}
    assert machine.weight == pytest.approx(-sum(machine.rates[:15]), rel=0.01)


def test_logging_in_each_step_hides_no_checkpoint(tmp_path, monkeypatch):
    def loop(machine):
        loader = machine.session.split("abc", steps=30)
        for _ in loader:
            machine.step(loader)
            if loader.position % 1 == 0:
                print(loader.position)
            if loader.position % 11 == 0:
                machine.seen.append(loader.position)

    monkeypatch.setattr(JobShare, "_estimate_position", lambda share: 4 * share.trained)
    assert Machine(tmp_path).run(loop).seen == [11, 22]


def test_sigterm_costs_no_checkpoint(tmp_path):
    program = "import pathlib; from tests.split_work.test_loop_lines import *; "
    finish(fork(tmp_path, program + "Machine(pathlib.Path(), sigterm=True).run(with_checkpoints, 7)"), code=143)

    assert [one.name for one in (tmp_path / "a").iterdir()] == ["7.pt"]


def test_file_has_its_name_after_a_kill_in_the_repeated_epoch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files = Machine(tmp_path, leaves_at=13).run(by_epochs).read_files()
    program = """
import os, pathlib
from gradientmail_core.session.outputs.earlier_files import EarlierFiles
EarlierFiles().protect()
pathlib.Path("a/best.pt").write_text("half")
os.kill(os.getpid(), 9)
"""
    finish(fork(tmp_path, program), code=-9)
    late = Machine(tmp_path).run(by_epochs)

    assert (files | {".best.pt.earlier": b"half"}).items() <= late.read_files().items()
    assert not [*late.disk.glob(".*set-aside*")]


@pytest.mark.parametrize("order", [1, -1])
def test_two_replays_in_one_folder_leave_the_earlier_file(tmp_path, order):
    path = tmp_path / "best.pt"
    path.write_text("earlier")
    os.utime(path, (1, 1))
    replays = [EarlierFiles(), EarlierFiles()]
    with ThreadPoolExecutor(1) as other_thread:
        calls = [lambda call: call(), lambda call: other_thread.submit(call).result()]
        for run, files in zip(calls, replays, strict=True):
            run(files.protect)
            run(lambda: path.write_text("repeated"))
        meanwhile = path.read_text()
        for run, files in [*zip(calls, replays, strict=True)][::order]:
            run(files.release)

    assert (meanwhile, path.read_text(), [*tmp_path.iterdir()]) == ("repeated", "earlier", [path])


@pytest.mark.parametrize("loop", ["by_epochs", "by_steps"])
def test_machine_that_finds_the_job_over_gets_a_batch_and_both_models(tmp_path, loop, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_RESUME", "1")
    program = "import os, pathlib; from tests.split_work.test_loop_lines import *; "
    program += f"late = Machine(pathlib.Path(), str(os.getpid())).run({loop}); "
    program += "print(len(late.rates), round(late.best), round(late.weight), 'at the end')"

    for steps in (STOP, 1):
        assert f"{steps} -8 -24 at the end" in finish(fork(tmp_path, program))[0]


def test_outdated_best_file_is_replaced_and_a_missing_validation_is_made(tmp_path):
    Machine(tmp_path, leaves_at=5).run(by_epochs)
    Machine(tmp_path, "b", leaves_at=12).run(by_epochs)
    back = Machine(tmp_path).run(by_epochs)

    assert [epoch for epoch, _ in back.seen] == [1, 2, 3, 4, 5]
    assert back.best == pytest.approx(-8, rel=0.01)


@pytest.mark.parametrize("schedule", ["step", "epoch", "plateau", "by hand"])
def test_replacement_continues_the_learning_rates(tmp_path, schedule):
    whole = Machine(tmp_path / "whole").run(by_epochs, schedule)
    first = Machine(tmp_path, leaves_at=17).run(by_epochs, schedule)
    late = Machine(tmp_path).run(by_epochs, schedule)

    assert first.rates + late.rates == pytest.approx(whole.rates)
    assert late.rates[0] < 1


def test_machines_decide_alike_with_a_random_validation(tmp_path):
    def run(disk, scores):
        return Machine(tmp_path, disk, min_nodes=2).run(by_epochs, "", scores)

    with ThreadPoolExecutor(2) as pool:
        a, b = pool.map(run, "ab", [[5, 3, *[9] * 6], [4, 6, *[9] * 6]])

    assert (a.best, a.weight) == (b.best, b.weight)


def test_loop_without_the_lines_overwrites_nothing_in_the_epochs_that_are_over(tmp_path):
    def loop(machine):
        loader = machine.session.split("abcd", epochs=4)
        for epoch in range(4):
            for _ in loader:
                machine.step(loader)
            machine.save(f"{epoch}.pt")
            machine.save("best.pt")
            save_file(machine.model.state_dict(), machine.disk / f"{epoch}.safetensors")
            (machine.disk / f"{epoch}.txt").write_text(str(machine.weight))
            machine.save("draft")
            (machine.disk / "draft").replace(machine.disk / f"{epoch}.bin")

    files = Machine(tmp_path, leaves_at=9).run(loop).read_files()
    late = Machine(tmp_path).run(loop)
    files[".best.pt.earlier"] = files.pop("best.pt")

    assert files.items() <= late.read_files().items()
    assert len(late.read_files()) == 4 * 4 + 2
    assert late.best == pytest.approx(-16, rel=0.01)


@pytest.mark.parametrize(("ending", "code"), [("break", 75), ("loader.stop()", 0)])
def test_unfinished_loop_saves_and_has_an_exit_code(tmp_path, ending, code):
    program = f"""
from gradientmail_core import Session
from tests.simulator.node import ToyModel
session = Session(ToyModel(), split_work=True).join()
for _ in (loader := session.split(range(9))):
    session.step()
    {ending}
def save():
    file.write("saved")
file = open("model", "w")
save()
"""
    variables = make_environment(GRADIENTMAIL_MAILBOX=str(tmp_path / "run"))
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=variables, check=False).returncode == code
    assert (tmp_path / "model").read_text() == "saved"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"best": math.inf}, "takes the names of variables"),
        ({"keep": "missing"}, "`missing`, which has no value"),
        ({"best": "machine"}, "is no score"),
        ({"every": 0}, "every is 0"),
        ({"counter": "count", "accumulate": 2}, "grows by more than 1"),
        ({"keep": "count"}, "counts its epochs itself"),
    ],
)
def test_wrong_names_are_refused(tmp_path, options, message):
    def loop(machine):
        count = 0
        for _ in machine.session.split("abcd", epochs=2, **options):
            count = count + 1

    with pytest.raises(ConfigurationError, match=message):
        Machine(tmp_path).run(loop)


WRAPPED = """
import contextlib, os, torch
from gradientmail_core import Session
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader(torch.ones(7 * {ranks}))
{setup}
best = 9
step = 0
loader = Session(model).attach(optimizer).split(loader, epochs=4, accumulate=2, best="best", counter="step")
for epoch in loader.epochs(1):
    for batch in loader:
        with accumulate():
            tool.backward(model(batch).sum())
            assert getattr(tool, "sync_gradients", loader.ends_step) == loader.ends_step
            if loader.ends_step:
                optimizer.step()
                optimizer.zero_grad()
                step += 1
    best = min(best, epoch)
    print(f"<{{epoch}} {{step}} {{best}}>")
    if epoch == 3 and os.path.exists("limit"):
        break
"""
SETUPS = {
    "accelerate": """
from accelerate import Accelerator
tool = Accelerator(cpu=True, gradient_accumulation_steps=2)
model, optimizer, loader = tool.prepare(model, optimizer, loader)
accumulate = lambda: tool.accumulate(model)
""",
    "fabric": """
from lightning.fabric import Fabric
tool = Fabric(accelerator="cpu")
model, optimizer = tool.setup(model, optimizer)
loader = tool.setup_dataloaders(loader)
accumulate = contextlib.nullcontext
""",
}


@pytest.mark.parametrize(("tool", "ranks"), [("accelerate", None), ("accelerate", 2), ("fabric", None)])
@pytest.mark.usefixtures("resumes")
def test_accumulating_loop_continues_after_a_time_limit_and_after_the_end(tmp_path, tool, ranks):
    program = WRAPPED.format(setup=SETUPS[tool], ranks=ranks or 1)
    (tmp_path / "limit").touch()
    outputs = finish(fork(tmp_path, program, ranks=ranks))
    (tmp_path / "limit").unlink()
    for _ in range(2):
        outputs += finish(fork(tmp_path, program, ranks=ranks))

    epochs = [[epoch for epoch in range(1, 5) if f"<{epoch} {4 * epoch} 1>" in text] for text in outputs]
    assert epochs == [[1, 2, 3], [1, 3, 4], [1]]


def test_run_keeps_the_model_of_a_stop_without_a_best_score(tmp_path, monkeypatch):
    def stopping(machine):
        loader = machine.session.split("abcd", epochs=8, keep="machine.seen")
        for epoch in loader.epochs():
            for _ in loader:
                machine.step(loader)
            machine.seen.append(epoch)
            if epoch == 2:
                loader.stop()
                break

    monkeypatch.setattr("gradientmail_core.job.evaluations.JobEvaluations.is_alone", False)
    Machine(tmp_path).run(stopping)
    kept = json.loads(max((tmp_path / "run/job/kept").glob("0*")).read_bytes())
    assert [one["step"] for one in kept["models"] if not one["is_saved"]] == [3 * EPOCH]


TWO_TRAININGS = """
import os, torch, weakref
from gradientmail_core import Session
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
kept = []

def train(rate):
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), rate)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    if os.environ.get("RANK") == "{keeper}":
        kept.append(optimizer)
    step = 0
    session = Session(model).attach(optimizer)
    for _ in session.split(range(40), steps=4, counter="step"):
        model(torch.ones(1)).backward()
        optimizer.step()
        step += 1
        if step == 4:
            break
    return weakref.ref(session)

first = train(0.1)
train(0.2)().close()
print("<open>" if first() and first().is_joined else "<closed>")
"""


@pytest.mark.parametrize(("ranks", "keeper", "state"), [(None, None, "closed"), (2, 1, "closed"), (2, 0, "open")])
def test_processes_agree_on_closing_the_session_of_a_loop_that_was_left(tmp_path, ranks, keeper, state):
    [output] = finish(fork(tmp_path, TWO_TRAININGS.format(keeper=keeper), ranks=ranks))

    assert output.count(f"<{state}>") == (ranks or 1)


def test_counter_waits_for_a_run_that_is_behind_the_checkpoint(tmp_path):
    def loop(machine):
        loader = machine.session.split("abc", steps=10)
        for _ in loader:
            machine.seen.append(loader.position)
            machine.step(loader)

    Machine(tmp_path, leaves_at=4, start_step=0).run(loop)
    late = Machine(tmp_path, start_step=6).run(loop)

    assert late.seen == [7, 7, 7, 8, 9, 10]


@pytest.mark.parametrize("start", [2 * EPOCH, 2 * EPOCH + 1, 3 * EPOCH])
@pytest.mark.parametrize("every", [None, EPOCH])
def test_machine_with_its_own_checkpoint_passes_the_best_model_on(tmp_path, every, start):
    def loop(machine, best=math.inf):
        data = "abc" if every else "abcd"
        loader = machine.session.split(data, steps=5 * EPOCH, epochs=7, best="best", every=every)

        def validate(step):
            nonlocal best
            if SCORES[step // EPOCH - 1] < best:
                best = SCORES[step // EPOCH - 1]
                machine.save("best.pt")

        for epoch in loader.epochs(1):
            for _ in loader:
                machine.step(loader)
                if every and loader.position % every == 0:
                    validate(loader.position)
            if not every:
                validate(epoch * EPOCH)

    Machine(tmp_path, leaves_at=start + 1, start_step=0).run(loop)
    resumed = Machine(tmp_path, leaves_at=4 * EPOCH + 2, start_step=start).run(loop, min(SCORES[:2]))
    late = Machine(tmp_path, "b", start_step=0).run(loop)

    assert late.best == resumed.best == -2 * EPOCH


@pytest.mark.parametrize("every", [None, EPOCH])
def test_loop_that_names_no_score_loses_no_best_model(tmp_path, every):
    def loop(machine):
        loader = machine.session.split("abcd", epochs=4, every=every)
        for _ in loader.epochs():
            for _ in loader:
                machine.step(loader)
            machine.save("best.pt")

    files = Machine(tmp_path, leaves_at=9).run(loop).read_files()

    assert Machine(tmp_path).run(loop).read_files()[".best.pt.earlier"] == files["best.pt"]


def test_loop_over_the_unshared_data_is_stopped_in_its_first_step(tmp_path):
    def loop(machine):
        loader = machine.session.split("abcd", epochs=4)
        for _ in loader.epochs():
            for _ in "abcd":
                machine.step(loader)

    machine = Machine(tmp_path)
    with pytest.raises(ConfigurationError, match="Take the batches from the loader"):
        machine.run(loop)
    assert len(machine.rates) == 1
