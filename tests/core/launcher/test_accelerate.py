"""An unchanged Accelerate loop comes out as its stock run does, or is refused."""

import json
import re
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.core.launcher.commands import OUTLIVE, PIPES, finish, fork, launch
from tests.forked_python import ForkedPython

PROGRAM = Path(__file__).with_name("accelerate_program.py")


def start(folder, nodes=1, program=PROGRAM, before="", after="", resume=0, **args):
    text = f"{before}import runpy; runpy.run_path({str(program)!r}){after}"
    return fork(folder, text, json.dumps(args), "--resume", resume, nodes=nodes)


def read(*processes):
    return [SimpleNamespace(**json.loads(text)) for text in re.findall("seen: (.*)", "".join(finish(*processes)))]


def change(folder, old, new):
    assert old in PROGRAM.read_text()
    (path := folder / "changed.py").write_text(PROGRAM.read_text().replace(old, new))
    return path


@pytest.fixture(scope="module")
def stock():
    return read(ForkedPython([str(PROGRAM), "{}"], **PIPES))[0]


@pytest.mark.essential
def test_two_machines_see_all_steps_and_train_each_cached_sample_once(stock, tmp_path):
    first, second = both = read(*[start(tmp_path, 2, after=OUTLIVE.format(count=2)) for _ in range(2)])
    assert first.samples and second.samples and sorted(first.samples + second.samples) == sorted(stock.samples)
    assert first.hooks == second.hooks == stock.hooks
    assert first.scores == second.scores and len(first.scores) == len(stock.scores)
    assert first.weights == second.weights == first.saved == second.saved
    assert [log["loss"] > 0 for one in both for log in one.logs if log] == [True] * len(stock.logs)
    assert sorted(one.folder == "out" for one in both) == [False, True]
    assert sorted(one.uploads for one in both) == [False, True]
    (late,) = read(start(tmp_path, before="import os; os.environ['GRADIENTMAIL_RESUME'] = '1'; "))
    assert (late.hooks, late.uploads, late.end, late.scores) == ([], False, stock.end, first.scores[-1:])
    assert late.weights == first.weights != late.average == first.average == second.average


@pytest.mark.parametrize(("read", "lines"), [("sum(cache[19:])", ["42"]), ("cache[-1]", [])])
def test_loss_that_reads_a_memory_bank_is_named(tmp_path, read, lines):
    old = "accelerator.backward(loss := model(cache[step])"
    new = f"cache.append((y := model(cache[step])).detach()); accelerator.backward(loss := (y * {read})"
    program = change(tmp_path, old, new)
    (output,) = finish(start(tmp_path, program=program, steps=4))
    assert re.findall(r"results of an earlier batch.*changed.py, line (\d+)", output) == lines


SECOND_ENDS_LATER = """
import pathlib, time
from gradientmail_core.session.outputs import script_outputs, shared_outputs

def choose(self, last_step, *more, stock=script_outputs.ScriptOutputs.choose):
    folder = str(pathlib.Path("out").resolve())
    while last_step and not shared_outputs.PROCESS_FOLDERS.claim(folder, shared_outputs.LOOP_FOLDERS):
        time.sleep(0.05)
    return stock(self, last_step, *more)

script_outputs.ScriptOutputs.choose, shared_outputs.HEAD_START_SECONDS = choose, 1
"""


def test_result_goes_to_the_folder_whose_holder_has_ended_and_is_uploaded_once(tmp_path):
    first, second = both = read(*[start(tmp_path, 2, before=SECOND_ENDS_LATER) for _ in range(2)])
    assert first.folder == second.folder == "out" and len([*tmp_path.glob("out-*")]) == 1
    assert first.saved == second.saved and sorted(one.uploads for one in both) == [False, True]


@pytest.mark.soak
def test_lone_machine_is_the_stock_run(stock, tmp_path):
    (alone,) = read(start(tmp_path))
    assert (alone.samples, alone.hooks, alone.logs, alone.uploads) == (stock.samples, stock.hooks, stock.logs, True)
    assert alone.weights == pytest.approx(stock.weights, abs=1e-6)


