"""Unchanged trainers share their job under ``gradientmail run``, and nothing else trains."""

import json
import os
import re

import pytest

from gradientmail_core.tools.selftest.job import Trained, find_fault
from tests.core.launcher.commands import finish, fork, launch, make_environment
from tests.tiny_pretrained import save_tiny_model

pytestmark = pytest.mark.slow

TWO = ("--min-nodes=2", "--prefer=speed", "--")
JOB = """
import json, multiprocessing, os, sys
from gradientmail_core.tools.selftest import torch_job as job
multiprocessing.set_start_method("fork", force=True)
trainer, *_, name = sys.argv[1:]
job.find_spec = lambda package: trainer == "transformers"
job.BATCH = 4 * job.BATCH // int(os.environ.get("WORLD_SIZE", 1))  # a quarter of the steps
job.RATE *= 4
trained = job.train("cpu", name)
with open(f"{name}{os.environ.get('RANK', '')}.json", "w") as file:
    json.dump(trained, file)
"""
MODELS = """
import importlib, os, sys, torch, transformers
from gradientmail_core import Session
from gradientmail_core.tools.selftest.torch_job import NextWord
from gradientmail_hf import GradientMailCallback
from gradientmail_lightning import GradientMailStrategy

pl = importlib.import_module(sys.argv[1] if sys.argv[1:] else "lightning.pytorch")
model, rows = NextWord(), [{"number": number} for number in range(24)]
loader, optimizer = torch.utils.data.DataLoader(rows, 8), torch.optim.SGD(model.parameters())

class Module(pl.LightningModule):
    lr = 0.1
    def training_step(self, batch):
        return self.model(**batch)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.lr)

class Own(pl.strategies.SingleDeviceStrategy):
    def __init__(self, word):
        super().__init__()
        self.word = word
    def on_train_start(self):
        said.append(self.word)

module, said = Module(), []
module.model = model

def hf():
    arguments = transformers.TrainingArguments("out", max_steps=3, use_cpu=True, save_strategy="no", report_to=[])
    return transformers.Trainer(model, arguments, train_dataset=rows)

def lightning(**options):
    return pl.Trainer(accelerator="cpu", max_epochs=1, logger=False, enable_checkpointing=False, **options)

def loop(batches):
    for batch in batches:
        model(**batch)["loss"].backward()
        try:
            optimizer.step()
        except Exception:
            continue
        print("stepped")
"""
QUICK_START = """
import atexit, gc, importlib.util
gc.disable()
atexit.register(gc.freeze)
find_spec = importlib.util.find_spec
importlib.util.find_spec = lambda name, package=None: None if name in {unused} else find_spec(name, package)
"""
SESSION = "s = Session(model, mailbox=os.environ['GRADIENTMAIL_MAILBOX']).attach(optimizer)\n"


def hasten_start(folder, *unused):
    """Return a ``PYTHONPATH`` with which new interpreters collect no garbage, and don't detect ``unused`` packages."""
    (site := folder / "site").mkdir()
    (site / "sitecustomize.py").write_text(QUICK_START.format(unused=unused))
    return os.pathsep.join([str(site), make_environment()["PYTHONPATH"]])


def read_trained(folder, name):
    return Trained(*json.loads((folder / f"{name}.json").read_text()))


def count_steps(output):
    """The steps that a node has trained of each of its jobs."""
    return [int(steps) for steps in re.findall(r"This machine trained (?:all )?(\d+)", output)]


@pytest.mark.parametrize("trainer", ["transformers", "lightning"])
@pytest.mark.essential
def test_two_nodes_share_an_unchanged_script(tmp_path, trainer):
    output, _ = finish(*(fork(tmp_path, JOB, trainer, "--node", name, nodes=2) for name in "ab"))
    assert find_fault(read_trained(tmp_path, "a"), read_trained(tmp_path, "b")) is None
    assert "no effect" not in output


