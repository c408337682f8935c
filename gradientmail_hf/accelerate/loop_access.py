"""Describes an Accelerate loop to the core's :class:`Training`, and refuses loops that can't be shared."""

import logging
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any, Final

import torch
from accelerate import Accelerator
from accelerate.scheduler import AcceleratedScheduler
from torch import nn
from torch.utils.data import SequentialSampler

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import (
    Description,
    EvaluationPlan,
    Identity,
    Job,
    JobEnd,
    JobLoop,
    JobPlan,
    NodeProcesses,
    Outcome,
    Result,
    SingleProcess,
    TrainerOptions,
    make_step_mismatch,
)
from gradientmail_core.plugin.torch import (
    EpochLoop,
    FinalWeights,
    TorchAccess,
    TorchEvaluator,
    TorchProcesses,
    TrainerSchedules,
    count_dataset,
    describe_loader,
    find_ranks,
    find_schedulers,
    fingerprint,
    is_a,
    open_loader,
    replacing,
)
from gradientmail_hf.accelerate.epoch_schedules import EpochSchedules, skip_calls
from gradientmail_hf.accelerate.internals import Prepared, has_ended, list_prepared

logger = logging.getLogger("gradientmail")

USE_SESSION: Final = "Share this loop with Session and session.split(); see docs/loops.md."
MAX_SEED: Final = 2**32
"""Accelerate's ``set_seed`` takes only smaller seeds, and the one that PyTorch chooses by itself has 64 bits."""


