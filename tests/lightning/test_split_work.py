"""What only Lightning does with ``split_work``. ``tests/split_work`` has what all plugins do."""

import logging

import pytest
import torch
from lightning.pytorch.utilities import CombinedLoader
from lightning_utilities.core import rank_zero
from torch.optim import lr_scheduler

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.job.share import JobShare
from tests.lightning.nodes import batches, namespace, two_optimizers


@pytest.fixture(scope="module")
def ns():
    return namespace("lightning.pytorch")


def share(ns, folder, **options):
    return ns.gm.GradientMailStrategy(folder / "run", split_work=True, **options)


def make_recorder(ns, schedule=None, interval="step", fails_at=None):
    """Return a module, and the list with the first value, the step and the learning rate of each of its batches."""
    seen = []

    def training_step(self, batch, batch_idx):
        if len(seen) == fails_at:
            raise KeyboardInterrupt
        seen.append((batch[0][0, 0].item(), self.global_step, self.optimizers().param_groups[0]["lr"]))
        return self.loss(batch[0])

    def make_optimizer(parameters):
        optimizer = torch.optim.SGD(parameters, lr=0.1)
        return [optimizer], [{"scheduler": schedule(optimizer), "interval": interval}] if schedule else []

    return ns.Module(make_optimizer, training_step=training_step), seen


SCHEDULES = {
    "step": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=16),
    "epoch": lambda optimizer: lr_scheduler.StepLR(optimizer, 1),
}


@pytest.mark.parametrize("interval", SCHEDULES)
def test_steps_that_turn_up_after_the_end_are_trained(ns, interval, tmp_path, monkeypatch):
    take = JobShare.take

    async def miss_sixth_step(share):
        return share.trained != 4 and await take(share)  # until the fifth has ended

    monkeypatch.setattr(JobShare, "take", miss_sixth_step)
    (stock, expected), (module, seen) = (make_recorder(ns, SCHEDULES[interval], interval) for _ in range(2))
    ns.fit(stock, "auto", max_epochs=2)
    trainer = ns.fit(module, share(ns, tmp_path), max_epochs=2)

    assert [value for value, _, _ in seen] == [value for value, _, _ in expected]
    assert [rate for _, _, rate in seen] == [rate for _, _, rate in expected[:4] + 12 * expected[-1:]]
    assert (trainer.global_step, trainer.current_epoch) == (16, 2)
    assert module.lr_schedulers().last_epoch == stock.lr_schedulers().last_epoch


@pytest.mark.parametrize("has_checkpoint", [False, True])
@pytest.mark.usefixtures("resumes")
def test_interrupted_job_continues(ns, has_checkpoint, tmp_path):
    (first, before), (second, after) = (make_recorder(ns, SCHEDULES["step"], fails_at=at) for at in (11, None))
    saver = ns.pl.callbacks.ModelCheckpoint(tmp_path, "saved", every_n_train_steps=5, enable_version_counter=False)
    with pytest.raises(SystemExit):
        ns.fit(first, share(ns, tmp_path), max_epochs=2, callbacks=[saver], enable_checkpointing=True)
    stock, expected = make_recorder(ns, SCHEDULES["step"])
    ns.fit(stock, "auto", max_epochs=2)
    ns.fit(second, share(ns, tmp_path), max_epochs=2, ckpt_path=tmp_path / "saved.ckpt" if has_checkpoint else None)

    assert before + after == expected


@pytest.mark.usefixtures("resumes")
def test_restart_amid_swa_has_its_learning_rates(ns, tmp_path):
    def fit(strategy, module):
        ns.fit(module, strategy, max_epochs=4, callbacks=[ns.pl.callbacks.StochasticWeightAveraging(0.01, 2)])

    (first, before), (second, after), (stock, expected) = (
        make_recorder(ns, SCHEDULES["step"], fails_at=at) for at in (19, None, None)
    )
    with pytest.raises(SystemExit):
        fit(share(ns, tmp_path), first)
    fit(share(ns, tmp_path), second)
    fit("auto", stock)
    assert before + after == expected


