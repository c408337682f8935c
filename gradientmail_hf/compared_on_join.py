"""Describes what only the Trainer knows, so that nodes can compare it when they join."""

from typing import Final

from transformers import Trainer

from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import fingerprint
from gradientmail_core.adapters.description.compared_configuration import describe_tokenizer, select_fields
from gradientmail_core.adapters.description.torch_description import describe_held_out
from gradientmail_core.protocol.description_record import Description
from gradientmail_core.session.stages.earlier_trainings import Recipe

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


def describe_recipe(trainer: Trainer) -> Recipe | None:
    """Return what tells this training from others of the process; None without ``max_steps``, or for unknown data."""
    if trainer.args.max_steps <= 0 or "digest" not in (data := describe_held_out(trainer.train_dataset)):
        return None
    # logging_dir contains the time.
    arguments = {name: value for name, value in vars(trainer.args).items() if name not in ("max_steps", "logging_dir")}
    parts = list(trainer.model.modules()) if trainer.model is not None else []
    fields = [{name: value for name, value in vars(part).items() if _is_setting(name, value)} for part in parts]
    optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
    kinds = [type(part).__qualname__ for part in (trainer, optimizer, trainer.lr_scheduler)]
    settings = [arguments, kinds, getattr(optimizer, "defaults", None), trainer.model, fields, data]
    return Recipe(fingerprint(repr(settings)), trainer.args.max_steps)


def _is_setting(name: str, value: object) -> bool:
    return name.endswith("config") or (isinstance(value, str | int | float) and name != "training")
