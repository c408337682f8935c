"""A command with other paths, flags, code or adapters meets a stored training, and the terminal says what follows."""

import re
import time

import pytest

from tests.core.launcher.commands import finish, fork

STEPS = 8
SCRIPT = """
import argparse, json, os, pathlib, signal, torch, transformers

parser = argparse.ArgumentParser()
for name in ("rows", "keep_in", "logs", "slot"):
    parser.add_argument(f"--{name}")
for name, default in {"num_workers": 0, "batch_size": 2}.items():
    parser.add_argument(f"--{name}", type=int, default=default)
options = parser.parse_args()
if options.logs:
    os.makedirs(options.logs, exist_ok=True)
    pathlib.Path(options.logs, "log.txt").write_text(str(os.getpid()))

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Count(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, **rest):
        if state.is_world_process_zero:
            print("trained")
        if state.global_step == 2 and os.path.exists("preempted"):
            signal.raise_signal(signal.SIGTERM)

rows = [{"x": [float(row)]} for row in json.loads(pathlib.Path(options.rows, "rows.json").read_text())]
args = transformers.TrainingArguments(
    options.keep_in, num_train_epochs=1, save_strategy="no", report_to=[], use_cpu=True, disable_tqdm=True,
    per_device_train_batch_size=options.batch_size, dataloader_num_workers=options.num_workers,
)
transformers.Trainer(Model(1, 1), args, train_dataset=rows, callbacks=[Count()]).train()
"""
MLX_SCRIPT = """
import pathlib, sys
import mlx.core as mx, mlx.nn, mlx.optimizers
from mlx_lm.tuner import trainer

model = mlx.nn.Module()
model.lora_b = mx.zeros(4)
if "--resume-adapter-file" in sys.argv:
    model.load_weights(sys.argv[-1])
pathlib.Path("adapters").mkdir(exist_ok=True)
args = trainer.TrainingArgs(batch_size=1, iters=4, adapter_file="adapters/adapters.safetensors")
loss = lambda model, *_: (-model.lora_b.sum(), mx.array(1))
class Stop(trainer.TrainingCallback):
    def on_train_loss_report(self, report):
        if report["iteration"] == 2 and pathlib.Path("preempted").exists():
            model.save_weights(args.adapter_file)
            raise KeyboardInterrupt
args.steps_per_report = 1
trainer.train(model, mlx.optimizers.SGD(1.0), [([1, 2], 0)] * 4, None, args, loss, training_callback=Stop())
print("result", round(model.lora_b.mean().item()))
"""


@pytest.fixture
def start(tmp_path):
    def start(*arguments, before="", rows="data", **options):
        program = f"import os, runpy; {before}\nrunpy.run_path('train.py')"
        return fork(tmp_path, program, "--rows", rows, *arguments, **options)

    (tmp_path / "train.py").write_text(SCRIPT)
    for name in ("data", "copy"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "rows.json").write_text(str(list(range(2 * STEPS))))
    return start


def count_steps(output):
    return output.splitlines().count("trained")


def preempt(folder, start):
    (folder / "preempted").touch()
    finish(start(), code=143)
    (folder / "preempted").unlink()


@pytest.mark.long
def test_replacement_with_other_paths_workers_and_processes_continues(tmp_path, start):
    preempt(tmp_path, lambda: start("--keep_in", tmp_path / "out", "--logs", "logs", "--batch_size", 2))
    machine = ("--keep_in", tmp_path / "scratch", "--logs", "logs", "--num_workers", 1, "--batch_size", 1)
    [output] = finish(start(*machine, rows=tmp_path / "copy", ranks=2))
    assert count_steps(output) == STEPS - 3 and not list(tmp_path.glob("run/stage-*"))


@pytest.mark.long
def test_edited_script_is_named_and_each_remedy_works(tmp_path, start):
    def train(edit, code=0, **variables):
        (tmp_path / "train.py").write_text(f"{SCRIPT}# {edit}")
        before = f"os.environ.update({ {f'GRADIENTMAIL_{name}': value for name, value in variables.items()} })"
        return finish(start("--logs", "logs", before=before), code=code)[0]

    preempt(tmp_path, lambda: start("--logs", "logs"))
    assert re.search(r"has lost its machines at step 3 of 8, .* in: train.py", train("mended", code=1))
    assert count_steps(train("mended", CONTINUE_PREVIOUS="1")) == STEPS - 3
    assert count_steps(train("mended", RESUME="1")) == 0
    mailbox = re.search(r"another mailbox, for example `gradientmail run (\S+)", train("mended", code=1))[1]
    assert count_steps(train("mended", MAILBOX=mailbox)) == STEPS

    assert count_steps(train("saves elsewhere")) == STEPS
    output = train("saves otherwise", CONTINUE_PREVIOUS="1")
    assert count_steps(output) == 0 and "has finished before" in output


@pytest.mark.long
def test_unknown_flag_joins_a_running_training_only_if_that_is_meant(tmp_path, start, monkeypatch):
    first = start("--slot", 0, "--keep_in", "out", nodes=2)
    while first.poll() is None and not any(tmp_path.glob("run/live/heartbeats/*")):
        time.sleep(0.1)
    other = ("--slot", 1, "--keep_in", "out")
    assert "differs from this one in: --slot." in finish(start(*other, nodes=2), code=1)[0]

    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")
    outputs = finish(start(*other, nodes=2), first)
    assert sum(map(count_steps, outputs)) == STEPS and not list(tmp_path.glob("run/stage-*"))


@pytest.mark.long
def test_mlx_lm_trains_a_finished_adapter_further_and_continues_an_unfinished_one(tmp_path, monkeypatch):
    pytest.importorskip("mlx_lm")
    resume = ("--resume-adapter-file", "adapters/adapters.safetensors")
    assert "result 4" in finish(fork(tmp_path, MLX_SCRIPT))[0]
    [further] = finish(fork(tmp_path, MLX_SCRIPT, *resume))
    assert "result 8" in further

    (tmp_path / "preempted").touch()
    fork(tmp_path, MLX_SCRIPT, *resume).communicate(timeout=280)
    (tmp_path / "preempted").unlink()
    monkeypatch.setenv("GRADIENTMAIL_RESUME", "1")
    assert "result 12" in finish(fork(tmp_path, MLX_SCRIPT, *resume))[0]
