"""Base classes and helpers for the plugins of PyTorch trainers."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final

from torch import nn
from torch.optim import Optimizer

from gradientmail_core.adapters.data.loader_source import (
    PACKING_SPREAD,
)
from gradientmail_core.adapters.description.initial_weights import Samples
from gradientmail_core.adapters.description.torch_description import describe_held_out, describe_learning_rates
from gradientmail_core.adapters.description.torch_fingerprint import sample_weights
from gradientmail_core.adapters.torch.changing_buffers import ChangingBuffers
from gradientmail_core.adapters.torch.final_weights import FinalWeights
from gradientmail_core.adapters.torch.lr_schedules import (
    list_schedule_lengths,
)
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.adapters.torch.moving_averages import AverageWatch
from gradientmail_core.adapters.torch.optimizers import read_defaults
from gradientmail_core.adapters.torch.parameter_names import is_a
from gradientmail_core.adapters.torch.script_state import ScriptState
from gradientmail_core.adapters.torch.start_hooks import StartHooks
from gradientmail_core.errors import RunMismatch
from gradientmail_core.plugin.attributes import replacing
from gradientmail_core.plugin.job_end import JobEnd
from gradientmail_core.plugin.options import TrainerOptions
from gradientmail_core.plugin.past import copy_numbers
from gradientmail_core.plugin.trainer_access import JobLoop, TrainerAccess
from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.step_shape import StepShape
from gradientmail_core.protocol.training_records import Identity
from gradientmail_core.session.driver.driver import Driver
from gradientmail_core.session.driver.evaluator import Evaluator
from gradientmail_core.session.trainings.machine_options import select_values
from gradientmail_core.tensors.batchnorm_buffers import DEFAULT_BUFFERS

AVERAGE_IN_STEP: Final = (
    "The training step updates a moving average, which would miss the steps of other machines. To share the job, "
    "update it in on_train_batch_end or on_step_end."
)
CARRIED_RESULTS: Final = (
    "The training step uses results of earlier batches, as from a memory bank, and each machine would have its own. If "
    "that is fine, and they are buffers, set buffers='local'."
)


class TorchAccess(TrainerAccess):
    """The base of a :class:`TrainerAccess` for PyTorch: it handles weights, optimizers, unfreezing and averages.

    A subclass calls :meth:`adapt` in its ``open_stage``, and :meth:`make_identity` in its ``identify``.

    Attributes:
        options: The plugin's options.
        averages: Watches the module for frozen weights that change, which are moving averages.
        start_hooks: The script's hooks that run when the training begins.
        optimizers: Those that train the module.
        start_state: In a job, the script's state before the first join, for trial steps.
        start_step: The trainer's step at that time.
    """

    def __init__(self, module: nn.Module, options: TrainerOptions) -> None:
        self.module: nn.Module = module
        self.options = options
        self.adapter: TorchModel | None = None
        self.optimizers: list[Optimizer] = []
        self._unfrozen: dict[str, nn.Parameter] = {}
        self.averages = AverageWatch(module)
        self.start_hooks = StartHooks()
        self.start_state: ScriptState | None = None
        self.start_step = 0

    def adapt(self, model: nn.Module, optimizers: list[Optimizer], ask: Callable[[], list[object]]) -> TorchModel:
        """Create the ``adapter`` through which the next run reads and writes ``model``, and return it.

        It contains the parameters that are trainable now, and those of all earlier stages.

        Args:
            model: The module to merge.
            optimizers: The optimizers that train it.
            ask: Returns the trainer's current optimizers and model wrappers, whenever the adapter needs them.
        """
        trained = {*self.adapter.parameter_names, *self._unfrozen} if self.adapter is not None else ()
        buffers = self.options.buffers or DEFAULT_BUFFERS
        self.optimizers = optimizers
        self.adapter = TorchModel(model, buffers=buffers, trained=trained, optimizers=optimizers, _ask_trainer=ask)
        if not trained:
            self.start_hooks.keep_initial(self.adapter)
        self.averages.forget(map(self.adapter.parameter, self.adapter.parameter_names))
        return self.adapter

    def note_start(self) -> None:
        """Copy the state that the script's step has before the job's model and counters replace the trainer's."""
        self.start_state = ScriptState(self.list_step_owners())
        self.start_step = self.count_steps()[0]

    def list_step_owners(self) -> list[object]:
        """Return the objects whose attributes a training step may read or change, also while it loads its batch."""
        loader = self.find_data()
        dataset = getattr(loader, "dataset", None)
        return [self.module, (None if isinstance(dataset, list) else dataset, getattr(loader, "collate_fn", None))]

    def sample_weights(self) -> Samples:
        """Return a few values of each of the module's trained tensors, by name."""
        return sample_weights(self.module)

    def make_identity(
        self,
        settings: Mapping[str, object],
        arguments: Mapping[str, object],
        data: object,
        held_out: object,
        batch: int | None,
    ) -> Identity:
        """Return the description that tells this training from others in the mailbox.

        It adds the model's class and layers, and the optimizers' settings, to the arguments.

        Args:
            settings: The main settings, which must be equal on all machines, such as the training's length.
            arguments: The trainer's other arguments. Those that only concern a machine are left out.
            data: The training dataset or loader.
            held_out: The validation datasets or loaders.
            batch: The samples in an optimizer step, or None if unknown.
        """
        defaults = [read_defaults(optimizer) for optimizer in self.optimizers]
        rates = [values.get("lr") for values in defaults]
        main_settings = {"model": type(self.module).__name__, "learning_rate": rates or None, **settings}

        details = select_values({**(defaults[0] if defaults else {}), **arguments})
        details.pop("lr", None)
        layers = re.sub(r" at 0x\w+", "", repr(self.module))  # the address of a function
        circumstances = {"batch size": batch, "layers": digest(layers)[:16]}
        if self.optimizers:
            details["optimizer"] = type(self.optimizers[0]).__name__
        if main_settings["learning_rate"] and not self.count_steps()[0]:
            details["learning rates"] = f"{describe_learning_rates(self.optimizers)!s:.80}"

        for name, description in (("data", describe_held_out(data)), ("held-out data", describe_held_out(held_out))):
            main_settings[f"{name}'s samples"] = _count_rows(description) or None
            if "digest" in repr(description):
                circumstances[name] = digest(repr(description))[:16]
        return Identity(_format_values(main_settings), details, _format_values(circumstances))

    def find_newly_trainable(self) -> list[str]:
        """Return the names of the parameters that became trainable since the last :meth:`adapt`."""
        return self.adapter.find_newly_trainable() if self.adapter is not None else []

    def unfreeze(self, names: list[str]) -> bool:
        """Add frozen parameters to the next stage. Return False if ``names`` is empty, or one isn't frozen here.

        Only those that an optimizer already has get ``requires_grad``.
        """
        frozen = self.adapter.frozen_parameters if self.adapter is not None else {}
        if not names or not all(name in frozen for name in names):  # a hook has added them
            return False
        self._unfrozen |= {name: frozen[name] for name in names}
        # The hook that gives the others to an optimizer may look for frozen ones.
        for name in set(names) - set(self._find_untrained()):
            frozen[name].requires_grad_(True)
        return True

    def check_model(self, driver: Driver, *, has_hooks: bool) -> None:
        """Act on what the node's first steps beside others have shown, where no trial step has.

        Raises:
            RunMismatch: The job trains unfrozen parameters that no optimizer here has.
        """
        if names := self._find_untrained():
            raise RunMismatch(
                f"The job trains {names[0]}, which no optimizer on this machine has.",
                "Give all parameters to the optimizer from the start, also the frozen ones.",
            )
        buffers = driver.buffers
        if not has_hooks and driver.state.ask_leader(self.averages.has_moved):
            driver.admission.keep_alone(AVERAGE_IN_STEP)
        elif isinstance(buffers, ChangingBuffers) and not (driver.admission.has_tried or self.options.buffers):
            driver.admission.keep_alone(
                CARRIED_RESULTS if driver.state.ask_leader(buffers.list_changed_matrices) else ""
            )

    def watch_end(
        self, end: JobEnd | None, processes: int, *, has_hooks: bool, has_average: bool = False
    ) -> Callable[[], None]:
        """Note the weights before the script's last hooks, and return a function to call after those hooks.

        If the hooks have changed the weights, that function gives all machines the same ones. All processes call it.

        Args:
            end: The result of :meth:`Training.take_end`. With None, the function does nothing.
            processes: The number of this node's processes.
            has_hooks: Whether the script has hooks for the end of the training.
            has_average: Whether a hook is known to copy a moving average into the model.
        """
        if end is None or not (has_hooks or self.averages.names):
            return lambda: None
        moved_averages = self.averages.names if self.averages.has_moved() else []
        weights = FinalWeights(self.module, moved_averages, has_ranks=processes > 1)
        return partial(weights.share, partial(end.exchange, is_expected=has_average))

    def list_rates(self) -> list[tuple[MutableMapping[str, Any], str]]:
        """Return each parameter group of the optimizers, with the key of its learning rate."""
        return [(group, "lr") for optimizer in self.optimizers for group in optimizer.param_groups]

    def _find_untrained(self) -> list[str]:
        """Return the names of the parameters that were passed to :meth:`unfreeze`, but that no optimizer has."""
        optimized_ids = {id(parameter) for group, _ in self.list_rates() for parameter in group["params"]}
        return [name for name, parameter in self._unfrozen.items() if id(parameter) not in optimized_ids]

    def warn_about_buffers(self) -> None:
        """Warn of buffers that aren't merged, unless a job keeps them, or the user has set ``buffers``."""
        is_left_open = self.options.buffers is None and not self.options.split_work
        if is_left_open and self.adapter is not None and (names := self.adapter.unmerged_buffers):
            self.tell(
                f"{len(names)} buffers (such as {names[0]}) are not merged. Each node keeps its own. To merge them, "
                "set buffers='mean' on every node; to hide this warning, set buffers='statistics'."
            )