@pytest.mark.soak
@pytest.mark.parametrize("start", ["torchrun --nproc-per-node=2 --master-port=29617", "accelerate launch --cpu"])
def test_processes_of_other_launchers_are_one_node(tmp_path, start, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")  # one node has the script in a file
    (tmp_path / "job.py").write_text(JOB)
    first = launch(tmp_path, *TWO, *start.split(), "job.py", "transformers", "a", GLOO_SOCKET_IFNAME="lo")
    finish(first, fork(tmp_path, JOB, "transformers", "b", nodes=2))
    ranks = [read_trained(tmp_path, path.stem) for path in tmp_path.glob("a*.json")]
    node = ranks[-1]._replace(samples=[sample for rank in ranks for sample in rank.samples])
    assert find_fault(node, read_trained(tmp_path, "b")) is None


@pytest.mark.soak
@pytest.mark.parametrize("strategy", ["auto", "ddp_spawn"])
def test_processes_of_lightning_are_one_node(tmp_path, strategy):
    fit = f"if __name__ == '__main__': lightning(devices=2, strategy={strategy!r}).fit(module, loader)"
    (tmp_path / "job.py").write_text(MODELS + fit)
    (output,) = finish(launch(tmp_path, "--", "python", "job.py", GLOO_SOCKET_IFNAME="lo"))
    assert count_steps(output) == [2]


def test_trl_sft(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "train.jsonl").write_text("".join(f'{{"text": "{n} and {n + 1}"}}\n' for n in range(48)))
    words = ["--model_name_or_path", save_tiny_model(tmp_path / "model"), "--dataset_name=data", "--output_dir=out"]
    words += ["--use_cpu", "--bf16=false", "--max_steps=6", "--report_to=none"]
    variables = {"HF_HOME": str(tmp_path / "cache"), "PYTHONPATH": hasten_start(tmp_path, "sklearn", "scipy")}
    (output,) = finish(launch(tmp_path, "--", "trl", "sft", *words, **variables))
    assert count_steps(output) == [6] and (tmp_path / "out" / "model.safetensors").exists()
    assert "without joining" not in output


def test_mlx_lm_lora(tmp_path):
    bases = pytest.importorskip("tests.mlx.bases")
    bases.make_base(tmp_path)
    own_line = "from gradientmail_mlx.lora import main; raise SystemExit(main())"
    first, second = (bases.command(tmp_path, name, "--train", "--iters=12") for name in "ab")
    launched = launch(tmp_path, *TWO, "mlx_lm.lora", *first, PYTHONPATH=hasten_start(tmp_path, "torch"))
    outputs = finish(launched, fork(tmp_path, own_line, *second, nodes=2))
    assert sum(count_steps("".join(outputs))) == 12
    assert len({(tmp_path / name / "adapters.safetensors").read_bytes() for name in "ab"}) == 1


@pytest.mark.parametrize(
    ("lines", "jobs"),
    [
        ("t = hf(); t.add_callback(GradientMailCallback()); t.train()", 1),
        ("lightning(strategy=GradientMailStrategy()).fit(module, loader)", 1),
        (SESSION + "loop(s.split(loader, epochs=1)); s.close()", 1),
        ("hf().train(); hf().train()", 2),
        ("lightning().fit(module, loader); lightning().fit(module, loader)", 2),
        ("lightning(strategy=Own('kept')).fit(module, loader); assert said == ['kept']", 1),
        ("t = lightning(); pl.tuner.Tuner(t).lr_find(module, loader, num_training=3); t.fit(module, loader)", 1),
        ("for p in model.parameters(): p.grad = torch.zeros_like(p)\noptimizer.step(); hf().train()", 1),
    ],
    ids=["callback", "strategy", "session", "two trainers", "two fits", "subclass", "tuner", "empty step"],
)
def test_each_training_joins_once(tmp_path, lines, jobs):
    assert count_steps(*finish(fork(tmp_path, MODELS + lines))) == [3] * jobs


def test_other_package_of_lightning(tmp_path):
    assert count_steps(*finish(fork(tmp_path, MODELS + "lightning().fit(module, loader)", "pytorch_lightning"))) == [3]


@pytest.mark.parametrize(
    ("lines", "advice"),
    [
        ("loop(loader)", ".attach(optimizer)"),
        ("t = hf(); t._inner_training_loop = lambda **_: loop(loader); t.train()", ".attach(optimizer)"),
        ("import mlx.optimizers as o; o.SGD(1).apply_gradients({}, {}); print('stepped')", "session.step()"),
        ("t = lightning(); t.strategy.__class__ = pl.strategies.FSDPStrategy; t.fit(module)", "ModelParallelStrategy"),
    ],
    ids=["plain", "inside a trainer", "mlx", "fsdp"],
)
def test_other_loops_make_no_step(tmp_path, lines, advice):
    (output,) = finish(fork(tmp_path, MODELS + lines), code=1)
    assert advice in output and "stepped" not in output


SPLITS = """
import datasets, numpy, sklearn.model_selection, torch.utils.data
rows = list(range(30))
for seed in (1, 2, 1, None):
    print(
        list(datasets.Dataset.from_dict({"a": rows}).shuffle().train_test_split(9)["test"]["a"]),
        sklearn.model_selection.train_test_split(rows)[1],
        torch.utils.data.random_split(rows, [21, 9])[1].indices,
        set("some labels"),
        sep="\\n",
    )
    numpy.random.seed(seed), torch.manual_seed(seed or 0)
"""


@pytest.mark.soak
def test_machines_split_their_data_alike_and_seeds_still_count(tmp_path):
    outputs = finish(*(launch(tmp_path, "--", "python", "-c", SPLITS) for _ in range(2)))
    first, second = (output.splitlines()[:16] for output in outputs)
    assert first == second and first[4:7] == first[12:15] and not {*first[4:7]} & {*first[8:11]}
