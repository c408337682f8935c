"""The arguments of the strategy, and what it writes into checkpoints and logs."""

import json
import logging
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.sinks import JsonLines
from tests.lightning.nodes import QUIET, batches
from tests.syncer_election import LEASE_SECONDS, SETTINGS, SyncerElection

# Arguments


def test_arguments_default_to_the_environment(pl, monkeypatch):
    kind = pl.gm.GradientMailStrategy
    with pytest.raises(ConfigurationError, match="No mailbox was given"):
        kind()
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", "file:///there")
    monkeypatch.setenv("GRADIENTMAIL_SYNC_EVERY", "7")
    monkeypatch.setenv("GRADIENTMAIL_NODE", "berlin")
    monkeypatch.setenv("GRADIENTMAIL_REMOTE_CHECKPOINT_EVERY", "70")
    monkeypatch.setenv("GRADIENTMAIL_FRAGMENTS", "1")
    strategy = kind()
    assert (strategy.mailbox, strategy.node, strategy.algorithm) == (
        "file:///there",
        "berlin",
        DiLoCo(sync_every=7, fragments=1),
    )
    assert strategy.remote_checkpoint_every == 70
    strategy = kind(mailbox="file:///here", algorithm=DiLoCo(), node="paris")
    assert (strategy.mailbox, strategy.node, strategy.algorithm) == ("file:///here", "paris", DiLoCo())


