"""Stop, change something, and start again under ``gradientmail run``."""

import re

import pytest

from gradientmail_core.hosts.options.variables import select_settings
from gradientmail_core.session.admin.download import download_model
from gradientmail_core.session.admin.forking import fork_run
from gradientmail_core.tools.cli import status
from gradientmail_core.tools.cli.main import run_command
from tests.core.launcher.commands import finish, fork, launch
from tests.core.launcher.test_trainings import CONTINUE, RESUME, SAMPLES, Process, count_steps
from tests.toys.plugins import PLUGINS

FINE_TUNING = """
import os, signal, sys, torch, transformers

class Count(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, **rest):
        print("trained")
        if state.global_step == 2:
            signal.raise_signal(signal.SIGTERM)

base, seed, batch = os.environ["BASE"], int(os.environ["SEED"]), int(os.environ["BATCH"])
torch.manual_seed(seed)
sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
transformers.LlamaModel(transformers.LlamaConfig(vocab_size=16, pad_token_id=0, **sizes)).save_pretrained(base)
torch.seed()
model = transformers.LlamaForSequenceClassification.from_pretrained(base)
args = transformers.TrainingArguments(
    f"out-{os.getpid()}", num_train_epochs=1, save_strategy="no", report_to=[], use_cpu=True,
    per_device_train_batch_size=batch, gradient_accumulation_steps=2 // batch,
)
if batch == 1:
    args.warmup_ratio = 0.0  # as in transformers 4
rows = [{"input_ids": [1, 2, 3 + row], "labels": row % 2} for row in range(10)]
transformers.Trainer(model, args, train_dataset=rows, callbacks=[Count()]).train()
"""
TUNED_AND_AVERAGED = """
import lightning, os, signal, torch
from lightning.pytorch import callbacks

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.batch_size = 2
    def training_step(self, batch, index):
        if self.current_epoch == 2 and self.trainer.ckpt_path is None:
            signal.raise_signal(signal.SIGTERM)
        return self.layer(batch).sum()
    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.arange(8.0)[:, None], self.batch_size)
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]

class Finder(callbacks.BatchSizeFinder):
    def scale_batch_size(self, trainer, module):
        module.batch_size = int(open("fits").read())

used = [Finder(), callbacks.StochasticWeightAveraging(0.01, 1), callbacks.ModelCheckpoint("out", "saved")]
trainer = lightning.Trainer(max_epochs=4, logger=False, enable_progress_bar=False, callbacks=used)
trainer.fit(Model(), ckpt_path="out/saved.ckpt" if os.path.exists("out/saved.ckpt") else None)
"""
FULL_DISK = """
import errno, sys
def refuse(event, args):
    if event == "open" and "command-trainings" in str(args[0]):
        raise OSError(errno.ENOSPC, "No space left on device")
sys.addaudithook(refuse)
"""


def start(tmp_path, name, trainer, **options):
    """All have one command, so only what they train tells them apart."""
    return Process(tmp_path / name, trainer, epochs=1, loads_best=False, **options)


@pytest.mark.parametrize("trainer", PLUGINS)
def test_other_data_begins_from_its_own_weights_and_the_first_training_is_kept(tmp_path, trainer):
    start(tmp_path, "first", trainer, ends_at=(0, 5)).finish(fails=True)
    refused = start(tmp_path, "refused", trainer, fold=1)
    refused.finish(fails=True)
    assert re.search(r"lost its machines .* in: data\.", refused.log.read_text())
    mended = start(tmp_path, "mended", trainer, fold=1, variables=RESUME)
    [record] = mended.finish()
    assert record.count("batch") == SAMPLES and not any(record.end["weights"][:SAMPLES])
    assert re.search(r"in: data\. .* --continue-previous", mended.log.read_text())
    assert mended.log.read_text().count("Joined the run") == 1 and "Left the run" not in mended.log.read_text()
    published = 4 if trainer == "lightning" else 5  # it drops the step that the signal has hit
    assert count_steps(start(tmp_path, "back", trainer, variables=RESUME).finish()) == [SAMPLES - published]
    assert "when it was stopped" not in mended.log.read_text()
    assert "when it was stopped" in (tmp_path / "back" / "log").read_text()