def _format_values(values: Mapping[str, object]) -> dict[str, str]:
    """Return the values as texts of at most 80 characters, without those that are None."""
    return {name: f"{value!s:.80}" for name, value in values.items() if value is not None}


def _count_rows(description: Mapping[str, Any]) -> int:
    """Return the total number of samples in a possibly nested result of :func:`describe_held_out`."""
    parts = (part for part in description.values() if type(part) is not str)  # texts are digests
    return sum(_count_rows(part) if isinstance(part, dict) else part for part in parts)


_PLATEAU_STATE = ("best", "num_bad_epochs", "cooldown_counter")


def describe_plateau(scheduler: Any) -> dict[str, float]:
    """Return the state of a ``ReduceLROnPlateau`` with its learning rates, or an empty dict for other schedulers."""
    scheduler = getattr(scheduler, "scheduler", scheduler)  # it may be wrapped
    if not is_a(scheduler, "ReduceLROnPlateau"):
        return {}
    rates = {str(number): float(group["lr"]) for number, group in enumerate(scheduler.optimizer.param_groups)}
    return rates | {name: getattr(scheduler, name) for name in _PLATEAU_STATE}


def adopt_plateau(scheduler: Any, state: object) -> None:
    """Give a ``ReduceLROnPlateau`` the state and learning rates from another machine's :func:`describe_plateau`.

    Other schedulers, and invalid parts of ``state``, are ignored.
    """
    if describe_plateau(scheduler) and isinstance(state, dict):
        scheduler = getattr(scheduler, "scheduler", scheduler)
        copy_numbers(scheduler, state, _PLATEAU_STATE)
        for number, group in enumerate(scheduler.optimizer.param_groups):
            if isinstance(rate := state.get(str(number)), float):
                group["lr"] = rate