@pytest.mark.parametrize("source", ["argument", "environment"])
def test_named_syncer_creates_the_run(lightning, source, tmp_path, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_SYNCER", "a" if source == "environment" else "b")
    options = {"syncer": "a"} if source == "argument" else {}
    algorithm = DiLoCo(sync_every=4, fragments=1)
    strategy = lightning.gm.GradientMailStrategy(
        (tmp_path / "run").as_uri(), algorithm, node="a", split_work=False, **options
    )
    lightning.fit(lightning.Module(), strategy)
    manifest = json.loads((tmp_path / "run" / "manifest.json").read_bytes())
    assert (manifest["create_guarantee"], manifest["aggregators"]) == ("none", ["a"])


@pytest.mark.parametrize(
    "wrong", [{"max_batch_size": 0}, {"tokens": 3}, {"evaluate": "both"}, {"epoch": "x"}, {"buffers": "sum"}]
)
def test_invalid_arguments_are_refused(lightning, wrong):
    with pytest.raises(ConfigurationError, match=next(iter(wrong))):
        lightning.fit(lightning.Module(), lightning.Strategy(**wrong))


def test_strategies_have_names(pl, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", "file:///there")
    trainer = pl.pl.Trainer(strategy="gradientmail", **QUIET)
    assert type(trainer.strategy) is pl.gm.GradientMailStrategy
    assert trainer.strategy.mailbox == "file:///there"
    names = pl.pl.strategies.StrategyRegistry.available_strategies()
    assert {"gradientmail", "gradientmail_ddp", "gradientmail_fsdp2"} <= set(names)


def test_default_node_names_differ(pl):
    kind = pl.gm.GradientMailStrategy
    assert kind(mailbox="file:///there").node != kind(mailbox="file:///there").node


# Devices


def test_strategy_uses_the_trainers_device(pl):
    trainer = pl.pl.Trainer(strategy=pl.Strategy(), **QUIET)
    assert trainer.strategy.root_device == torch.device("cpu")
    trainer.strategy.parallel_devices = [torch.device("meta")]
    assert trainer.strategy.root_device == torch.device("meta")


def test_strategy_is_ddp_on_several_devices_unless_it_is_the_scripts_own(pl):
    strategy = next(cls for cls in pl.Strategy.__mro__ if cls.__name__ == "GradientMailStrategy")("run")
    trainer = pl.pl.Trainer(strategy=strategy, **{**QUIET, "devices": 2})
    assert trainer.strategy is strategy and isinstance(strategy, pl.pl.strategies.DDPStrategy)
    assert trainer.world_size == 2 and strategy.launcher is not None

    with pytest.raises(ConfigurationError, match=r"RecordingStrategy trains on one device.*GradientMailDDPStrategy"):
        pl.pl.Trainer(strategy=pl.Strategy(), **{**QUIET, "devices": 2})


# Data


def orders(pl, node, shuffle=True, **options):
    seen = []

    def training_step(self, batch, batch_idx):
        seen.extend(batch[0][:, 0].tolist())
        return self.loss(batch[0])

    strategy = pl.Strategy(**options)
    strategy.node = node
    pl.pl.seed_everything(3)
    pl.fit(pl.Module(training_step=training_step), strategy, batches(shuffle=shuffle))
    return seen


@pytest.mark.parametrize("shuffle", [True, False])
def test_nodes_read_the_data_in_different_orders(pl, shuffle):
    seen = {node: orders(pl, node, shuffle) for node in "ab"}
    assert seen["a"] != seen["b"]
    assert sorted(seen["a"]) == sorted(seen["b"])
    assert orders(pl, "a", shuffle) == seen["a"]


def test_own_order_can_be_switched_off(pl):
    assert orders(pl, "a", own_order=False) == orders(pl, "b", own_order=False)


def test_validation_loader_is_not_changed(pl):
    loader = DataLoader(TensorDataset(torch.rand(8, 4)), batch_size=4, shuffle=True)
    used = []

    class Watch(pl.pl.Callback):
        def on_validation_start(self, trainer, pl_module):
            used.append(trainer.val_dataloaders)

    pl.fit(pl.Module(), pl.Strategy(), callbacks=[Watch()], val_dataloaders=loader, num_sanity_val_steps=0)
    assert used == [loader]


# Checkpoints


def test_checkpoint_contains_plain_types_and_resumes(pl, tmp_path):
    strategy = pl.Strategy(commits={4: 1.0})
    trainer = pl.fit(pl.Module(), strategy)
    path = tmp_path / "half.ckpt"
    trainer.save_checkpoint(path)
    state = torch.load(path, weights_only=True)["callbacks"]["gradientmail"]
    assert state == {"node": "a", "global_step": 8, "rounds": 1}

    module = pl.Module()
    resumed = pl.Strategy()
    saved = torch.load(path, weights_only=True)["state_dict"]
    trainer = pl.fit(module, resumed, ckpt_path=path, max_epochs=2)
    assert trainer.global_step == 16
    joined = resumed.recorded.joined_with
    expected = torch.cat([saved["net.bias"], saved["net.weight"].view(-1)])
    assert torch.equal(torch.from_numpy(joined), expected)


def test_run_is_joined_after_a_late_restore(pl, tmp_path):
    first = pl.Module()
    trainer = pl.fit(first, pl.Strategy())
    trainer.save_checkpoint(tmp_path / "half.ckpt")

    class Late(pl.Strategy):
        restore_checkpoint_after_setup = True

    strategy = Late()
    pl.fit(pl.Module(), strategy, ckpt_path=tmp_path / "half.ckpt", max_epochs=2)
    assert strategy.recorded.joined_with[0] == first.net.bias.item()


def test_checkpoint_of_the_stock_strategy_resumes(pl, tmp_path):
    module = pl.Module()
    trainer = pl.fit(module, "auto")
    trainer.save_checkpoint(tmp_path / "plain.ckpt")
    strategy = pl.Strategy()
    pl.fit(pl.Module(), strategy, ckpt_path=tmp_path / "plain.ckpt", max_epochs=2)
    assert len(strategy.recorded.samples) == 8


# Logs


def test_metrics_reach_the_logger_and_leave_the_progress_bar_to_the_script(pl, tmp_path):
    logger = pl.pl.loggers.CSVLogger(tmp_path)
    bars = []

    class Watch(pl.pl.Callback):
        def on_train_batch_end(self, trainer, *args):
            bars.append({name for name in trainer.progress_bar_metrics if "gradientmail" in name})

    strategy = pl.Strategy(commits={3: 1.0})
    trainer = pl.fit(pl.Module(), strategy, logger=logger, log_every_n_steps=4, callbacks=[Watch()])
    logged = {name: float(value) for name, value in trainer.logged_metrics.items()}
    expected = {"gradientmail/round": 1.0, "gradientmail/live_nodes": 2.0, "gradientmail/bytes_up": 5.0}
    assert logged == expected
    assert bars[-1] == set()
    written = Path(logger.log_dir, "metrics.csv").read_text()
    assert "gradientmail/round" in written


def test_session_learns_the_loss(pl):
    strategy, seen = pl.Strategy(), []

    class Module(pl.Module):
        def training_step(self, batch, batch_idx):
            seen.append(super().training_step(batch, batch_idx))
            return seen[-1]

    pl.fit(Module(), strategy, accumulate_grad_batches=2)
    assert strategy.recorded.losses == pytest.approx([float(loss) for loss in seen])


def test_metrics_without_a_logger_are_no_warning(pl, recwarn):
    pl.fit(pl.Module(), pl.Strategy(commits={3: 1.0}))
    assert not [warning for warning in recwarn if "gradientmail" in str(warning.message)]


def test_unmerged_buffers_are_a_warning(pl, caplog):
    module = with_batch_norm(pl)
    module.net.register_buffer("average", torch.zeros(1))
    with caplog.at_level(logging.WARNING, logger=pl.name):
        pl.fit(module, pl.Strategy(), limit_train_batches=1)
        pl.fit(pl.Module(), pl.Strategy(), limit_train_batches=1)
    warnings = [record.message for record in caplog.records if record.name.endswith("gradientmail")]
    assert len(warnings) == 1
    assert "1 buffers (such as net.average) are not merged" in warnings[0]


def with_batch_norm(pl):
    module = pl.Module()
    module.net = torch.nn.Sequential(torch.nn.BatchNorm1d(3), module.net)
    return module


def test_chosen_buffer_mode_is_no_warning(pl, caplog):
    with caplog.at_level(logging.WARNING, logger=pl.name):
        pl.fit(with_batch_norm(pl), pl.Strategy(buffers="local"), limit_train_batches=1)
        pl.fit(with_batch_norm(pl), pl.Strategy(buffers="mean"), limit_train_batches=1)
        pl.fit(with_batch_norm(pl), pl.Strategy(), limit_train_batches=1)
    assert not [record for record in caplog.records if record.name.endswith("gradientmail")]


def test_late_node_starts_with_merged_batch_norm_statistics(pl, tmp_path):
    def strategy(node):
        algorithm = DiLoCo(sync_every=4, fragments=2, delta_codec="F32")
        url = (tmp_path / "run").as_uri()
        return pl.gm.GradientMailStrategy(mailbox=url, algorithm=algorithm, node=node, split_work=False)

    first = with_batch_norm(pl)
    pl.fit(first, strategy("a"))
    found = []

    class Watch(pl.pl.Callback):
        def on_train_start(self, trainer, pl_module):
            found.append(pl_module.net[0].running_mean.clone())

    pl.fit(with_batch_norm(pl), strategy("b"), callbacks=[Watch()], max_epochs=2)
    assert torch.equal(found[0], first.net[0].running_mean)
    assert found[0].abs().max() > 0.05


# Optimizers


def test_optimizer_without_hooks_counts_every_step(lightning):
    class Strange:
        """Looks like an optimizer to Lightning, but has no base class."""

        def step(self, closure):
            return None

    strategy = lightning.Strategy()
    strategy._lightning_module = lightning.Module()
    strategy.optimizer_step(Strange(), lambda: None)
    assert strategy._step_counter.has_stepped


def test_replaced_optimizers_have_one_hook(lightning):
    strategy = lightning.Strategy()
    weight = torch.nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([weight])
    strategy.optimizers = [optimizer]
    strategy.optimizers = [optimizer]
    assert len(optimizer._optimizer_step_post_hooks) == 1
    strategy.optimizers = []
    assert not optimizer._optimizer_step_post_hooks


def test_optimizer_reset_clears_its_state(lightning):
    module = lightning.Module(make_optimizer=torch.optim.Adam)
    strategy = lightning.Strategy()
    found = []

    class Watch(lightning.pl.Callback):
        def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
            if batch_idx == 4:
                strategy.recorded.model.reset_optimizer()
                found.append(len(trainer.optimizers[0].state))

    trainer = lightning.fit(module, strategy, callbacks=[Watch()])
    assert found == [0]
    assert all(state["step"] == 3 for state in trainer.strategy.optimizers[0].state.values())


# Directories and the state of a session


def test_chosen_checkpoint_directory_is_kept(pl, tmp_path):
    checkpoint = pl.pl.callbacks.ModelCheckpoint(tmp_path / "here")
    pl.fit(pl.Module(), pl.Strategy(), callbacks=[checkpoint], enable_checkpointing=True)
    assert [path.parent.name for path in tmp_path.rglob("*.ckpt")] == ["here"]


def test_session_state_is_restored_once(pl, tmp_path):
    class Save(pl.pl.Callback):
        def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
            if batch_idx == 4:
                trainer.save_checkpoint(tmp_path / "half.ckpt")

    pl.fit(pl.Module(), pl.Strategy(), callbacks=[Save()])
    strategy = pl.Strategy()
    trainer = pl.fit(pl.Module(), strategy, ckpt_path=tmp_path / "half.ckpt", weights_only=True)
    assert strategy.recorded.loaded == {"steps": 5}
    assert len(strategy.recorded.samples) == 3
    trainer.fit_loop.max_epochs = 2
    trainer.fit(pl.Module(), batches())
    assert strategy.sessions[1].loaded is None


def test_session_continues_from_a_checkpoint(pl, tmp_path, caplog):
    """Parameters that were trained since the last commit are kept."""

    def strategy():
        algorithm = DiLoCo(sync_every=4, fragments=1, overlap_steps=0)
        return pl.gm.GradientMailStrategy(
            mailbox=(tmp_path / "run").as_uri(), algorithm=algorithm, node="a", split_work=False
        )

    class Break(pl.pl.Callback):
        def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
            if batch_idx == 5:
                trainer.save_checkpoint(tmp_path / "half.ckpt")
                raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        pl.fit(pl.Module(), strategy(), callbacks=[Break()])
    saved = torch.load(tmp_path / "half.ckpt", weights_only=True)["state_dict"]
    began = []

    class Watch(pl.pl.Callback):
        def on_train_start(self, trainer, pl_module):
            began.append((pl_module.net.bias.item(), trainer.strategy.progress()["global_step"]))

    with caplog.at_level(logging.INFO, logger="gradientmail"):
        trainer = pl.fit(pl.Module(), strategy(), callbacks=[Watch()], ckpt_path=tmp_path / "half.ckpt")
    assert began == [(saved["net.bias"].item(), 6)]
    assert trainer.strategy.progress()["global_step"] == 8
    assert any("Resumed from a checkpoint" in record.message for record in caplog.records)


def test_node_with_role_either_replaces_the_syncer(lightning, tmp_path):
    with SyncerElection(tmp_path / "run") as election:

        class Wait(lightning.pl.Callback):
            def on_train_batch_end(self, trainer, *args):
                election.wait(trainer.global_step)

        strategy = lightning.gm.GradientMailStrategy(
            (tmp_path / "run").as_uri(),
            SETTINGS,
            node="e",
            role="either",
            lease_timeout=LEASE_SECONDS,
            callbacks=[election.on_event],
        )
        lightning.fit(lightning.Module(), strategy, callbacks=[Wait()])
    assert election.elections[0] is True and election.aggregated_rounds >= 2


def test_role_syncer_is_refused(lightning, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_ROLE", "either")
    assert lightning.gm.GradientMailStrategy("file:///there").role == "either"
    strategy = lightning.gm.GradientMailStrategy("file:///there", role="learner")
    assert strategy.make_participant(TorchModel(lightning.Module()), "a", None)._engine._role == "learner"
    with pytest.raises(ConfigurationError, match="gradientmail syncer URL"):
        lightning.gm.GradientMailStrategy("file:///there", role="syncer")
    with pytest.raises(ConfigurationError, match="role is 'boss'"):
        lightning.gm.GradientMailStrategy("file:///there", role="boss")


def test_callbacks_receive_all_events(lightning, tmp_path):
    sinks = [JsonLines(tmp_path / "events.jsonl")]
    strategy = lightning.gm.GradientMailStrategy(
        MemoryMailbox(), DiLoCo(sync_every=4, fragments=1), callbacks=sinks, split_work=False
    )
    lightning.fit(lightning.Module(), strategy)
    kinds = [json.loads(line)["event"] for line in (tmp_path / "events.jsonl").read_text().splitlines()]
    assert {"RunCreated", "RoundCommitted", "FragmentAligned"} <= set(kinds) and kinds[-1] == "SessionSummary"


@pytest.mark.parametrize(
    ("options", "last_step"), [({"max_steps": 3}, 3), ({"max_epochs": 2, "limit_train_batches": 2}, 4)]
)
def test_session_learns_when_training_ends(pl, options, last_step):
    strategy = pl.Strategy()
    pl.fit(pl.Module(), strategy, **options)
    assert strategy.recorded.last_step == last_step


def test_missing_private_name_names_the_versions(lightning):
    strategy = lightning.Strategy()
    trainer = lightning.pl.Trainer(strategy=strategy, accelerator="cpu", logger=False, max_epochs=1)
    del trainer.fit_loop.epoch_loop._batches_that_stepped
    with pytest.raises(ConfigurationError, match=r"_batches_that_stepped.*Install lightning 2\.4 to"):
        trainer.fit(lightning.Module(), batches())
    assert strategy.sessions == []
