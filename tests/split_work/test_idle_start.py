"""A start that trains no step destroys no file."""

import os
import shutil
import sys
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from gradientmail_core.session.outputs.files_set_aside import put_back_after_kill
from gradientmail_core.session.outputs.idle_start import IDLE_START, SavingTime
from tests.core.launcher.commands import finish, fork

END = 1_000_000
MODEL = Path("out/model")
LOOP = """
import sys, torch
from gradientmail_core import Session

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), float(sys.argv[2]))
best = 0
options = {"best": "best"} if "best" in sys.argv else {}
loader = Session(model, split_work=True).attach(optimizer).split("abcd", epochs=2, **options)
average = 0.0
for _ in loader.epochs():
    for _ in loader:
        model(torch.ones(1)).backward()
        optimizer.step()
        average += 1
torch.save(model.state_dict(), "model.pt")
torch.save(average, "average.pt")
"""
TRAINER = """
import torch, transformers

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

torch.manual_seed(0)
args = transformers.TrainingArguments("out", max_steps=4, report_to=[], use_cpu=True, disable_tqdm=True)
trainer = transformers.Trainer(Model(1, 1), args, train_dataset=[{"x": [1.0]}] * 32)
trainer.save_metrics("train", trainer.train().metrics)
trainer.save_model()
"""
LIGHTNING = """
import lightning, torch

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

torch.manual_seed(0)
trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", logger=False, default_root_dir="out")
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(4, 1)))
trainer.save_checkpoint("out/final.ckpt")
"""


def write(value, path=MODEL):
    path.parent.mkdir(exist_ok=True)
    path.write_text(str(value))


def replace(value):
    write(value, Path("draft"))
    os.replace("draft", MODEL)


def delete_first(value):
    MODEL.unlink(missing_ok=True)
    write(value)


def clear_folder_first(value):
    shutil.rmtree("out", ignore_errors=True)
    write(value)


def copy_folder(value):
    write(value, Path("draft/model"))
    shutil.copytree("draft", "out", dirs_exist_ok=True)
    shutil.rmtree("draft")


def swap_folders(value):
    write(value, Path("draft/model"))
    os.rename("out", "old")
    os.rename("draft", "out")
    shutil.rmtree("old")


def write_list_and_write(value):
    write(1)
    os.listdir("out")
    write(value)


def write_and_clear_folder(value):
    write(0)
    clear_folder_first(value)


def use_torch(value):
    torch.save(value, MODEL)


def use_safetensors(value):
    save_file({"weight": torch.tensor(value)}, MODEL)


WRITERS = [write, replace, delete_first, clear_folder_first, copy_folder, swap_folders]
WRITERS += [write_list_and_write, write_and_clear_folder, use_torch, use_safetensors]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delattr(sys, "last_value", raising=False)
    Path("out").mkdir()