class LoopAccess(TorchAccess, JobLoop):
    """Gives the core's :class:`Training` access to an Accelerate loop: its model, optimizer, schedulers and data.

    It also holds the loop's step in the shared job. ``SharedLoop`` creates it, and uses it on the training thread.

    Args:
        accelerator: Has prepared the model, the optimizer and the loader.
        loader: The prepared training loader.
        epochs: The epochs that the script trains.
        step: The optimizer steps in the checkpoint that the script has loaded.
        steps: The job's last step, if the loop breaks there.
        args: The script's arguments, which tell this training from others.
        options: The options of the run.
        by_epoch: The schedulers that the script steps once an epoch.

    Raises:
        ConfigurationError: The loop can't be shared.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        loader: Any,
        epochs: range,
        step: int,
        steps: int | None,
        args: object,
        options: TrainerOptions,
        by_epoch: Sequence[object] = (),
    ) -> None:
        prepared = _add_schedulers(list_prepared(accelerator))
        has_moved = any(wrapper.scheduler.last_epoch for wrapper in prepared.schedulers)
        epoch_schedulers = [scheduler for scheduler in by_epoch if scheduler is not None]
        if epoch_schedulers:
            _check_epoch_schedulers(prepared, epoch_schedulers)
            self.epoch_schedules = EpochSchedules(prepared.schedulers, accelerator)
            prepared = prepared._replace(schedulers=[])  # none is stepped with the optimizer
        else:
            self.epoch_schedules = EpochSchedules((), accelerator)
        _check_prepared(accelerator, prepared, loader)
        self.prepared = prepared
        self._accelerator = accelerator
        self._loader = loader
        self._args = args
        self.optimizer = prepared.optimizers[0]

        # The run merges the models that the optimizer trains.
        models = [accelerator.unwrap_model(model) for model in prepared.models]
        models = [model for model in dict.fromkeys(models) if not self._list_optimized().isdisjoint(model.parameters())]
        if not models:
            raise ConfigurationError("The optimizer trains no prepared model.", "Pass it to accelerator.prepare().")
        super().__init__(models[0] if len(models) == 1 else nn.ModuleList(models), options)

        # The job's length, and the loop's place in it.
        accumulate = accelerator.gradient_accumulation_steps
        self.position = step
        self.shape = describe_loader(loader, len(loader), accumulate, accelerator.num_processes)
        epoch_steps = self.shape.epoch_steps
        total = epochs.stop * epoch_steps if steps is None else min(steps, epochs.stop * epoch_steps)
        self._job = Job(total, epoch_steps, count_dataset(loader))
        if epochs.step != 1 or epochs.start != step // epoch_steps or (not step and has_moved):
            raise ConfigurationError(
                f"The loop's counter is at step {step:,}, which doesn't fit its first epoch, {epochs.start}, or its "
                "scheduler. So the place in the job is unknown.",
                "Count epochs from 0, and restore the counter with a checkpoint. To continue a shared job, you need no "
                "checkpoint: start its first command with --resume.",
            )

        schedulers = [wrapper.scheduler for wrapper in prepared.schedulers]
        self.schedules = TrainerSchedules(lambda: schedulers, self._skip_schedules, step)
        self.script = EpochLoop()
        self.keeps_variables = False

    def open_stage(self) -> NodeProcesses:
        """Wrap the model for a new run, and return the node's processes with it.

        Raises:
            ConfigurationError: The script has filled a cache in a random order, without a seed.
        """
        accelerator = self._accelerator
        compared = dict[str, Any]()
        if self.script.caches and not isinstance(_find_sampler(self._loader), SequentialSampler):
            compared["seed"] = torch.initial_seed()
            if torch.initial_seed() >= MAX_SEED:
                raise ConfigurationError(
                    f"`{self.script.caches[0]}` was filled in a random order, which differs between machines. Some "
                    "samples would be trained twice in an epoch, and others not at all.",
                    "Give the script the same seed on every machine, such as --seed 0.",
                )

        if accelerator.is_main_process and (bases := self._describe_bases()):
            compared["base model"] = bases

        adapter = self.adapt(self.module, [self.optimizer.optimizer], lambda: [self.optimizer])
        adapter.trainer_description = Description(model=compared)
        if accelerator.num_processes == 1:
            return SingleProcess(adapter)
        return TorchProcesses(adapter, accelerator.device, replicas=accelerator.num_processes)

    def count_steps(self) -> tuple[int, int]:
        """Return the loop's current optimizer step in the job, and the job's last one."""
        return self.position, self._job.steps

    def identify(self) -> Identity:
        """Return the length, arguments and data that tell this training from others in the same mailbox."""
        settings = {"trainer": "Accelerate", "length": f"{self._job.steps} steps"}
        arguments = getattr(self._args, "__dict__", {})
        return self.make_identity(settings, arguments, self._loader.dataset, None, self.shape.size)

    def find_data(self) -> object:
        """Return the training loader."""
        return self._loader

    def note_start(self) -> None:
        """Do nothing: a loop's step can't be repeated."""

    def find_newly_trainable(self) -> list[str]:
        """Return the names of the parameters that became trainable, without unfrozen ones that the optimizer lacks.

        For gradient checkpointing, scripts also unfreeze embeddings that they don't train.
        """
        names = super().find_newly_trainable()
        if not names or self.adapter is None:
            return []
        frozen = self.adapter.frozen_parameters
        optimized = self._list_optimized()
        return [name for name in names if name not in frozen or frozen[name] in optimized]

    def make_job(self) -> JobLoop:
        """Return this object, because it is the loop of the shared job too."""
        return self

    def skip_to(self, step: int) -> None:
        """Set the loop's position to ``step``, and move its learning rate schedulers there."""
        self.position = step
        self.schedules.move_to(step)

    def tell(self, text: str) -> None:
        """Log ``text`` as a warning, on the main process only."""
        if self._accelerator.is_main_process:
            logger.warning("GradientMail: %s", text)

    def describe(self) -> JobPlan:
        """Return the job as this loop sees it: its length, the source of its batches, and the current step."""
        shape = self.shape
        ranks = find_ranks(self._accelerator.num_processes)
        source = open_loader(
            self._loader, batches=shape.epoch_batches, accumulate=shape.accumulate, steps=self._job.steps, ranks=ranks
        )
        return JobPlan(self._job, source, (), self.position)

    def adopt(self) -> None:
        """Check that this machine's steps are like the first machine's, and share evaluations if the loop has any.

        Raises:
            RunMismatch: The first machine has another number of processes, batch size or accumulation.
        """
        first = self.driver.data.shape
        if first is not None and first != self.shape:
            raise make_step_mismatch(self.shape, first, "A script computes its schedule and its caches from these.")
        # Another prepared loader is taken for an evaluation's. A loop with kept variables uses Validations instead.
        if len(self.prepared.loaders) > 1 and not self.keeps_variables:
            self.evaluator = ScriptEvaluator(self, self)

    def find_script_hooks(self) -> list[str]:
        """Return ``["your loop"]``: the whole loop is the script's own code, so every machine makes each evaluation."""
        return ["your loop"]

    def share_averages(self, end: JobEnd | None) -> None:
        """After the job's last step, give all machines the moving averages of the machine that joined first.

        Does nothing if the job isn't finished (``end`` is None), or if the loop has no such average.
        """
        if end is None or not self.script.averages:
            return
        holder = nn.Module()
        has_ranks = self._accelerator.num_processes > 1
        for number, tensor in enumerate(part for average in self.script.averages for part in average.list_trained()):
            holder.register_buffer(f"average_{number}", tensor.detach())
        weights = FinalWeights(holder, [*holder.state_dict()], has_ranks=has_ranks)
        weights.share(partial(end.exchange, is_expected=True))

    def read_first_batch(self) -> object:
        """Return the loader's first batch, for a step that makes no update. The loader is left ready for a new pass."""
        batch = next(iter(self._loader))
        self._loader.end()
        return batch

    @contextmanager
    def idling(self) -> Iterator[None]:
        """Within this context, a training step changes neither the model's parameters and buffers nor the optimizer."""
        buffers = [(buffer, buffer.clone()) for buffer in self.module.buffers()]
        with (
            replacing(self.optimizer, step=wraps(self.optimizer.step)(lambda *_, **__: None)),
            warnings.catch_warnings(action="ignore"),  # a scheduler expects the optimizer's step
        ):
            yield
        self.optimizer.zero_grad()
        if (scaler := self._accelerator.scaler) is not None:  # it remembers that clipping has unscaled the gradients
            scaler.update(scaler.get_scale())
        for buffer, values in buffers:
            buffer.data.copy_(values)

    def count_scheduled(self) -> list[int]:
        """Return how many steps each scheduler has made, of the schedulers that step with the optimizer."""
        return [wrapper.scheduler.last_epoch for wrapper in self.prepared.schedulers]

    def have_schedules_moved(self, before: list[int]) -> bool:
        """Return whether each scheduler has made more steps than its count in ``before``, or has no step left."""
        schedulers = (wrapper.scheduler for wrapper in self.prepared.schedulers)
        return all(
            scheduler.last_epoch > count or has_ended(scheduler)
            for scheduler, count in zip(schedulers, before, strict=True)
        )

    def _skip_schedules(self, start: int, stop: int) -> None:
        """Advance the learning rate schedulers from step ``start`` to step ``stop``, without training."""
        for scheduler in self.prepared.schedulers:
            skip_calls(scheduler, stop - start, self._accelerator)

    def _describe_bases(self) -> dict[str, str | None]:
        """Return digests of the frozen models that a trained adapter runs inside, so that machines can compare them.

        This applies to an adapter without ``forward``, such as kohya's; for other models the result is empty. Each key
        has the model's number, class and dtypes. Only equal keys are compared, so a machine may use another dtype.
        """
        models = [self._accelerator.unwrap_model(model) for model in self.prepared.models]
        optimized = self._list_optimized()
        trained_classes = {type(model) for model in models if not optimized.isdisjoint(model.parameters())}
        if any(cls.forward is not nn.Module.forward for cls in trained_classes):
            return {}
        digests = {}
        for number, model in enumerate(models):
            is_copy = type(getattr(model, "module", model)) in trained_classes  # such as a moving average
            if not is_copy and not any(parameter.is_meta for parameter in model.parameters()):
                dtypes = ", ".join(sorted({str(parameter.dtype) for parameter in model.parameters()}))
                name = f"{number} ({type(model).__name__}, {dtypes})"
                digests[name] = fingerprint([*model.named_parameters()])
        return digests

    def _list_optimized(self) -> set[torch.Tensor]:
        return {parameter for group in self.optimizer.param_groups for parameter in group["params"]}


