"""Lightning's command line can create and use the strategies."""

import importlib
from pathlib import Path

import pytest

from gradientmail_core import Hosts
from gradientmail_core.algorithms.diloco import DiLoCo
from tests.lightning.nodes import NAMESPACES, batches

QUIET = [
    "--trainer.accelerator=cpu",
    "--trainer.devices=1",
    "--trainer.logger=false",
    "--trainer.enable_checkpointing=false",
    "--trainer.enable_progress_bar=false",
    "--trainer.enable_model_summary=false",
]


def command_line(pl, *arguments, run=True, saves=False):
    """Run Lightning's command line for a small model."""
    cli = importlib.import_module(f"{pl.name}.cli")

    class Regression(pl.Module):
        def __init__(self) -> None:
            super().__init__()

        def train_dataloader(self):
            return batches()

        val_dataloader = train_dataloader

    callback = cli.SaveConfigCallback if saves else None
    return cli.LightningCLI(Regression, run=run, save_config_callback=callback, args=[*arguments, *QUIET])


def test_same_command_starts_again_but_another_config_is_protected(pl, tmp_path: Path, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", str(tmp_path / "run"))
    monkeypatch.setenv("GRADIENTMAIL_SPLIT_WORK", "0")
    words = "fit", "--seed_everything=0", "--trainer.strategy=gradientmail", f"--trainer.default_root_dir={tmp_path}"
    command_line(pl, *words, "--trainer.max_steps=2", saves=True)
    saved = (tmp_path / "config.yaml").read_text()
    assert command_line(pl, *words, "--trainer.max_steps=2", saves=True).trainer.state.finished
    with pytest.raises(RuntimeError, match="to NOT exist"):
        command_line(pl, *words, "--trainer.max_steps=3", saves=True)
    assert (tmp_path / "config.yaml").read_text() == saved


@pytest.mark.parametrize("on", ['"on": gpu-2', '"on": [gpu-2]', '"on": {names: gpu-2, exclude: []}'])
def test_yaml_names_the_hosts(pl, on, tmp_path: Path, monkeypatch):
    monkeypatch.setenv("_GRADIENTMAIL_RUN", "")  # so that no script is needed
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", str(tmp_path / "run"))
    importlib.import_module("gradientmail_lightning")
    strategy = f"{{class_path: {NAMESPACES[pl.name]}.GradientMailStrategy, init_args: {{{on}}}}}"
    (tmp_path / "config.yaml").write_text(f"trainer: {{strategy: {strategy}}}")
    cli = command_line(pl, f"--config={tmp_path / 'config.yaml'}", run=False)
    assert cli.trainer.strategy.run_connection.hosts.hosts == Hosts("gpu-2") and cli.trainer.strategy.split_work
    assert "gpu-2" in cli.parser.dump(cli.config)


def test_bare_on_in_yaml_is_an_error(pl, tmp_path: Path, capsys):
    """YAML reads the word as true. That must not train without the hosts."""
    strategy = f"{{class_path: {NAMESPACES[pl.name]}.GradientMailStrategy, init_args: {{on: gpu-2}}}}"
    (tmp_path / "config.yaml").write_text(f"trainer: {{strategy: {strategy}}}")
    with pytest.raises(SystemExit) as ended:
        command_line(pl, f"--config={tmp_path / 'config.yaml'}", run=False)
    assert ended.value.code == 2 and "True" in capsys.readouterr().err.rpartition("error:")[2]


def test_strategy_class_with_arguments(pl, tmp_path: Path):
    url = (tmp_path / "run").as_uri()
    init = "--trainer.strategy.init_args"
    cli = command_line(
        pl,
        "fit",
        "--trainer.max_epochs=1",
        f"--trainer.strategy={NAMESPACES[pl.name]}.GradientMailStrategy",
        f"{init}.mailbox={url}",
        f"{init}.split_work=false",
        f"{init}.node=berlin",
        f"{init}.evaluate=global",
        f"{init}.max_batch_size=64",
        f"{init}.algorithm.sync_every=4",
        f"{init}.algorithm.fragments=2",
    )
    strategy = cli.trainer.strategy
    assert type(strategy) is pl.gm.GradientMailStrategy
    assert (strategy.mailbox, strategy.node, strategy.algorithm) == (url, "berlin", DiLoCo(sync_every=4, fragments=2))
    assert list((tmp_path / "run" / "commits").rglob("*-0")), "rounds were committed"


@pytest.mark.parametrize("kind", ["gradientmail", "gradientmail_ddp", "gradientmail_fsdp2"])
def test_strategy_name_with_environment(pl, kind, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", "file:///there")
    monkeypatch.setenv("GRADIENTMAIL_SYNC_EVERY", "30")
    cli = command_line(pl, f"--trainer.strategy={kind}", run=False)
    assert cli.trainer.strategy.strategy_name == kind
    assert cli.trainer.strategy.algorithm.sync_every == 30


def test_algorithm_class_in_a_configuration_file(pl, tmp_path: Path):
    config = tmp_path / "config.yaml"
    config.write_text(f"""
trainer:
  strategy:
    class_path: {NAMESPACES[pl.name]}.GradientMailStrategy
    init_args:
      mailbox: {(tmp_path / "run").as_uri()}
      algorithm:
        class_path: gradientmail_core.DiLoCo
        init_args:
          sync_every: 50
""")
    cli = command_line(pl, f"--config={config}", run=False)
    assert cli.trainer.strategy.algorithm == DiLoCo(sync_every=50)
