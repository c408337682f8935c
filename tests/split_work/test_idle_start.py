"""A start that trains no step destroys no file."""

import os
import shutil
import sys
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from gradientmail_core.session.outputs.earlier_files import EarlierFiles
from gradientmail_core.session.outputs.idle_start import IDLE_START
from gradientmail_core.utils.launch_environment import PROJECT_COPY
from tests.core.launcher.commands import finish, fork, launch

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
LOGGING = """
import os
log = open("out/log", "w")
print("head", file=log)
from gradientmail_core import Session
from gradientmail_core.session.outputs.idle_start import IDLE_START
from tests.simulator.node import ToyModel

if os.environ["ENDING"] == "refusal":
    IDLE_START.begin()
    raise RuntimeError
with Session(ToyModel(), split_work=True) as session:
    for step in session.split(range(3)):
        session.step()
        print(step, file=log)
assert not os.environ["ENDING"]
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


WRITERS = [write, replace, delete_first, clear_folder_first, copy_folder]
WRITERS += [write_list_and_write, write_and_clear_folder, use_torch, use_safetensors]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GRADIENTMAIL_RESUME", "1")
    monkeypatch.delattr(sys, "last_value", raising=False)
    Path("out").mkdir()


def read_files(folder="."):
    return {str(path): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def restart(save, *values, saved_at=END):
    """Return the bytes that the script reads back."""
    os.utime(MODEL, (saved_at, saved_at))
    IDLE_START.begin()
    save(*values)
    written = MODEL.read_bytes() if MODEL.exists() else None
    IDLE_START.end()
    return written


@pytest.mark.parametrize(("copy", "count"), [(".", 1), ("another project", 2)])
def test_host_keeps_earlier_files_only_outside_its_copy_of_the_project(copy, count, monkeypatch):
    monkeypatch.setenv(PROJECT_COPY, os.path.abspath(copy))
    MODEL.write_bytes(b"earlier")
    restart(MODEL.write_bytes, b"new")
    assert MODEL.read_bytes() == b"new" and len(read_files()) == count


@pytest.mark.parametrize("saved_at", [END, time.time() + END], ids=["past", "future"])
@pytest.mark.parametrize("save", WRITERS)
def test_new_file_gets_the_name_and_the_earlier_one_is_kept_once(save, saved_at, caplog):
    save(1)
    earlier = MODEL.read_bytes()
    restart(save, 2, saved_at=saved_at)
    new = restart(save, 2)
    files = read_files()

    assert files.pop("out/model") == new != earlier and [*files.values()] == [earlier]
    [message] = caplog.messages
    assert Path(*files).is_relative_to(message.rpartition(" ")[2].removesuffix("."))


@pytest.mark.parametrize("save", WRITERS)
def test_equal_content_leaves_nothing(save, caplog):
    save(1)
    restart(save, 1)

    assert sorted(Path().rglob("*")) == [MODEL.parent, MODEL] and not caplog.text


def test_no_kept_version_is_overwritten_or_copied():
    write(1)
    inode = MODEL.stat().st_ino
    restart(write, 2)
    restart(write, 3)

    assert read_files() == {"out/model": b"3", "out/.model.earlier": b"1", "out/.model.earlier-2": b"2"}
    assert os.stat("out/.model.earlier").st_ino == inode


def test_log_grows_and_a_rename_to_itself_changes_nothing(caplog):
    def append():
        with MODEL.open("a") as file:
            file.write("2")

    write(1)
    restart(append)
    restart(os.replace, MODEL, MODEL.absolute())

    assert read_files() == {"out/model": b"12"} and not caplog.text


def test_deleted_folder_is_kept(caplog):
    write(1)

    assert restart(shutil.rmtree, "out") is None
    assert read_files() == {".out.earlier/model": b"1"} and "kept as .out.earlier." in caplog.text


def test_folder_that_is_swapped_out_is_kept_under_its_last_name():
    write(1)
    restart(swap_folders, 2)

    assert read_files() == {"out/model": b"2", ".old.earlier/model": b"1"}


def test_copy_of_the_folder_has_an_unchanged_file_once():
    write(1)
    restart(lambda: (write(1), shutil.copytree("out", "copy")))

    assert read_files("copy") == {"copy/model": b"1"}


@pytest.mark.parametrize("save", WRITERS)
def test_exception_gives_the_earlier_file_its_name_back(save, monkeypatch):
    write(1)
    monkeypatch.setattr(sys, "last_value", OSError(), raising=False)
    restart(save, 2)

    assert read_files() == {"out/model": b"1"}


@pytest.mark.parametrize("save", ["write", "clear_folder_first"])
def test_kill_loses_nothing(tmp_path, save):
    write(1)
    program = f"from {__name__} import *; restart(lambda: ({save}('half'), os.kill(os.getpid(), 9)))"
    finish(fork(tmp_path, program), code=-9)
    restart(write, 2)

    assert MODEL.read_text() == "2" and sorted(read_files().values()) == [b"1", b"2", b"half"]


def test_replay_leaves_the_file_in_place_if_the_job_turns_out_to_be_over(caplog):
    write(1)
    files = EarlierFiles()
    files.protect()
    restart(lambda: (write(2), files.release()))

    assert read_files() == {"out/model": b"1"} and not caplog.text


@pytest.mark.long
@pytest.mark.parametrize("best", [[], ["best"]])
def test_finished_loop_keeps_its_average_and_saves_a_deleted_model(tmp_path, best):
    finish(fork(tmp_path, LOOP, "--lr", 1, *best))
    average = torch.load("average.pt")
    Path("model.pt").unlink()
    [output] = finish(fork(tmp_path, LOOP, "--lr", 1, *best))

    assert torch.load(".average.pt.earlier") == average > torch.load("average.pt")
    assert ".average.pt.earlier" in output and "model.pt" not in output and Path("model.pt").exists()


@pytest.mark.long
def test_finished_training_gets_its_name_back_from_another_one(tmp_path):
    def train(rate):
        finish(fork(tmp_path, LOOP, "--lr", rate))
        time.sleep(0.1)  # a process's start is known only roughly
        return torch.load("model.pt")["bias"].item()

    first, second, *again = map(train, [1, 2, 1, 2])

    assert first != second and again == [first, second]


def start_with_log(ending):
    """Run ``LOGGING`` in a new Python, which reports exceptions as usual. Return the files, without the run's."""
    Path("train.py").write_text(LOGGING)
    process = launch(".", "--", sys.executable, "train.py", ENDING=ending)
    finish(process, code=1 if ending else 0)
    return read_files("out")