class ScriptEvaluator(TorchEvaluator):
    """The evaluator of an Accelerate loop, which only lets all machines load the same model for an evaluation.

    The script evaluates by itself and keeps its metrics, so the results are empty.
    """

    plan = EvaluationPlan()
    has_told_cost = True  # that message advises evaluate="once", which needs the metrics

    def evaluate(self, step: int, *, decides: bool = True) -> Outcome:
        """Return an empty result for ``step``, because the script evaluates by itself."""
        return Outcome(Result(step, {}))

    def replay(self, result: Result, *, has_model: bool) -> bool:
        """Do nothing and return False (no stop), because results have no metrics to pass to the script."""
        return False


def _find_sampler(loader: Any) -> object:
    """Return the sampler that decides the order of a prepared loader's samples; None if it has none."""
    batches = getattr(loader.batch_sampler, "batch_sampler", loader.batch_sampler)  # inside Accelerate's
    return getattr(loader if batches is None else batches, "sampler", None)


def _add_schedulers(prepared: Prepared) -> Prepared:
    """Return ``prepared`` with the optimizers' other schedulers added, which the script hasn't given to Accelerate.

    They get Accelerate's wrapper, in the mode in which each call of ``step`` counts once.
    """
    optimizers = [optimizer for wrapper in prepared.optimizers for optimizer in (wrapper, wrapper.optimizer)]
    schedulers = find_schedulers(optimizers)
    known = [wrapper.scheduler for wrapper in prepared.schedulers]
    added = [
        AcceleratedScheduler(scheduler, prepared.optimizers, step_with_optimizer=False)
        for scheduler in schedulers
        if scheduler not in known
    ]
    return prepared._replace(schedulers=[*prepared.schedulers, *added])