def test_readers_mean_the_training_that_was_joined_last(tmp_path, monkeypatch, capsys):
    def find_trained_fold(**choice):
        weights = max(download_model(tmp_path / "run", **choice).tensors.values(), key=lambda one: one.size)
        return 0 if weights.ravel()[:SAMPLES].any() else 1

    def render(report, *size):
        shown.append("stage-" in report.url)
        if len(shown) == 2:
            raise KeyboardInterrupt
        start(tmp_path, "back", "plain", variables=RESUME).finish()
        return ""

    shown = []
    start(tmp_path, "first", "plain", ends_at=(0, 5)).finish(fails=True)
    start(tmp_path, "other", "plain", fold=1, variables=RESUME).finish()
    monkeypatch.setattr(status, "render_report", render)
    monkeypatch.setattr(status, "REFRESH_SECONDS", 0.0)
    with pytest.raises(KeyboardInterrupt):
        run_command(["status", str(tmp_path / "run"), "--watch"])
    assert shown == [True, False]
    assert run_command(["status", str(tmp_path / "run")]) == 0 and "stage-" not in capsys.readouterr().out
    assert find_trained_fold() == find_trained_fold(step=SAMPLES) == 0
    assert count_steps(start(tmp_path, "finished", "plain", fold=1, variables=RESUME).finish()) == [0]
    assert find_trained_fold() == 1


def test_training_that_began_in_the_place_of_another_can_be_forked(tmp_path):
    start(tmp_path, "first", "plain").finish()
    start(tmp_path, "other", "plain", fold=1, ends_at=(0, 5)).finish(fails=True)
    (tmp_path / "fork").mkdir()
    fork_run(tmp_path / "run", tmp_path / "fork" / "run", step=5)
    assert count_steps(start(tmp_path / "fork", "next", "plain", fold=1).finish()) == [SAMPLES - 5]


def test_all_processes_of_a_loop_take_back_the_weights_of_the_wrong_run(tmp_path):
    start(tmp_path, "first", "plain").finish()
    [record] = start(tmp_path, "mended", "plain", fold=1, ranks=2).finish()
    assert all(record.end["weights"][SAMPLES : 2 * SAMPLES]) and not any(record.end["weights"][:SAMPLES])


def test_loop_of_several_processes_takes_the_handover_when_it_shows_its_data(tmp_path):
    start(tmp_path, "first", "plain", batch=2, ends_at=(0, 3)).finish(fails=True)
    replacement = start(tmp_path, "next", "plain", ranks=2)
    replacement.finish()
    assert "when it was stopped" in replacement.log.read_text()


def test_flag_becomes_a_variable_that_hosts_get(tmp_path):
    [output] = finish(launch(tmp_path, "--continue-previous", "--", "printenv", *CONTINUE))
    assert output.startswith("1\n") and CONTINUE.items() <= select_settings(CONTINUE).items()


def test_flag_continues_the_latest_training_with_other_data(tmp_path):
    start(tmp_path, "first", "plain", ends_at=(0, 5)).finish(fails=True)
    assert count_steps(start(tmp_path, "flag", "plain", fold=1, variables=CONTINUE).finish()) == [SAMPLES - 5]
    assert count_steps(start(tmp_path, "late", "plain", fold=1, variables=RESUME).finish()) == [0]


def test_other_settings_are_refused_only_while_a_machine_lives(tmp_path):
    first = start(tmp_path, "first", "plain", nodes=2, lease=3).wait_for("min_nodes")
    try:
        beside = start(tmp_path, "beside", "plain", rate=0.25)
        beside.finish(fails=True)
    finally:
        first.process.kill()
    first.finish(fails=True)
    assert "differs from this one in: learning_rate" in beside.log.read_text()
    assert count_steps(start(tmp_path, "after", "plain", rate=0.25, lease=3).finish()) == [SAMPLES]


def test_base_model_counts_but_not_its_folder_a_new_head_or_the_parts_of_the_batch(tmp_path, monkeypatch):
    def train(base, seed, batch, code=0):  # as arguments, these would all count
        for name, value in {"BASE": base, "SEED": seed, "BATCH": batch}.items():
            monkeypatch.setenv(name, str(value))
        return finish(fork(tmp_path, FINE_TUNING), code=code)[0]

    train("base", 0, 2, code=143)
    assert "in: initial weights" in train("base", 1, 2, code=1)
    replacement = train("moved", 0, 1)
    assert replacement.splitlines().count("trained") == 2


def test_schedulers_and_batches_that_callbacks_choose_are_no_settings(tmp_path):
    (tmp_path / "fits").write_text("4")
    first = fork(tmp_path, TUNED_AND_AVERAGED)
    first.communicate(timeout=280)
    assert (tmp_path / "out" / "saved.ckpt").exists()
    (tmp_path / "fits").write_text("2")
    assert "Start this machine with 4 samples" in finish(fork(tmp_path, TUNED_AND_AVERAGED), code=1)[0]
    (tmp_path / "fits").write_text("4")
    [replacement] = finish(fork(tmp_path, TUNED_AND_AVERAGED))
    assert "differs in" not in replacement and not list(tmp_path.glob("run/stage-*"))


def test_full_temporary_disk_does_not_end_the_training(tmp_path):
    machine = start(tmp_path, "full", "plain", prologue=FULL_DISK)
    assert count_steps(machine.finish()) == [SAMPLES] and "No space left" in machine.log.read_text()