@pytest.mark.soak
@pytest.mark.usefixtures("resumes")
def test_break_waits_for_the_steps_of_a_crashed_machine(stock, tmp_path):
    (survivor,) = read(*[start(tmp_path, 2, crash=23, push_to_hub=False) for _ in range(2)])
    (late,) = read(start(tmp_path, crash=23, push_to_hub=False))
    assert survivor.hooks == stock.hooks
    assert (late.samples, late.weights) == ([], survivor.saved)


@pytest.mark.soak
def test_resumed_loop_ends_within_an_epoch(stock, tmp_path):
    both = read(*[start(tmp_path, 2, resume=13, steps=27) for _ in range(2)])
    assert sorted(both[0].samples + both[1].samples) == sorted(stock.samples[19 + 6 : 38 + 14])
    assert all([hook[:3] for hook in one.hooks] == [hook[:3] for hook in stock.hooks[13:27]] for one in both)


@pytest.mark.soak
def test_machine_that_would_miss_a_switch_or_has_another_cache_stays_out(tmp_path):
    args = {"crash": 22, "pivot": 1}  # others would begin a new training; only the first machine crashes
    finish(start(tmp_path, resume=20, **args))
    assert "would miss what the loop sets at `epoch == args.pivot`" in finish(start(tmp_path, **args), code=1)[0]
    reseeded = change(tmp_path, "list(loader)", "torch.manual_seed(1) and list(loader)")
    assert "differs from this one in: changed.py" in finish(start(tmp_path, 1, reseeded, resume=20, **args), code=1)[0]


def test_other_cache_is_refused_while_a_machine_is_up(stock, tmp_path):
    def start_with(seed):
        return start(tmp_path, 2, seeded, before=f"import torch; torch.order = {seed}; ")

    seeded = change(tmp_path, "list(loader)", "torch.manual_seed(torch.order) and list(loader)")
    first = start_with(0)
    try:
        while not any(tmp_path.glob("run/live/heartbeats/*")):
            assert first.poll() is None
            time.sleep(0.1)
        assert re.search("Mismatch.*seed", finish(start_with(1), code=1)[0], re.S)
        one, other = read(first, start_with(0))
    finally:
        first.kill()
    assert sorted(one.samples + other.samples) == sorted(stock.samples)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("torch.manual_seed(args.seed)", "", "`cache[step]` was filled in a random order"),
        ("global_step // 10", "1", "doesn't fit its first epoch"),
        ("cache =", "own = torch.optim.lr_scheduler.StepLR(optimizer, 1); cache =", "scheduler that isn't prepared"),
        ("            scheduler.step()", "", "must step inside accumulate()"),
        ("time.sleep(0.02)", "if global_step == 5: warm = True", "runs only for this machine's steps"),
        ("global_step >= args.steps", "loss < 0", "changed.py, line 55: this `break` may be taken by one machine"),
    ],
)
def test_loop_that_would_be_wrong_is_stopped(old, new, message, tmp_path):
    assert message in finish(start(tmp_path, program=change(tmp_path, old, new)), code=1)[0]


