"""Describes a ``Trainer`` to the core's :class:`Training`, and refuses trainers that can't take part in a run."""

from collections.abc import Callable, Mapping
from typing import Final, cast

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle
from transformers import Trainer, TrainerState
from transformers.utils import logging as transformers_logging

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import (
    Description,
    Identity,
    JobLoop,
    NodeProcesses,
    Recipe,
    SingleProcess,
    TrainerOptions,
    Training,
    add_command,
    fingerprint,
    is_skipped,
    reports_steps,
    select_values,
)
from gradientmail_core.plugin.torch import (
    TorchAccess,
    TorchModel,
    TorchProcesses,
    describe_held_out,
    describe_tokenizer,
    select_fields,
)
from gradientmail_hf.completions import count_block_steps
from gradientmail_hf.internals import BATCH_COUNT, COMPLETIONS, find_module, start_averages_at
from gradientmail_hf.late_join import FastForward, fast_forward_trainer
from gradientmail_hf.past import TrainerPast
from gradientmail_hf.remote_checkpoint_contents import DataPosition, TrainerCheckpoint

_SCHEDULE_ARGUMENTS: Final = (
    "learning_rate",
    "lr_scheduler_type",
    "lr_scheduler_kwargs",
    "warmup_steps",
    "warmup_ratio",
)


logger = transformers_logging.get_logger("transformers.gradientmail")