def read_files(folder="."):
    return {str(path): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def restart(save, *values, saved_at=END):
    """Return the bytes that the script reads back."""
    os.utime(MODEL, (saved_at, saved_at))
    IDLE_START.begin(SavingTime(END, END + 60))
    save(*values)
    written = MODEL.read_bytes() if MODEL.exists() else None
    IDLE_START.end()
    return written


@pytest.mark.parametrize("save", WRITERS)
def test_result_stays_and_the_new_version_is_named_once(save, caplog):
    save(1)
    earlier = MODEL.read_bytes()
    restart(save, 2)
    new = restart(save, 2)

    assert new != earlier and read_files() == {"out/model": earlier, "out/.model.restart": new}
    assert "out/model stays as it was. This start's is .model.restart." in caplog.text


@pytest.mark.parametrize("save", WRITERS)
def test_equal_content_leaves_nothing(save, caplog):
    save(1)
    restart(save, 1)

    assert sorted(Path().rglob("*")) == [MODEL.parent, MODEL] and not caplog.text


@pytest.mark.parametrize("saved_at", [END - 1, END + 61])
@pytest.mark.parametrize("save", WRITERS)
def test_file_of_another_time_is_renewed_and_kept(save, saved_at, caplog):
    save(1)
    earlier = MODEL.read_bytes()
    new = restart(save, 2, saved_at=saved_at)
    files = read_files()

    assert files.pop("out/model") == new and [*files.values()] == [earlier]
    assert any(f"is now {part}." in caplog.text for part in Path(*files).parts)


def test_earlier_file_is_not_copied():
    write(1)
    inode = MODEL.stat().st_ino
    restart(write, 2)

    assert MODEL.stat().st_ino == inode


def test_half_written_file_is_completed_and_a_log_grows(caplog):
    def append():
        with MODEL.open("a") as file:
            file.write("3")

    write(1)
    restart(write, 12)
    restart(append)

    assert read_files() == {"out/model": b"123"} and not caplog.text


def test_deleted_result_comes_back(caplog):
    write(1)

    assert restart(shutil.rmtree, "out") is None
    assert read_files() == {"out/model": b"1"} and "out/model stays" in caplog.text


def test_copy_of_the_folder_has_an_unchanged_file_once():
    write(1)
    restart(lambda: (write(1), shutil.copytree("out", "copy")))

    assert read_files("copy") == {"copy/model": b"1"}


def test_crash_leaves_the_earlier_file_in_place(monkeypatch):
    write(1)
    monkeypatch.setattr(sys, "last_value", OSError(), raising=False)
    restart(write, "half", saved_at=END - 1)

    assert read_files() == {"out/model": b"1", "out/.model.restart": b"half"}


@pytest.mark.parametrize("save", ["write", "clear_folder_first"])
def test_kill_loses_nothing(tmp_path, save):
    write(1)
    program = f"from {__name__} import *; restart(lambda: ({save}('half'), os.kill(os.getpid(), 9)))"
    finish(fork(tmp_path, program), code=-9)
    put_back_after_kill()

    assert MODEL.read_text() == "1" and sorted(read_files().values()) == [b"1", b"half"]


@pytest.mark.long
@pytest.mark.parametrize("best", [[], ["best"]])
def test_finished_loop_keeps_its_average_and_saves_a_deleted_model(tmp_path, best):
    finish(fork(tmp_path, LOOP, "--lr", 1, *best))
    average = torch.load("average.pt")
    Path("model.pt").unlink()
    [output] = finish(fork(tmp_path, LOOP, "--lr", 1, *best))

    assert torch.load("average.pt") == average > torch.load(".average.pt.restart")
    assert "average.pt stays" in output and "model.pt" not in output and Path("model.pt").exists()


@pytest.mark.long
def test_finished_training_gets_its_name_back_from_another_one(tmp_path):
    def train(rate):
        finish(fork(tmp_path, LOOP, "--lr", rate))
        time.sleep(0.1)  # a process's start is known only roughly
        return torch.load("model.pt")["bias"].item()

    first, second, *again = map(train, [1, 2, 1, 2])

    assert first != second and again == [first, second]


def test_mlx_keeps_a_result():
    mx = pytest.importorskip("mlx.core")
    path = Path("out/adapters.safetensors")
    mx.save_safetensors(str(path), {"weight": mx.ones(1)})
    earlier = path.read_bytes()
    os.utime(path, (END, END))
    IDLE_START.begin(SavingTime(END, END))
    mx.save_safetensors(str(path), {"weight": mx.zeros(1)})
    IDLE_START.end()

    assert path.read_bytes() == earlier and len(read_files()) == 2


@pytest.mark.long
@pytest.mark.parametrize("script", [TRAINER, LIGHTNING], ids=["Trainer", "Lightning"])
def test_finished_trainer_changes_no_file(tmp_path, script):
    finish(fork(tmp_path, script))
    files = read_files("out")
    [output] = finish(fork(tmp_path, script))
    hidden = [path.name for path in Path("out").rglob(".*")]

    assert files.items() <= read_files("out").items()
    assert hidden and all(name in output and "safetensors" not in name for name in hidden)


@pytest.mark.long
@pytest.mark.parametrize("saving", ['save_strategy="epoch"', "save_steps=2"])
def test_trainer_after_the_end_writes_the_last_checkpoint_and_can_go_on_from_it(tmp_path, saving):
    script = TRAINER.replace("max_steps=4", f"max_steps=4, {saving}")
    finish(fork(tmp_path, script))
    weights = Path("out/checkpoint-4/model.safetensors").read_bytes()
    shutil.rmtree("out")
    Path("out/checkpoint-1").mkdir(parents=True)

    finish(fork(tmp_path, script.replace("max_steps=4", "max_steps=4, save_total_limit=1")))
    assert Path("out/checkpoint-4/model.safetensors").read_bytes() == weights and Path("out/checkpoint-1").exists()

    longer = script.replace("max_steps=4", "max_steps=6").replace("train()", "train(resume_from_checkpoint=True)")
    [output] = finish(fork(tmp_path, longer))
    assert "trained 2 " in output and "All 6 steps are merged" in output


@pytest.mark.long
@pytest.mark.parametrize("options", ["", "save_last=True", "every_n_train_steps=2, monitor='step', mode='max'"])
def test_lightning_after_the_end_writes_the_last_checkpoint_and_can_go_on_from_it(tmp_path, options):
    callbacks = f"callbacks=[lightning.pytorch.callbacks.ModelCheckpoint({options})]"
    script = LIGHTNING.replace("logger=False", f"logger=False, {callbacks}")
    last = Path("out/checkpoints/epoch=1-step=8.ckpt")
    finish(fork(tmp_path, script))
    names, stock = sorted(os.listdir(last.parent)), torch.load(last)
    shutil.rmtree("out")

    finish(fork(tmp_path, script))
    assert sorted(os.listdir(last.parent)) == names
    for key in ("state_dict", "epoch", "global_step"):
        torch.testing.assert_close(torch.load(last)[key], stock[key], rtol=0, atol=0)

    longer = script.replace("max_epochs=2", "max_epochs=3").replace("1)))", f"1)), ckpt_path={str(last)!r})")
    [output] = finish(fork(tmp_path, longer))
    assert "trained 4 " in output and "All 12 steps are merged" in output
