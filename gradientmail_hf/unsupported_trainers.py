"""Which trainers are refused, because merged parameters can't be written into their models."""

from typing import Final

from transformers import Trainer

from gradientmail_core.errors import ConfigurationError

_UNSUPPORTED: Final = {
    "MEGATRON_LM": "Megatron-LM divides the model into parts with other names and shapes",
}


def check_trainer(trainer: Trainer) -> None:
    """Raise :class:`ConfigurationError` if merged parameters can't be written into the trainer's model."""
    kind = getattr(trainer.accelerator.distributed_type, "name", "")
    if kind in _UNSUPPORTED:
        raise ConfigurationError(f"{_UNSUPPORTED[kind]}.", "Train with DDP (torchrun), FSDP2 or DeepSpeed instead.")