PLAIN = """
import json, sys, time, accelerate, torch
from tqdm import tqdm

torch.manual_seed(0)
accelerator, model = accelerate.Accelerator(cpu=True), torch.nn.Linear(1, 1)
optimizer, loader = torch.optim.SGD(model.parameters(), 1e-4), torch.utils.data.DataLoader(torch.arange(11.0))
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
count, samples, hooks, bars = 100, [], [], []
for epoch in range(1, 4):
    bar = tqdm(loader)
    for index, batch in enumerate(bar):
        loss = samples.append(batch.item()) or time.sleep(0.02) or "trained"
        accelerator.backward(model(batch).square().sum()); optimizer.step(); scheduler.step()
        optimizer.zero_grad()
        count += 1
        hooks.append([epoch, index, count, loss, accelerator.sync_gradients, scheduler.get_last_lr()])
    bars.append(bar.n)
    loss = "evaluated"
print("seen:", json.dumps({"samples": samples, "hooks": hooks, "bars": bars, "weight": model.weight.item()}))
"""
ACCUMULATING = (
    PLAIN.replace("cpu=True", "cpu=True, gradient_accumulation_steps=3")
    .replace("accelerator.backward", "with accelerator.accumulate(model): accelerator.backward")
    .replace("count, samples", "scheduler = accelerator.prepare(scheduler)\ncount, samples")
)
IN_FUNCTION = PLAIN.replace("for epoch in range(1, 4):", "def train_epoch(epoch):\n    count = 0").replace(
    "print(", "for epoch in range(1, 4):\n    train_epoch(epoch)\nprint("
)
BY_EPOCH = IN_FUNCTION.replace("; scheduler.step()", "").replace("\nprint(", "\n    scheduler.step()\nprint(")


def test_late_machine_gets_the_rate_of_its_epoch(tmp_path, monkeypatch):
    (program := tmp_path / "plain.py").write_text(BY_EPOCH)
    (stock,) = read(ForkedPython([str(program)], **PIPES))
    program.write_text(BY_EPOCH.replace("count += 1", "count += 1; (epoch, index) == (3, 2) and sys.exit()"))
    finish(start(tmp_path, program=program))
    program.write_text(BY_EPOCH)
    monkeypatch.setenv("GRADIENTMAIL_CONTINUE_PREVIOUS", "1")
    (late,) = read(start(tmp_path, program=program))
    assert {(hook[0], *hook[-1]) for hook in late.hooks} == {(3, *stock.hooks[-1][-1])}


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("optimizer.step()", "optimizer.step(); scheduler.step()", "both once an epoch and with the batches"),
        ("count, samples", "warm = torch.optim.lr_scheduler.LinearLR(optimizer)\ncount, samples", "several schedulers"),
        ("scheduler.step()", "optimizer.step()", "isn't its optimizer's scheduler"),
    ],
)
def test_schedule_by_epochs_that_would_be_wrong_is_stopped(old, new, message, tmp_path):
    (program := tmp_path / "plain.py").write_text(BY_EPOCH.replace(old, new))
    assert message in finish(start(tmp_path, program=program), code=1)[0]


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("    train_epoch(epoch)\n", "    train_epoch(epoch)\n    [train_epoch(epoch)]\n", "called twice in an epoch"),
        ("    count = 0", "    global count", "`count` counts across the calls"),
        ("    train_epoch(epoch)\n", "    train_epoch(epoch)\n    if bars: break\n", "this `break`"),
        ("range(1, 4)", "[1, 2]", "this machine would train alone"),
    ],
)
def test_function_that_would_be_wrong_is_stopped(old, new, message, tmp_path):
    (program := tmp_path / "plain.py").write_text(IN_FUNCTION.replace(old, new))
    assert message in finish(start(tmp_path, program=program), code=1)[0]


@pytest.mark.parametrize(
    "text",
    [
        PLAIN.replace("enumerate(bar)", "enumerate(bar, start=1)"),
        IN_FUNCTION,
        pytest.param(ACCUMULATING, marks=pytest.mark.soak),
    ],
    ids=["plain", "function", "ragged"],
)
@pytest.mark.essential
def test_loop_that_counts_batches_sees_each_once(text, tmp_path):
    (program := tmp_path / "plain.py").write_text(text)
    (stock,) = read(ForkedPython([str(program)], **PIPES))
    first, second = read(start(tmp_path, 2, program), start(tmp_path, 2, program))
    assert first.samples and second.samples and sorted(first.samples + second.samples) == sorted(stock.samples)
    assert first.hooks == second.hooks == stock.hooks
    assert first.bars == [11] * 3 and first.weight == second.weight


