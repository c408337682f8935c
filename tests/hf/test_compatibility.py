"""What users of the Trainer rely on works as without the callback."""

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model
from transformers import TrainerCallback

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.session.admin.download import download_model
from gradientmail_hf import GradientMailCallback
from tests.hf.nodes import RecordingCallback, fit, llama, make_trainer

ALGORITHM = DiLoCo(sync_every=2, fragments=1)


def make_callback(folder, node="a"):
    return GradientMailCallback(folder / "run", ALGORITHM, node=node, callbacks=[], split_work=False)


def test_second_training_starts_again(tmp_path):
    callback = make_callback(tmp_path)
    trainer = fit(tmp_path, callback)
    before = trainer.model.lm_head.weight.clone()
    trainer.train()
    assert trainer.state.global_step == 8
    assert len(trainer.read) == 16
    assert not torch.equal(trainer.model.lm_head.weight, before)
    assert trainer.state.log_history[-1]["gradientmail/global_step"] == 16


@pytest.mark.sweep
@pytest.mark.parametrize("checkpoint", [None, "checkpoint-4"])
@pytest.mark.parametrize("options", [{}, {"model_init": lambda: llama()}], ids=["model", "model_init"])
def test_second_training_ends_as_with_the_stock_trainer(tmp_path, options, checkpoint):
    def train_twice(folder, callbacks):
        trainer = fit(folder, callbacks, save_strategy="steps", save_steps=4, **options)
        trainer.args.seed += 1
        trainer.train(resume_from_checkpoint=checkpoint and str(folder / checkpoint))
        return trainer

    stock, ours = train_twice(tmp_path / "stock", []), train_twice(tmp_path / "ours", [make_callback(tmp_path)])
    assert ours.read == stock.read
    torch.testing.assert_close(ours.model.state_dict(), stock.model.state_dict(), atol=1e-3, rtol=0)
    merged = download_model(tmp_path / "run").tensors["model.norm.weight"]
    torch.testing.assert_close(torch.tensor(merged), stock.model.model.norm.weight, atol=1e-3, rtol=0)


def test_interrupted_second_training_resumes_in_its_own_run(tmp_path):
    options = {"model_init": lambda: llama(), "save_strategy": "steps", "save_steps": 4}
    trainer = fit(tmp_path, make_callback(tmp_path), failures={13: ZeroDivisionError()}, **options)
    with pytest.raises(ZeroDivisionError):
        trainer.train()
    trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-4"))
    assert len(list((tmp_path / "run").glob("stage-*"))) == 1
    assert download_model(tmp_path / "run").step == 8


def test_last_step_is_counted_in_the_run(tmp_path):
    callback = RecordingCallback(start=3)
    trainer = fit(tmp_path, callback, save_strategy="steps", save_steps=6)
    callback.start = 8
    trainer.train()
    callback.start = 0
    trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-6"))
    assert [session.last_step for session in callback.sessions] == [8, 16, 2]


def test_two_nodes_resume_from_the_same_checkpoint(tmp_path):
    """A training continues from a checkpoint on a shared disk, in a new run, with two nodes."""
    # The first node stands still while the second one trains, so there are no merges to wait for.
    options = {"algorithm": DiLoCo(sync_every=100, fragments=1), "close_timeout": 0.5}
    fit(
        tmp_path,
        GradientMailCallback(tmp_path / "first", ALGORITHM, split_work=False),
        save_strategy="steps",
        save_steps=4,
    )
    names = []

    class StartSecond(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 5:
                names.append(resume("elsewhere-a1b2c3"))

    def resume(saved_by=None):
        path = tmp_path / "checkpoint-4" / "gradientmail.json"
        if saved_by is not None:
            path.write_text(path.read_text().replace(names[0], saved_by))
        callback = GradientMailCallback(tmp_path / "run", callbacks=[], split_work=False, **options)
        others = [StartSecond()] if saved_by is None else []
        trainer = make_trainer(tmp_path, [callback, *others], llama(1))
        if saved_by is None:
            names.append(path.read_text().split('"node": "')[1].split('"')[0])
        trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-4"))
        assert trainer.state.global_step == 8
        return callback._node_name

    first = resume()
    assert first == names[0] != names[1]


@pytest.mark.parametrize("sync_every", [2, 100])
def test_adapters_that_are_added_later_are_merged(tmp_path, sync_every):
    class AddAdapter(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 3:
                model, known = kwargs["model"], set(kwargs["model"].parameters())
                inject_adapter_in_model(LoraConfig(r=2, target_modules=["q_proj"], init_lora_weights=False), model)
                added = [parameter for parameter in model.parameters() if parameter not in known]
                kwargs["optimizer"].param_groups[0]["params"].extend(added)

    callback = GradientMailCallback(
        tmp_path / "run", DiLoCo(sync_every=sync_every), node="a", callbacks=[], split_work=False
    )
    trainer = fit(tmp_path, [callback, AddAdapter()])
    assert trainer.state.global_step == 8
    merged = download_model(tmp_path / "run").tensors
    [name] = [name for name in merged if "lora_A" in name]
    weight = trainer.model.model.layers[0].self_attn.q_proj.lora_A["default"].weight
    assert torch.equal(torch.from_numpy(merged[name].copy()), weight)
    assert "model.embed_tokens.weight" in merged, "the layers that were trained before stay equal on all nodes"