def _check_epoch_schedulers(prepared: Prepared, stepped: Sequence[object]) -> None:
    """Raise :class:`ConfigurationError` unless the script steps just its optimizer's only scheduler once an epoch.

    ``stepped`` are the objects whose ``step()`` it calls once an epoch. Several schedulers would change the rate in
    turns, which a machine that joins late can't repeat.
    """
    if len(prepared.schedulers) > 1 or len(stepped) > 1:
        problem = "has several schedulers, and steps one of them once an epoch"
    elif not any(stepped[0] is part for wrapper in prepared.schedulers for part in (wrapper, wrapper.scheduler)):
        problem = f"calls step() of a {type(stepped[0]).__name__} once an epoch, which isn't its optimizer's scheduler"
    else:
        return
    raise ConfigurationError(f"SharedLoop can't share a loop that {problem}.", USE_SESSION)


def _check_prepared(accelerator: Accelerator, prepared: Prepared, loader: Any) -> None:
    """Raise :class:`ConfigurationError` if the loop's backend, optimizers, loader or schedulers can't be shared."""
    backend = accelerator.distributed_type.name
    accumulate = accelerator.gradient_accumulation_steps
    if not (backend == "NO" or backend.startswith("MULTI_")) or getattr(accelerator, "parallelism_config", None):
        problem = f"shards its model ({backend})"
    elif len(prepared.optimizers) != 1:
        problem = f"has {len(prepared.optimizers)} prepared optimizers"
    elif loader not in prepared.loaders or not count_dataset(loader) or not len(loader):
        problem = "reads a stream, or a loader that is empty or isn't prepared"
    elif len(loader) % accumulate and not accelerator.gradient_state.sync_with_dataloader:
        problem = "accumulates across the end of an epoch"
    elif any(is_a(wrapper.scheduler, "ReduceLROnPlateau") for wrapper in prepared.schedulers):
        problem = "uses ReduceLROnPlateau"
    elif accumulate > 1 and not all(wrapper.step_with_optimizer for wrapper in prepared.schedulers):
        problem = "accumulates, and has a scheduler that isn't prepared to step with the optimizer"
    else:
        return
    raise ConfigurationError(f"SharedLoop can't share a loop that {problem}.", USE_SESSION)
