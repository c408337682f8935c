"""Changes a ``Trainer``'s accumulation and batch size, so that its steps are as large as those of the shared job.

A machine with fewer GPUs than the job's first one accumulates more batches, for example. The changes last for one
training. The *shape* of a step is its number of processes, their batch size and their accumulation.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import has_length

from gradientmail_core import RunMismatch
from gradientmail_core.plugin import StepShape, TrainerOptions, Training, make_step_mismatch
from gradientmail_core.plugin.torch import (
    PACKING_SPREAD,
    WHOLE_DATASET,
    StepFit,
    ask_leader,
    count_dataset,
    count_halvings,
    describe_loader,
    replacing,
    shrink_batch,
)
from gradientmail_hf.completions import count_served_batches
from gradientmail_hf.internals import BATCH_SIZE, COMPLETIONS, STEPS_ON_REST, TRAINING_LOOP, Method, wrap_method

_STEP_COUNT_ARGUMENTS: Final = ("max_steps", "warmup_steps", "eval_steps", "save_steps", "logging_steps")
ESTIMATE_SPREAD: Final = 0.01
"""Counts of randomly packed steps differ by this share, and by a step in each epoch. More is another length."""
_FIT_ATTRIBUTE: Final = "gradientmail_step_fit"
"""The attribute in which a trainer has its :class:`StepFit` during a training."""


class StepShapes(NamedTuple):
    """The shape of this machine's ``own`` steps, and the shape that it proposes for the ``job``."""

    own: StepShape
    job: StepShape


def fit_steps(trainer: Trainer, callback: TrainerOptions, training: Training) -> None:
    """Wrap the trainer's loop, so that each later training adapts its batch size and accumulation to the shared job.

    That happens when the training creates its loader, and only while the trainer has ``callback`` and shares its steps.
    """

    def wrap(original: Method) -> Method:
        def train(*args: object, **kwargs: object) -> object:
            has_callback = any(other is callback for other in trainer.callback_handler.callbacks)
            if not (training.splits_work and has_callback):
                return original(*args, **kwargs)
            fit = StepFit(callback, partial(ask_leader, trainer.args.world_size))
            with ExitStack() as undo, fit.joining():
                make_loader = partial(_make_fitted_loader, trainer, trainer.get_train_dataloader, fit, undo)
                undo.enter_context(replacing(trainer, get_train_dataloader=make_loader))
                return original(*args, **kwargs)

        return train

    wrap_method(trainer, TRAINING_LOOP, wrap)


def find_shapes(trainer: Trainer, loader: object) -> StepShapes:
    """Return the processes, batch size and accumulation of this machine's steps, and those it proposes for the job.

    Call it after the trainer has loaded its checkpoint.

    Raises:
        RunMismatch: The checkpoint counts steps of another size than the job's.
    """
    fit: StepFit | None = vars(trainer).get(_FIT_ATTRIBUTE)
    if fit is None:  # the callback was attached after the loader was made
        shape = _describe_step(trainer, loader)
        return StepShapes(shape, shape)

    expected_step = (trainer.state.epoch or 0) * fit.job.epoch_steps
    if fit.own != fit.given and expected_step and not _is_near(trainer.state.global_step, expected_step):
        raise RunMismatch(
            f"A step of this job has {fit.job}, but the checkpoint counts steps of another size.",
            "Use another mailbox, and start the machine that wrote the checkpoint before the others.",
        )
    return StepShapes(fit.own, fit.job)