@pytest.mark.usefixtures("resumes")
def test_average_without_an_update_has_the_weights_of_the_join(ns, tmp_path):
    class Early(ns.pl.callbacks.WeightAveraging):
        def should_update(self, step_idx=None, epoch_idx=None):
            return step_idx == 3

    (first, _), (second, _) = (make_recorder(ns, fails_at=at) for at in (7, None))
    with pytest.raises(SystemExit):
        ns.fit(first, share(ns, tmp_path), callbacks=[Early()])
    ns.fit(second, share(ns, tmp_path), callbacks=[Early()])
    torch.testing.assert_close(second.net.weight, first.net.weight)


def test_manual_optimization_counts_both_optimizers(ns, tmp_path):
    modules = []
    for strategy in ("auto", share(ns, tmp_path)):
        torch.manual_seed(0)
        modules.append(two_optimizers(ns))
        assert ns.fit(modules[-1], strategy, max_epochs=-1, max_steps=20).global_step == 20
    assert torch.equal(modules[0].net.weight, modules[1].net.weight)


def test_second_fit_trains_the_added_epochs(ns, tmp_path):
    module, seen = make_recorder(ns)
    trainer = ns.fit(module, share(ns, tmp_path))
    trainer.fit_loop.max_epochs = 3
    trainer.fit(module, batches())
    assert [step for _, step, _ in seen] == list(range(24))


def test_job_continues_when_parameters_become_trainable(ns, tmp_path):
    class Unfreeze(ns.pl.Callback):
        def on_train_epoch_start(self, trainer, module):
            module.net.weight.requires_grad_(trainer.current_epoch > 0)

    module, seen = make_recorder(ns)
    module.net.weight.requires_grad_(False)
    ns.fit(module, share(ns, tmp_path), max_epochs=2, callbacks=[Unfreeze()])

    assert [value for value, _, _ in seen] == 2 * [number / 8 for number in range(8)]
    assert len(list((tmp_path / "run").glob("stage-1-*/job"))) == 1


def test_fast_dev_run_joins_nothing(ns, tmp_path):
    module, seen = make_recorder(ns)
    ns.fit(module, share(ns, tmp_path), fast_dev_run=2)
    assert (len(seen), (tmp_path / "run").exists()) == (2, False)


@pytest.mark.parametrize(
    ("loader", "options", "message"),
    [
        (CombinedLoader([batches(), batches()], "sequential"), {}, "CombinedLoader that is sequential"),
        (None, {"max_epochs": -1}, "Set max_steps or max_epochs"),
        (iter(list(batches())), {}, "can be read only once"),
    ],
)
def test_job_of_unknown_steps_is_refused_before_it_joins(ns, loader, options, message, tmp_path):
    with pytest.raises(ConfigurationError, match=message):
        ns.fit(ns.Module(), share(ns, tmp_path), loader, **options)
    left = [path for path in (tmp_path / "run").rglob("*") if path.is_file()]
    assert all(path.parent.name == "orders" and not path.name.startswith(("command", "size")) for path in left)


@pytest.mark.parametrize("limit", [{"max_epochs": 2}, {"max_steps": 5}])
def test_reason_for_the_end_is_printed_once(ns, limit, tmp_path, caplog):
    with caplog.at_level(logging.INFO, rank_zero.log.name):
        rank_zero.log.addHandler(caplog.handler)
        try:
            ns.fit(make_recorder(ns)[0], share(ns, tmp_path), **limit)
        finally:
            rank_zero.log.removeHandler(caplog.handler)
    # A record that also propagates is captured twice.
    assert len({id(one) for one in caplog.records if "`Trainer.fit` stopped" in one.getMessage()}) == 1


def test_refused_trainer_runs_with_the_remedy_of_the_error(ns, tmp_path):
    def fit(**options):
        strategy = ns.gm.GradientMailStrategy(tmp_path / "run", **options)
        return ns.fit(ns.Module(), strategy, callbacks=[ns.pl.callbacks.GradientAccumulationScheduler({0: 2})])

    with pytest.raises(ConfigurationError, match="pass split_work=False"):
        fit()
    assert fit(split_work=False).global_step == 4