class HfAccess(TorchAccess):
    """Gives the core's :class:`Training` access to a Hugging Face ``Trainer``: its model, optimizer, data and counters.

    The callback creates one for each training, and ``Training`` calls it on the training thread.

    Args:
        trainer: The trainer that is about to train.
        parts: The keyword arguments of its events: model, optimizer, loader and so on. The callback keeps them up to
            date.
        options: The user's arguments.
        training: The core's part of this training.
        data_position: Returns the position in the data, for remote checkpoints.
        make_job: Returns the loop for a shared job.
        is_resumed: If True, nothing is restored from a remote checkpoint.

    Attributes:
        fast_forward: Where :meth:`skip_to` has moved the trainer; None if it wasn't called.
        has_overflow: Whether the optimizer has skipped its last update, because the gradients overflowed.
    """

    checkpoint: TrainerCheckpoint | None
    sets_seed = True

    def __init__(
        self,
        trainer: Trainer,
        parts: Mapping[str, object],
        options: TrainerOptions,
        training: Training,
        data_position: Callable[[], DataPosition],
        make_job: Callable[["HfAccess"], JobLoop],
        *,
        is_resumed: bool,
    ) -> None:
        super().__init__(find_module(trainer), options)
        self._trainer = trainer
        self.parts = parts
        self._data_position = data_position
        self._make_job = make_job
        self._is_resumed = is_resumed
        self._step_hook: RemovableHandle | None = None
        self.fast_forward: FastForward | None = None
        self._training = training
        self.has_overflow = False

    def open_stage(self) -> NodeProcesses:
        """Wrap the model for a new run, and return the node's processes with it.

        Also watches the optimizer for skipped updates, and creates the remote checkpoint if the user asks for one.
        """
        self.close()
        trainer = self._trainer
        model = cast(nn.Module, self.parts["model"])
        wrapped_optimizer = self.parts["optimizer"]
        optimizer = getattr(wrapped_optimizer, "optimizer", wrapped_optimizer)
        is_ignored = self._is_resumed or self.adapter is not None  # only the first stage restores a remote checkpoint

        optimizers = [optimizer] if isinstance(optimizer, Optimizer) else []
        adapter = self.adapt(model, optimizers, lambda: [trainer.model_wrapped, trainer.optimizer])
        adapter.trainer_description = describe_trainer(trainer)
        if isinstance(optimizer, Optimizer) and reports_steps(optimizer):
            self._step_hook = optimizer.register_step_post_hook(self._note_overflow)

        processes = _make_processes(trainer, adapter)
        if self.options.remote_checkpoint_every is not None:
            check_remote_checkpoints(processes.size, uses_deepspeed=adapter.uses_deepspeed)
            self.checkpoint = TrainerCheckpoint(
                trainer, model, wrapped_optimizer, self._data_position, is_ignored=is_ignored
            )
            if self._training.splits_work:  # the run keeps the best model
                self.checkpoint.omitted.pop("the best checkpoint", None)
            # A new process gets to a later stage in the same way, and would ignore its checkpoint, too.
            self.restores_later_stages = not is_ignored
        return processes

    def count_steps(self) -> tuple[int, int]:
        """Return the trainer's current optimizer step, and its last one."""
        return self._trainer.state.global_step, self._trainer.state.max_steps

    def identify(self) -> Identity:
        """Return the settings, data and base model that tell this training from others in the same mailbox."""
        trainer = self._trainer
        args = trainer.args
        length = f"{args.max_steps} steps" if args.max_steps > 0 else f"{args.num_train_epochs:g} epochs"
        settings: dict[str, object] = {"trainer": type(trainer).__name__, "length": length}
        # transformers 5 has one argument for both kinds of warm-up.
        warm_up = args.warmup_steps or getattr(args, "warmup_ratio", 0)
        settings |= select_values({"scheduler": args.lr_scheduler_type, "warm-up": warm_up})

        # TRL takes steps_per_generation from the accumulation. generation_batch_size shows what it means.
        left_out = ("warmup_steps", "warmup_ratio", "steps_per_generation")
        arguments = {name: value for name, value in vars(args).items() if name not in left_out}
        # The default of optim depends on PyTorch's version.
        arguments["optim"] = str(getattr(args.optim, "value", args.optim)).replace("torch_fused", "torch")

        step_samples = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
        identity = self.make_identity(settings, arguments, trainer.train_dataset, trainer.eval_dataset, step_samples)
        return add_command(identity, [args.output_dir])

    def find_data(self) -> object:
        """Return the trainer's training loader."""
        return self.parts["train_dataloader"]

    def list_step_owners(self) -> list[object]:
        """Return the objects whose attributes a training step may read or change."""
        return [*super().list_step_owners(), self._trainer, self._trainer.state, self._trainer.control]

    def make_past(self) -> TrainerPast:
        """Return the object that passes a checkpoint's best model and early stopping state on to other machines."""
        return TrainerPast(self._trainer)

    def make_job(self) -> JobLoop:
        """Return a new loop that gives the trainer this node's steps of a shared job."""
        return self._make_job(self)

    def skip_to(self, step: int) -> None:
        """Move the trainer's counters and schedule forward to ``step``, and note in ``fast_forward`` where that is."""
        self.fast_forward = fast_forward_trainer(self._trainer, self.parts["train_dataloader"], step)
        start_averages_at(self._trainer, step)

    def tell(self, text: str) -> None:
        """Log ``text`` as a warning, on the first process only."""
        if self._trainer.state.is_world_process_zero:
            logger.warning("GradientMail: %s", text)

    def close(self) -> None:
        """Remove the hook that watches the optimizer for skipped updates."""
        if self._step_hook is not None:
            self._step_hook.remove()

    def _note_overflow(self, optimizer: Optimizer, args: object, kwargs: object) -> None:
        """After an optimizer step, set ``has_overflow`` to whether the gradient scaler made it skip the update."""
        self.has_overflow = is_skipped(optimizer)


