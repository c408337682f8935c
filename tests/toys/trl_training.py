"""The toy with the trainers of TRL that generate. They need a language model, and a sample is a prompt."""

import datasets
import tokenizers
import transformers
import trl

from gradientmail_hf import GradientMailCallback
from tests.toys.node import Node


def train(node: Node) -> None:
    class Leaving(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == toy.leaves_at

    def reward(completions: list[str], number: list[int], **_: object) -> list[float]:
        node.note_batch(number, trainer.lr_scheduler.get_last_lr()[0], trainer.state.global_step)
        return [float(len(text)) for text in completions]

    toy = node.toy
    vocabulary = tokenizers.Tokenizer(tokenizers.models.WordLevel({"end": 0, "yes": 1, "no": 2}, "end"))
    args = getattr(trl, f"{toy.method}Config")(
        str(toy.output),
        num_train_epochs=toy.epochs,
        per_device_train_batch_size=toy.batch,
        gradient_accumulation_steps=toy.accumulate,
        num_generations=2,
        max_completion_length=1,
        beta=0,
        bf16=False,
        use_cpu=True,
        save_strategy="no",
    )
    trainer = getattr(trl, f"{toy.method}Trainer")(
        transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=3, n_embd=4, n_layer=1, n_head=1)),
        reward,
        args,
        datasets.Dataset.from_dict({"prompt": ["yes"] * toy.samples, "number": range(toy.samples)}),
        processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=vocabulary, eos_token="end"),
        callbacks=[Leaving(), GradientMailCallback(**node.make_run_options())],
    )
    trainer.train()