def test_both_parts_of_a_mean_count_all_batches(tmp_path):
    text = PLAIN.replace("    bar =", "    total = size = 0\n    bar =").replace("bar.n", "total / size")
    text = text.replace("loss = samples", "size += len(batch); loss = samples").replace("count += 1", "total += 3")
    (program := tmp_path / "plain.py").write_text(text)
    first, second = read(start(tmp_path, 2, program), start(tmp_path, 2, program))
    assert first.samples and second.samples and first.bars == second.bars == [3] * 3


BEST = """
import contextlib, copy, json, os, pathlib, sys, accelerate, torch

def main(stop):
    accelerator, model = accelerate.Accelerator(cpu=True), torch.nn.BatchNorm1d(1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = torch.utils.data.DataLoader(torch.ones(8 * accelerator.num_processes, 1), 2)
    model, optimizer, loader, held_out = accelerator.prepare(model, optimizer, loader, copy.copy(loader))
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
    show = lambda state: [one.item() for one in state.values() if one.is_floating_point()]
    best, step = float("inf"), 0
    for epoch in range(4):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(batch).sum())
                optimizer.step(); scheduler.step(); optimizer.zero_grad()
            if accelerator.sync_gradients:
                step += 1
            step == stop and sys.exit()
        VALIDATION
                if accelerator.is_main_process and (loss := abs(step - 6.5)) < best:
                    best, at, state = loss, [epoch, step], copy.deepcopy(model.state_dict())
                    torch.save(state, "best.pt")
        accelerator.is_main_process and pathlib.Path(f"{epoch}.txt").write_text(str(stop))
    if accelerator.is_main_process:
        models = [*show(state), *show(torch.load("best.pt")), *show(model.state_dict())]
        print("seen:", json.dumps({"best": [best, at, step, scheduler.last_epoch], "models": models}))

with contextlib.suppress(SystemExit):  # a forked rank must return
    main(int(pathlib.Path("stop").read_text()))
"""
BEST_EPOCH = BEST.replace("VALIDATION", "with torch.no_grad():")
BEST_STEP = BEST.replace("VALIDATION", "    if step % 2 == 0 and list(held_out):")
BEST_SIMPLE = BEST_EPOCH.replace("accelerator.accumulate(model)", "torch.enable_grad()")


def run_best(folder, stop=0, **options):
    (folder / "stop").write_text(str(stop))
    return fork(folder, "import runpy; runpy.run_path('best.py')", **options)


def run_best_stock(folder, text):
    (folder / "best.py").write_text(text)
    (folder / "stop").write_text("0")
    return read(ForkedPython([str(folder / "best.py")], cwd=folder, **PIPES))[0]


@pytest.mark.parametrize(
    ("text", "stop", "ranks"),
    [(BEST_SIMPLE, 13, None), (BEST_EPOCH, 8, None), (BEST_STEP, 7, None), (BEST_EPOCH, 13, 2)],
    ids=["simple", "before the validation", "by steps", "ranks"],
)
@pytest.mark.usefixtures("resumes")
def test_late_machine_gets_the_best_model_in_a_file_and_a_variable(text, stop, ranks, tmp_path):
    stock = run_best_stock(tmp_path, text)
    assert "The loop was left" in run_best(tmp_path, stop, ranks=ranks).communicate(280)[1]
    for never in (-1, -2):  # the second one finds the job finished
        (tmp_path / "best.pt").unlink()
        (late,) = read(run_best(tmp_path, never, ranks=ranks))
        assert late.best == stock.best
        assert late.models == pytest.approx(stock.models, abs=1e-3)
        assert (tmp_path / "1.txt").read_text() == str(stop if stop > 8 else -1)


