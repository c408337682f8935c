"""Describes what only the Trainer knows, so that nodes can compare it when they join."""

from typing import Final

from transformers import Trainer

from gradientmail_core.adapters.configuration import describe_tokenizer, select_fields
from gradientmail_core.adapters.job_batches import fingerprint
from gradientmail_core.adapters.torch_training import describe_held_out
from gradientmail_core.protocol.description import Description

_SCHEDULE: Final = ("learning_rate", "lr_scheduler_type", "lr_scheduler_kwargs", "warmup_steps", "warmup_ratio")


def describe_trainer(trainer: Trainer) -> Description:
    """Return the trainer's tokenizer, schedule and held-out data."""
    processor = trainer.processing_class
    tokenizer = describe_tokenizer(processor) or describe_tokenizer(trainer.data_collator)
    training = select_fields({name: getattr(trainer.args, name, None) for name in _SCHEDULE})
    training |= {"steps": trainer.state.max_steps, "held_out": describe_held_out(trainer.eval_dataset)}
    if template := getattr(processor, "chat_template", None):
        training["chat_template"] = f"digest {fingerprint(template):.16}"
    return Description(model={"tokenizer": tokenizer} if tokenizer else {}, training=training)
