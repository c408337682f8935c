"""Describes what only the Trainer knows, so that nodes can compare it when they join."""

from typing import TYPE_CHECKING

from gradientmail_core.adapters.description.compared_configuration import describe_tokenizer
from gradientmail_core.adapters.description.torch_description import describe_held_out
from gradientmail_core.protocol.description_record import Description

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def describe_trainer(trainer: "Trainer") -> Description:
    """Return the data module's tokenizer, the schedule, and the held-out data if it is loaded by now."""
    tokenizer = describe_tokenizer(getattr(trainer, "datamodule", None))
    training = {
        "max_steps": trainer.max_steps,
        "max_epochs": trainer.max_epochs,
        "schedulers": [type(config.scheduler).__name__ for config in trainer.lr_scheduler_configs],
        "held_out": describe_held_out(trainer.val_dataloaders),
    }
    return Description(model={"tokenizer": tokenizer} if tokenizer else {}, training=training)
