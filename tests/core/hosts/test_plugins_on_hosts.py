"""Each plugin starts a host from a script that runs with plain ``python``."""

import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from gradientmail_core import Session
from gradientmail_core.session.admin.download import download_model

pytestmark = pytest.mark.slow

MODULE = """
import os, traceback
import lightning, torch, transformers

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = transformers.AutoModelForCausalLM.from_pretrained("model").train()

    def training_step(self, batch):
        is_trial = any(frame.filename.endswith("torch_trial.py") for frame in traceback.extract_stack())
        with open(os.devnull if is_trial else "trained.txt", "a") as notes:
            notes.write("".join(f"{row[0]}\\n" for row in batch.tolist()))
        return self.model(batch, labels=batch).loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-3)
"""
CLI = """
import torch
from lightning.pytorch.cli import LightningCLI
from lightning_module import Module
import gradientmail_lightning

class WithData(Module):
    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.arange(1, 49)[:, None].repeat(1, 6), 2, shuffle=True)

LightningCLI(WithData).model.model.save_pretrained("out")
"""
CONFIG = f"""
trainer:
  max_epochs: 1
  accelerator: cpu
  strategy:
    class_path: gradientmail_lightning.GradientMailStrategy
    init_args:
      min_nodes: 2
      "on":
        names: gpu-2
        python: {sys.prefix}
"""


@pytest.fixture(autouse=True)
def _project(lab, user):
    import transformers

    lab.add("gpu-2", has_network=True).configure(MLX_DISABLE_COMPILE="1", ACCELERATE_USE_CPU="true")
    sizes = {"vocab_size": 128, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes))
    model.save_pretrained(user.project / "model")
    user.write("train.py", Path(__file__).with_name("plugin_script.py").read_text())
    user.write("lightning_module.py", MODULE)


def train(lab, user, *words):
    variables = {"MLX_DISABLE_COMPILE": "1", "OMP_NUM_THREADS": "1", "ACCELERATE_USE_CPU": "true"}
    output = user.start(*words, **variables).finish()

    assert output.count("gpu-2: starts the script") == 1 and " on gpu-2." in output and not lab.find_leftovers()
    folders = user.project, user.find_copy("gpu-2")
    here, there = ((folder / "trained.txt").read_text().split() for folder in folders)
    assert here and there and len(here + there) == len({*here, *there}) == 48
    saved, on_host = (load_file(folder / "out/model.safetensors") for folder in folders)
    pretrained = load_file(user.project / "model/model.safetensors")
    assert all(np.array_equal(saved[name], on_host[name]) for name in pretrained)
    assert not np.array_equal(saved["lm_head.weight"], pretrained["lm_head.weight"])


@pytest.mark.essential
@pytest.mark.parametrize("trainer", ["hf", "lightning", "mlx"])
def test_one_line_shares_the_job(lab, user, trainer):
    if trainer == "mlx":
        pytest.importorskip("mlx_lm")
    train(lab, user, "python", "train.py", trainer)


def test_host_follows_the_stored_run_with_separate_steps(lab, user):
    import transformers

    model = transformers.AutoModelForCausalLM.from_pretrained(user.project / "model")
    Session(model, mailbox=user.project / "runs/1", split_work=False, callbacks=()).join().close()
    output = user.start("python", "train.py", "hf", 'run={"mailbox": "runs/1"}', ACCELERATE_USE_CPU="true").finish()

    assert "has split_work=False" in output and "2 machines took part" in output and "gpu-2: finished" in output
    assert download_model(user.project / "runs/1").job_steps is None and not lab.find_leftovers()


@pytest.mark.soak
def test_yaml_of_lightning_cli_names_the_hosts(lab, user):
    user.write("cli.py", CLI)
    user.write("hosts.yaml", CONFIG)
    train(lab, user, "python", "cli.py", "fit", "--config", "hosts.yaml")


@pytest.mark.soak
@pytest.mark.parametrize(
    "option",
    ['start_method="popen"', 'start_method="spawn"', 'loader={"num_workers": 1, "multiprocessing_context": "spawn"}'],
)
def test_other_ranks_and_workers_start_nothing(lab, user, option):
    user.write("train.py", (user.project / "train.py").read_text().replace("ROWS = ", "random.seed(0)\nROWS = "))
    train(lab, user, "python", "train.py", "lightning", option)


@pytest.mark.soak
def test_host_repeats_torchrun(lab, user):
    user.write("train.py", (user.project / "train.py").read_text().replace("ROWS = ", "random.seed(0)\nROWS = "))
    train(lab, user, "torchrun", "--standalone", "--nproc-per-node=2", "train.py", "hf")
