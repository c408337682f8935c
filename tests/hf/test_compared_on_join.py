"""Nodes compare their tokenizers, schedules and held-out data."""

import pytest
from datasets import Dataset
from peft import AdaLoraConfig, LoraConfig, get_peft_model
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast, Trainer, TrainingArguments

from gradientmail_core import RunMismatch, Session
from gradientmail_hf import GradientMailCallback
from tests.hf.nodes import llama

ROWS = Dataset.from_list([{"input_ids": [1, number], "labels": [1, number]} for number in range(4)])


def train(folder, node, *, words="ab", held_out=(0, 1), rate=0.001):
    vocabulary = {word: number for number, word in enumerate(["<pad>", *words])}
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.WordLevel(vocabulary)), pad_token="<pad>")
    args = TrainingArguments(folder / node, max_steps=1, learning_rate=rate, save_strategy="no", use_cpu=True)
    callbacks = [GradientMailCallback(folder / "run", node=node, follow_run=False, split_work=False)]
    data = {"train_dataset": ROWS, "eval_dataset": ROWS.select(held_out)}
    Trainer(llama(), args, processing_class=tokenizer, callbacks=callbacks, **data).train()


def test_other_tokenizer_is_refused(tmp_path):
    train(tmp_path, "a")
    with pytest.raises(RunMismatch, match=r"tokenizer\.token\.1: 'b' here, 'a' in the run"):
        train(tmp_path, "b", words="ba")


def test_other_schedule_and_held_out_data_are_noticed(tmp_path, caplog):
    train(tmp_path, "a")
    train(tmp_path, "b")
    assert "differs" not in caplog.text
    train(tmp_path, "c", held_out=(2, 3), rate=0.002)
    assert "learning_rate: 0.002 here, 0.001 in the run" in caplog.text
    assert "held_out.digest" in caplog.text


@pytest.mark.parametrize(
    ("change", "steps"),
    [
        ({}, 1),
        ({"rows": ROWS.select([1, 2, 3])}, 3),
        ({"learning_rate": 0.5}, 3),
        ({"seed": 1}, 3),
        ({"config": {"attention_dropout": 0.5}}, 3),
    ],
)
def test_new_model_continues_the_run_only_if_nothing_but_max_steps_differs(tmp_path, change, steps):
    def count_steps(max_steps, rows=None, config=None, **options):
        args = TrainingArguments(tmp_path / "out", max_steps=max_steps, save_strategy="no", use_cpu=True, **options)
        model, calls = llama(**config or {}), []
        model.register_forward_hook(lambda *_: calls.append(1))
        data = rows or ROWS.select([0, 1, 2])
        Trainer(
            model, args, train_dataset=data, callbacks=[GradientMailCallback(tmp_path / "run", split_work=False)]
        ).train()
        return len(calls)

    assert (count_steps(2), count_steps(3, **change)) == (2, steps)


@pytest.mark.parametrize("config", [AdaLoraConfig(total_step=10), LoraConfig()])
def test_adalora_keeps_a_job_on_one_machine(tmp_path, caplog, config):
    with Session(get_peft_model(llama(), config), mailbox=tmp_path, split_work=True, callbacks=[]) as session:
        for _ in session.split(range(1)):
            session.step()
    assert ("One machine trains this job. AdaLoRA" in caplog.text) == isinstance(config, AdaLoraConfig)