class TorchEvaluator(Evaluator):
    """The base of an :class:`Evaluator` for PyTorch. It knows the script's hooks, averages and learning rates."""

    def __init__(self, loop: JobLoop, access: TorchAccess) -> None:
        self._loop = loop
        self._access = access

    def find_script_hooks(self) -> list[str]:
        """Return the names of the script's own hooks, or else name the model's moving average if it has one."""
        if hooks := self._loop.find_script_hooks():
            return hooks
        return ["the model's moving average"] if self.has_moving_average() else []

    def has_moving_average(self) -> bool:
        """Return whether the module has frozen weights that have changed, as a moving average does."""
        return self._access.averages.has_moved()

    def list_rates(self) -> list[tuple[MutableMapping[str, Any], str]]:
        """Return each parameter group of the optimizers, with the key of its learning rate."""
        return self._access.list_rates()

    @contextmanager
    def running(self, owner: object, step: str) -> Iterator[None]:
        """Set ``is_running`` within this context, and tell the job when the evaluation's first batch begins.

        Args:
            owner: The object that evaluates the batches.
            step: The name of its method that gets each batch, such as ``"validation_step"``.
        """

        def first_step(*args: object, **kwargs: object) -> object:
            stack.close()  # restores the original method
            if self._loop.driver.evaluations is not None:
                self._loop.driver.evaluations.note_first_batch()
            return getattr(owner, step)(*args, **kwargs)

        with replacing(self, is_running=True), ExitStack() as stack:
            stack.enter_context(replacing(owner, **{step: first_step}))
            yield


def check_schedules(driver: Driver, own: StepShape, schedulers: Iterable[object]) -> None:
    """Check that this machine's learning rate schedules are as long as those of the job's first machine.

    They are compared only if the two have different numbers of processes, from which a script may compute them.

    Args:
        driver: The job's driver, through which the machines agree.
        own: This machine's step, with its number of processes.
        schedulers: This machine's learning rate schedulers.

    Raises:
        RunMismatch: A schedule has another length.
    """
    if driver.data.shape is None or not (lengths := list_schedule_lengths(schedulers)):
        return
    match driver.data.agree(f"schedule-{driver.job.steps}", [own.processes, lengths]):
        case [int(processes), list(first_lengths)] if processes != own.processes:
            for here, there in zip(lengths, first_lengths, strict=False):
                if isinstance(there, int) and abs(here - there) > 1 + PACKING_SPREAD * here:
                    raise RunMismatch(
                        f"The learning rate schedule counts {here:,} steps with this machine's {own.processes} "
                        f"process(es), and {there:,} with the first machine's {processes}.",
                        "Compute it without the number of GPUs: from Lightning's estimated_stepping_batches, or with a "
                        f"ratio for the Trainer's warmup. Or start this machine with {own}.",
                    )