@pytest.mark.long
def test_log_that_is_opened_before_the_training_is_kept():
    write("of another program", Path("out/log"))
    log = b"head\n0\n1\n2\n"

    assert start_with_log("") == {"out/log": log}
    assert start_with_log("refusal") == start_with_log("exception") == {"out/log": log}
    files = start_with_log("")
    assert files["out/.log.earlier"] == log != files["out/log"]


def test_mlx_keeps_a_result():
    mx = pytest.importorskip("mlx.core")
    path = Path("out/adapters.safetensors")
    mx.save_safetensors(str(path), {"weight": mx.ones(1)})
    earlier = path.read_bytes()
    os.utime(path, (END, END))
    IDLE_START.begin()
    mx.save_safetensors(str(path), {"weight": mx.zeros(1)})
    IDLE_START.end()

    assert Path("out/.adapters.safetensors.earlier").read_bytes() == earlier != path.read_bytes()


@pytest.mark.long
@pytest.mark.parametrize("script", [TRAINER, LIGHTNING], ids=["Trainer", "Lightning"])
def test_finished_trainer_loses_no_file(tmp_path, script):
    finish(fork(tmp_path, script))
    files = read_files("out")
    [output] = finish(fork(tmp_path, script))
    hidden = [path.name for path in Path("out").rglob(".*")]

    assert files.keys() <= read_files("out").keys() and {*files.values()} <= {*read_files("out").values()}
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