def _describe_step(trainer: Trainer, loader: Any) -> StepShape:
    """Return the processes, batch size and accumulation of a step that the trainer makes with ``loader``."""
    args = trainer.args
    # With tensor, context or sequence parallelism, several ranks read the same data.
    copies = math.prod(getattr(trainer, name, lambda: 1)() for name in ("get_tp_size", "get_cp_size", "get_sp_size"))
    batches = len(loader) if has_length(loader) else 0
    accumulate = args.gradient_accumulation_steps
    shape = describe_loader(loader, batches, accumulate, args.world_size, min(copies, args.world_size))

    if hasattr(trainer, COMPLETIONS):  # a trainer that generates, such as GRPO
        iterations = getattr(args, "num_iterations", 1)
        served_batches = count_served_batches(trainer)
        rounds = 0 if accumulate % served_batches else accumulate // served_batches
        shape = replace(shape, batch=0, rounds=rounds, iterations=iterations, is_whole=False)

    batch = shape.batch or getattr(trainer, BATCH_SIZE)
    devices = math.gcd(max(args.n_gpu, 1), batch)  # without a launcher, one process uses all GPUs
    shape = replace(shape, closes_gaps=args.max_steps > 0, steps_on_rest=STEPS_ON_REST)
    return replace(shape, processes=shape.processes * devices, batch=batch // devices)


def _make_fitted_loader(trainer: Trainer, make_loader: Callable[[], Any], fit: StepFit, undo: ExitStack) -> object:
    """Agree with the other machines on the size of a step, adapt the trainer's arguments, and return its loader.

    Args:
        trainer: The trainer that asks for its training loader.
        make_loader: Its original ``get_train_dataloader``.
        fit: Makes the agreement through the mailbox.
        undo: Takes back all changes when the training ends.

    Raises:
        RunMismatch: This machine can't make steps of the job's size.
    """
    if _FIT_ATTRIBUTE in vars(trainer):  # a hook asks for another loader
        return make_loader()

    # Agree on the step, and on the arguments that count steps.
    args = trainer.args
    loader = _note_whole_dataset(trainer, make_loader)
    script_shape = _describe_step(trainer, loader)
    data = [type(trainer).__name__, count_dataset(loader), args.dataloader_drop_last, script_shape.iterations]
    counts = {name: getattr(args, name) for name in _STEP_COUNT_ARGUMENTS if type(getattr(args, name)) is int}
    first_counts = fit.choose(script_shape, data, counts=counts)
    if fit.own.rounds and has_length(loader):  # it cuts its completions itself, so only its batch size can help
        smaller = replace(fit.own, batch=shrink_batch(fit.own.batch, count_halvings("training")))
        fit.own = smaller.fit(fit.job) or fit.own
    first_max_steps = first_counts.get("max_steps", 0)
    if _are_counts_derived(args, script_shape, fit.job, first_max_steps, is_packed=_is_packed(loader)):
        undo.enter_context(replacing(args, **{name: first_counts.get(name, counts[name]) for name in counts}))
    undo.enter_context(replacing(trainer, **{_FIT_ATTRIBUTE: fit}))

    # Make the loader again with this machine's new batch size.
    if fit.own != script_shape:
        _set_shape(trainer, script_shape, fit.own, undo)
        loader = _note_whole_dataset(trainer, make_loader)
        has_new_batch_size = fit.own.batch != script_shape.batch
        is_ignored = has_new_batch_size and has_length(loader) and len(loader) == script_shape.epoch_batches > 1
        if is_ignored and _is_packed(loader):
            raise make_step_mismatch(script_shape, fit.job, "Its sampler doesn't follow per_device_train_batch_size.")

    # Let the trainer count its steps from the job's length of an epoch.
    if has_length(loader) and len(loader) != fit.own.epoch_batches and hasattr(trainer, "set_initial_training_values"):
        original_count_steps: Method = trainer.set_initial_training_values

        def count_steps(args: object, loader: object, *more: object) -> object:
            return original_count_steps(args, _WithLength(loader, fit.own.epoch_batches), *more)

        undo.enter_context(replacing(trainer, set_initial_training_values=count_steps))
    return loader


def _is_packed(loader: Any) -> bool:
    """Return whether the loader has no fixed batch size, as when its sampler packs samples into batches."""
    return not describe_loader(loader, 0, 1, 1).batch


def _note_whole_dataset(trainer: Trainer, make_loader: Callable[[], Any]) -> Any:
    """Return the loader from ``make_loader``, with an attribute for its dataset before Accelerate divided it."""
    original_prepare = trainer.accelerator.prepare_data_loader

    def prepare(loader: Any, *args: object, **kwargs: object) -> object:
        prepared = original_prepare(loader, *args, **kwargs)
        vars(prepared).setdefault(WHOLE_DATASET, loader.dataset)
        return prepared

    with replacing(trainer.accelerator, prepare_data_loader=prepare):
        return make_loader()


def _are_counts_derived(
    args: TrainingArguments, script_shape: StepShape, job_shape: StepShape, first_max_steps: int, *, is_packed: bool
) -> bool:
    """Return whether ``max_steps`` differs from the first machine's only because the script computes it from epochs.

    Axolotl does that, by its number of GPUs or by a trial packing. The first machine's counts then apply here too.

    Args:
        args: The trainer's arguments.
        script_shape: The step that this machine's script asks for.
        job_shape: The step of the job.
        first_max_steps: ``max_steps`` on the job's first machine.
        is_packed: Whether the sampler packs samples, so that the length of an epoch is an estimate.
    """
    pairs = ((args.max_steps, script_shape), (first_max_steps, job_shape))
    epochs = args.num_train_epochs or 1
    are_epochs = all(steps > 0 and _is_near(steps / epochs, shape.epoch_steps) for steps, shape in pairs)
    is_estimate = is_packed and abs(args.max_steps - first_max_steps) <= epochs + ESTIMATE_SPREAD * first_max_steps
    return are_epochs and (script_shape.size != job_shape.size or is_estimate) and args.max_steps != first_max_steps


def _is_near(steps: float, expected: float) -> bool:
    """Return whether two counts of steps differ by no more than one step plus the spread of random packing."""
    return abs(steps - expected) <= 1 + PACKING_SPREAD * expected


def _set_shape(trainer: Trainer, script_shape: StepShape, own_shape: StepShape, undo: ExitStack) -> None:
    """Change the trainer's batch size and accumulation from ``script_shape`` to ``own_shape``, until ``undo`` closes.

    The settings of GRPO and DeepSpeed that depend on them change too.
    """
    args = trainer.args
    batch = max(args.per_device_train_batch_size * own_shape.batch // script_shape.batch, 1)
    settings = {"gradient_accumulation_steps": own_shape.accumulate, "per_device_train_batch_size": batch}
    if own_shape.rounds and hasattr(args, "steps_per_generation"):
        parts = own_shape.rounds * own_shape.iterations
        settings |= {
            "steps_per_generation": own_shape.accumulate // parts,
            "generation_batch_size": own_shape.size // parts,
        }
    undo.enter_context(replacing(args, **settings))
    undo.enter_context(replacing(trainer, **{BATCH_SIZE: args.train_batch_size}))
    if trainer.is_deepspeed_enabled:  # its "auto" values are filled in already
        config = trainer.accelerator.state.deepspeed_plugin.deepspeed_config
        sizes = {"train_micro_batch_size_per_gpu": batch, "train_batch_size": batch * own_shape.batches}
        sizes["gradient_accumulation_steps"] = own_shape.accumulate
        undo.callback(config.update, {name: config.get(name, "auto") for name in sizes})
        config.update(sizes)


class _WithLength:
    """A stand-in for a loader that has its ``dataset`` and another length, for the trainer to count its steps from."""

    def __init__(self, loader: object, length: int) -> None:
        self.dataset = getattr(loader, "dataset", None)
        self._length = length

    def __len__(self) -> int:
        return self._length
