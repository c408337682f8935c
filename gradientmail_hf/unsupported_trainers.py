"""Which trainers and training arguments are refused."""

from typing import Final

from transformers import Trainer, TrainerState

from gradientmail_core import ConfigurationError

_UNSUPPORTED: Final = {
    "MEGATRON_LM": "Megatron-LM divides the model into parts with other names and shapes",
}


def check_trainer(trainer: Trainer) -> None:
    """Raise :class:`ConfigurationError` if merged parameters can't be written into the trainer's model."""
    kind = getattr(trainer.accelerator.distributed_type, "name", "")
    if kind in _UNSUPPORTED:
        raise ConfigurationError(f"{_UNSUPPORTED[kind]}.", "Train with DDP (torchrun), FSDP2 or DeepSpeed instead.")


def check_not_searching(state: TrainerState) -> None:
    """Raise :class:`ConfigurationError` during a hyperparameter search."""
    if state.is_hyper_param_search:
        raise ConfigurationError(
            "A run trains one model, and a hyperparameter search trains several.",
            "Search without GradientMailCallback, then train with the best parameters.",
        )


def check_remote_checkpoints(processes: int, *, uses_deepspeed: bool) -> None:
    """Raise :class:`ConfigurationError` if a node of so many ``processes`` can't save remote checkpoints."""
    if processes > 1 or uses_deepspeed:
        raise ConfigurationError(
            "remote_checkpoint_every doesn't support nodes with several processes, or DeepSpeed.",
            "Save checkpoints on disk instead.",
        )


def check_splittable(trainer: Trainer) -> None:
    """Raise :class:`ConfigurationError` if the trainer's steps can't be shared."""
    args = trainer.args
    generated = (getattr(args, "steps_per_generation", None) or 1) * getattr(args, "num_iterations", 1)
    if args.gradient_accumulation_steps % generated:
        raise ConfigurationError(
            "This trainer uses its completions in several optimizer steps, and split_work may give these to different "
            "machines.",
            "Set num_iterations=1, and leave steps_per_generation out.",
        )
    if getattr(trainer, "get_sp_size", lambda: 1)() > 1:
        raise ConfigurationError("split_work doesn't support sequence parallelism.", "Leave one of them out.")