def _make_processes(trainer: Trainer, adapter: TorchModel) -> NodeProcesses:
    """Return the object through which this node's processes communicate, for one process or for several ranks."""
    if not (dist.is_available() and dist.is_initialized()) or dist.get_world_size() == 1:
        return SingleProcess(adapter)
    ranks_with_same_data = 1
    for getter in ("get_tp_size", "get_cp_size", "get_sp_size"):
        ranks_with_same_data *= getattr(trainer, getter, lambda: 1)()
    return TorchProcesses(adapter, trainer.args.device, replicas=dist.get_world_size() // ranks_with_same_data)


def describe_trainer(trainer: Trainer) -> Description:
    """Return the trainer's tokenizer, schedule and held-out data, in the form in which nodes compare them."""
    processor = trainer.processing_class
    tokenizer = describe_tokenizer(processor) or describe_tokenizer(trainer.data_collator)
    training = select_fields({name: getattr(trainer.args, name, None) for name in _SCHEDULE_ARGUMENTS})
    training |= {"steps": trainer.state.max_steps, "held_out": describe_held_out(trainer.eval_dataset, is_exact=False)}
    if template := getattr(processor, "chat_template", None):
        training["chat_template"] = f"digest {fingerprint(template):.16}"
    if processor is None:
        processor = getattr(trainer.data_collator, "tokenizer", None)
    return Description(model={"tokenizer": tokenizer} if tokenizer else {}, training=training, tokenizer=processor)


def describe_recipe(trainer: Trainer) -> Recipe | None:
    """Return the trainer's ``max_steps``, and a digest of its other arguments, its model, optimizer and data.

    The digest shows whether a further training in this process is an earlier one with a later end.

    Returns:
        None without ``max_steps``, or if the data has no digest.
    """
    if trainer.args.max_steps <= 0:
        return None
    data = describe_held_out(trainer.train_dataset)
    if "digest" not in data:
        return None

    # logging_dir contains the time.
    arguments = {name: value for name, value in vars(trainer.args).items() if name not in ("max_steps", "logging_dir")}
    modules = list(trainer.model.modules()) if trainer.model is not None else []
    fields = [{name: value for name, value in vars(module).items() if _is_setting(name, value)} for module in modules]
    optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
    class_names = [type(part).__qualname__ for part in (trainer, optimizer, trainer.lr_scheduler)]
    settings = [arguments, class_names, getattr(optimizer, "defaults", None), trainer.model, fields, data]
    return Recipe(fingerprint(repr(settings)), trainer.args.max_steps)


def _is_setting(name: str, value: object) -> bool:
    """Return whether a module's attribute is a setting: a config, or a string or number other than ``training``."""
    return name.endswith("config") or (isinstance(value, str | int | float) and name != "training")


_UNSUPPORTED: Final = {
    "MEGATRON_LM": "Megatron-LM divides the model into parts with other names and shapes",
}


def check_trainer(trainer: Trainer) -> None:
    """Raise :class:`ConfigurationError` if merged parameters can't be written into the trainer's model."""
    backend = getattr(trainer.accelerator.distributed_type, "name", "")
    if backend in _UNSUPPORTED:
        raise ConfigurationError(f"{_UNSUPPORTED[backend]}.", "Train with DDP (torchrun), FSDP2 or DeepSpeed instead.")


def check_not_searching(state: TrainerState) -> None:
    """Raise :class:`ConfigurationError` during a hyperparameter search."""
    if state.is_hyper_param_search:
        raise ConfigurationError(
            "A run trains one model, and a hyperparameter search trains several.",
            "Search without GradientMailCallback, then train with the best parameters.",
        )


def check_remote_checkpoints(processes: int, *, uses_deepspeed: bool) -> None:
    """Raise :class:`ConfigurationError` for several processes or DeepSpeed, which can't save remote checkpoints."""
    if processes > 1 or uses_deepspeed:
        raise ConfigurationError(
            "remote_checkpoint_every doesn't support nodes with several processes, or DeepSpeed.",
            "Save checkpoints on disk instead.",
        )


def check_splittable(trainer: Trainer) -> None:
    """Raise :class:`ConfigurationError` if the trainer's steps can't be divided among machines (``split_work``)."""
    if any(cls.__name__ == "AsyncGRPOTrainer" for cls in type(trainer).__mro__):
        raise ConfigurationError(
            "AsyncGRPOTrainer generates for the whole dataset on every machine, so split_work can't divide its work.",
            "Use GRPOTrainer, or pass split_work=False.",
        )
    if count_block_steps(trainer) > 1 and not (hasattr(trainer, COMPLETIONS) and hasattr(trainer, BATCH_COUNT)):
        raise ConfigurationError(
            "This trainer uses its completions in several optimizer steps, and split_work may give these to different "
            "machines.",
            "Set num_iterations=1, and leave steps_per_generation out. Or pass split_work=False.",
        )
    if getattr(trainer, "get_sp_size", lambda: 1)() > 1:
        raise ConfigurationError(
            "split_work doesn't support sequence parallelism.", "Leave it out, or pass split_work=False."
        )