@pytest.mark.usefixtures("resumes")
def test_two_machines_and_a_late_one_have_one_best_model(tmp_path):
    (tmp_path / "best.py").write_text(BEST_STEP.replace('"best.pt"', 'f"{os.getpid()}.pt"'))
    (tmp_path / "stop").write_text("0")
    first, second = read(*[start(tmp_path, 2, tmp_path / "best.py") for _ in range(2)])
    assert first == second == read(start(tmp_path, 1, tmp_path / "best.py"))[0]


ADAPTER = """
import json, os, accelerate, torch

args, accelerator, step = json.loads(os.environ["BASE"]), accelerate.Accelerator(cpu=True), 0
torch.manual_seed(args["base"])
base, network = torch.nn.Linear(1, 1, dtype=getattr(torch, args["dtype"])).requires_grad_(False), torch.nn.Module()
network.shift = torch.nn.Parameter(torch.ones(4))
base.register_forward_hook(lambda module, inputs, output: output + network.shift)
optimizer, loader = torch.optim.SGD(network.parameters(), 0.01), torch.utils.data.DataLoader(torch.ones(4))
base, network, optimizer, loader = accelerator.prepare(base, network, optimizer, loader)
for epoch in range(1):
    for batch in loader:
        with accelerator.accumulate(network):
            accelerator.backward(base(batch.to(base.weight)).sum())
            optimizer.step()
        if accelerator.sync_gradients:
            step += 1
"""


def test_base_model_beside_its_adapter_is_compared(tmp_path, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_LEASE_TIMEOUT", "30")
    (program := tmp_path / "adapter.py").write_text(ADAPTER)

    def start_with(**base):  # as arguments, these would differ by themselves
        monkeypatch.setenv("BASE", json.dumps(base))
        return start(tmp_path, 2, program)

    first = start_with(base=0, dtype="float32")
    try:
        while not any(tmp_path.glob("run/live/*")) and first.poll() is None:
            time.sleep(0.05)
        assert "base model.0 (Linear" in finish(start_with(base=1, dtype="float32"), code=1)[0]
        finish(start_with(base=0, dtype="bfloat16"), first)
    finally:
        first.kill()


def test_loop_whose_session_is_in_another_file_runs_as_written(tmp_path):
    (tmp_path / "loop.py").write_text(SCRIPT.replace("backward(batch)", "backward(batch); session.step()"))
    program = """
import sys, accelerate, gradientmail_core, torch
sys.path.insert(0, ".")
import loop
loop.model = torch.nn.Linear(1, 1)
with gradientmail_core.Session(loop.model, mailbox="run") as loop.session:
    loop.loader = loop.session.split([torch.ones((), requires_grad=True)] * 3, epochs=2)
    loop.train(accelerate.Accelerator(cpu=True), 0)
"""
    assert "All 6 steps are merged" in finish(fork(tmp_path, program))[0]


SCRIPT = '''\
"""Its docstring."""
from __future__ import annotations
import multiprocessing, os, sys

def train(accelerator, step):
    for epoch in range(2):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(batch)
            if accelerator.sync_gradients:
                step += 1

def report():
    print("edited" * ("shared_loop" in train.__code__.co_varnames), __doc__, sys.argv[1:], sys.path[0] == os.getcwd())

if __name__ == "__main__":
    report()
    child = multiprocessing.get_context("spawn").Process(target=report)
    child.start(), child.join()
    raise ValueError
'''


@pytest.mark.parametrize("command", [["train.py"], pytest.param(["-m", "train"], marks=pytest.mark.soak)])
def test_edited_script_keeps_its_file_lines_and_surroundings(command, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    (printed,) = finish(launch(tmp_path, "--", "python", *command, "a", PYTHONDONTWRITEBYTECODE=""), code=1)
    assert printed.count("edited Its docstring. ['a'] True") == 2
    assert printed.count("@@ line 7 @@\n-for batch in loader:\n+for step, _, batch in shared_loop.enumerate(") == 1
    assert 'train.py", line 20, in <module>\n    raise ValueError' in printed
    assert (tmp_path / "train.py").read_text() == SCRIPT and not list(tmp_path.rglob("*.pyc"))
