"""Everything that the strategies use of Lightning beyond its public interface."""

import copy
import importlib
import logging
import math
import signal
import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, cast

from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves, tree_map_only

from gradientmail_core.plugin import TERMINATION, check_internals
from gradientmail_core.plugin.torch import WatchedMetrics, do_nothing, is_a, replacing
from gradientmail_lightning.trainer_settings import get_callbacks

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.loops.fetchers import _DataFetcher
    from lightning.pytorch.loops.progress import _ProcessedTracker

OLDEST: Final = "2.4"
"""The oldest version of Lightning that the plugin supports."""
_SWA: Final = "StochasticWeightAveraging"
_TRAINER_NAMES: Final = (
    "_checkpoint_connector._loaded_checkpoint",
    "_checkpoint_connector._get_loops_state_dict",
    "_logger_connector._callback_metrics",
    "_logger_connector._first_loop_iter",
    "_logger_connector.log_eval_end_metrics",
    "_logger_connector.update_train_step_metrics",
    "_signal_connector._sigterm_notifier_fn",
    "fit_loop._combined_loader",
    "fit_loop._data_fetcher",
    "fit_loop._data_source",
    "fit_loop._last_train_dl_reload_epoch",
    "fit_loop.epoch_loop._batches_that_stepped",
    "fit_loop.epoch_loop._should_check_val_fx",
    "fit_loop.epoch_loop._should_accumulate",
    "fit_loop.epoch_loop.automatic_optimization._make_zero_grad_fn",
    "fit_loop.epoch_loop.automatic_optimization._on_before_zero_grad",
)
"""The private attributes of a trainer that are checked before it joins a run."""
_METRIC_DICTS: Final = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics")


def replace_strategy(trainer: "Trainer", strategy: object) -> None:
    """Make the trainer and its launcher use another ``strategy``, which has all attributes of the current one."""
    if hasattr(trainer.strategy.launcher, "_strategy"):
        vars(trainer.strategy.launcher)["_strategy"] = strategy
    vars(trainer._accelerator_connector)["strategy"] = strategy


def find_trainer(module: "LightningModule") -> "Trainer | None":
    """Return the module's trainer, or None if it has none.

    Raises:
        ConfigurationError: If this version of Lightning lacks a private name that the plugin uses.
    """
    is_standalone = any(cls.__module__.startswith("pytorch_lightning.") for cls in type(module).__mro__)
    package = "pytorch-lightning" if is_standalone else "lightning"
    check_internals(module, ["_trainer", "_on_before_batch_transfer", "_current_fx_name"], package, OLDEST)
    if module._trainer is not None:
        check_internals(module._trainer, _TRAINER_NAMES, package, OLDEST)
    return module._trainer


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer inside a ``LightningOptimizer``. Any other optimizer is returned as it is."""
    return getattr(optimizer, "_optimizer", optimizer)


def count_optimizers(trainer: "Trainer") -> int:
    """Return by how much a step raises ``global_step``. In manual optimization, each optimizer is assumed to step."""
    return 1 if trainer.lightning_module.automatic_optimization else max(len(trainer.optimizers), 1)


def add_steps(trainer: "Trainer", steps: int) -> None:
    """Move the trainer's ``global_step``, and the step that loggers write, by ``steps``, which may be negative."""
    loop = trainer.fit_loop.epoch_loop
    if trainer.lightning_module.automatic_optimization:
        _add(loop.automatic_optimization.optim_progress.optimizer.step.total, steps)
    else:
        _add(loop.manual_optimization.optim_step_progress.total, steps * count_optimizers(trainer))
    loop._batches_that_stepped += steps


def add_epochs(trainer: "Trainer", epochs: int) -> None:
    """Move the trainer's ``current_epoch`` by ``epochs``, which may be negative."""
    _add(trainer.fit_loop.epoch_progress.total, epochs)
    _add(trainer.fit_loop.epoch_progress.current, epochs)


def forget_restart(trainer: "Trainer") -> None:
    """Let a trainer begin with a new epoch, instead of finishing that of its checkpoint."""
    loop = trainer.fit_loop
    epoch = trainer.current_epoch
    getattr(loop, "on_iteration_done", lambda: None)()  # from 2.5 on
    loop._restarting = False
    loop.epoch_loop.restarting = False
    for inner in (loop.epoch_loop, loop.epoch_loop.val_loop):
        getattr(inner, "on_iteration_done", lambda: None)()
    for counters in (loop.epoch_progress.total, loop.epoch_progress.current):
        vars(counters).update(dict.fromkeys(vars(counters), epoch))


def mark_step_saved(trainer: "Trainer") -> None:
    """Keep periodic checkpoints from saving the current step again while the next one accumulates."""
    for callback in trainer.checkpoint_callbacks:
        if getattr(callback, "_every_n_train_steps", 0):
            vars(callback)["_last_global_step_saved"] = trainer.global_step


def skip_batches(trainer: "Trainer", batches: int) -> None:
    """Count ``batches`` of the epoch as trained, so that it ends earlier. Call it when its first batch starts."""
    _add(trainer.fit_loop.epoch_loop.batch_progress.total, batches)
    _add(trainer.fit_loop.epoch_loop.batch_progress.current, batches)
    _get_fetcher(trainer).fetched += batches


def set_batches(trainer: "Trainer", in_epoch: int, total: int) -> None:
    """Set the trainer's counts of trained batches: in the current epoch, and in the whole training."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    _get_fetcher(trainer).fetched = in_epoch
    _add(progress.current, in_epoch - progress.current.ready)
    _add(progress.total, total - progress.total.ready)


def set_epoch_length(trainer: "Trainer", batches: int) -> None:
    """Change the number of batches in an epoch. A validation at its end stays there."""
    if trainer.val_check_batch == trainer.num_training_batches:
        trainer.val_check_batch = batches
    trainer.fit_loop.max_batches = batches
    _get_fetcher(trainer).length = batches
    if (combined := trainer.fit_loop._combined_loader) is not None:
        combined.limits = batches
        restart_loaders(trainer)


def continue_epoch(trainer: "Trainer") -> None:
    """Let the epoch continue, although Lightning has marked the current batch as its last one."""
    trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = False
    _get_fetcher(trainer).done = False


def is_done(trainer: "Trainer") -> bool:
    """Return whether the training ends now, and suppress the line that Lightning logs each time that it finds so."""
    this_thread = threading.get_ident()

    def is_from_other_thread(record: logging.LogRecord) -> bool:
        return record.thread != this_thread

    log: logging.Logger = sys.modules["lightning_utilities.core.rank_zero"].log
    log.addFilter(is_from_other_thread)
    try:
        return trainer.fit_loop.done
    finally:
        log.removeFilter(is_from_other_thread)


def restart_loaders(trainer: "Trainer") -> None:
    """Create new iterators for the train loaders, and drop the batches that were fetched ahead."""
    iter(_get_fetcher(trainer))


def skip_fixed_reloads(trainer: "Trainer") -> bool:
    """If ``fit`` got the train loader itself, and no hook makes it, skip its reloads in this fit and return True."""
    if trainer.fit_loop._data_source.is_module():
        return False
    trainer.fit_loop._last_train_dl_reload_epoch = math.inf  # the next fit sets it again
    return True


def list_loaders(trainer: "Trainer") -> list[object]:
    """Return the train loaders that the loop reads, as a flat list; empty before they are loaded."""
    combined = trainer.fit_loop._combined_loader
    return combined.flattened if combined is not None else []


def get_loader_mode(trainer: "Trainer") -> str:
    """Return the ``mode`` of the train loaders' ``CombinedLoader``; ``""`` if a subclass iterates in its own way."""
    combined: Any = trainer.fit_loop._combined_loader
    stock_class = [cls for cls in type(combined).__mro__ if cls.__name__ == "CombinedLoader"][-1]
    methods = ("__iter__", "__next__", "__len__")
    is_stock = all(getattr(type(combined), method) is getattr(stock_class, method) for method in methods)
    return str(combined._mode) if is_stock else ""


def release_combined_loader(trainer: "Trainer", loaders: list[object]) -> None:
    """Let the loop read a copy of its ``CombinedLoader``, and put the script's ``loaders`` back in the original.

    The script may use the original again.
    """
    if (combined := trainer.fit_loop._combined_loader) is not None:
        fetcher = _get_fetcher(trainer)
        copied = copy.copy(combined)
        trainer.fit_loop._combined_loader = copied
        fetcher._combined_loader = copied
        if fetcher.iterator is combined:
            vars(fetcher)["iterator"] = copied
        combined.flattened = loaders


def hide_stand_ins(trainer: "Trainer", stand_in_class: type[Any]) -> None:
    """Let ``trainer.train_dataloader`` return the script's own loaders, while the loop reads their stand-ins.

    Args:
        stand_in_class: The class of the stand-ins. Each has the script's loader as ``loader``.
    """
    if (combined := trainer.fit_loop._combined_loader) is not None:
        combined._iterables = tree_map_only(stand_in_class, lambda stand_in: stand_in.loader, combined.iterables)


def check_workers(trainer: "Trainer", loader: object) -> None:
    """Give Lightning's warning if the train ``loader`` has few workers. Lightning doesn't check a stand-in."""
    sys.modules[type(trainer._data_connector).__module__]._worker_check(trainer, loader, "train_dataloader")


def takes_iterator(trainer: "Trainer") -> bool:
    """Return whether ``training_step`` fetches its batches itself."""
    return is_a(_get_fetcher(trainer), "_DataLoaderIterDataFetcher")


def validating_if(trainer: "Trainer", is_due: Callable[[], bool]) -> AbstractContextManager[None]:
    """Return a context in which ``is_due()`` decides when to validate, instead of ``val_check_interval``."""
    original_check = trainer.fit_loop.epoch_loop._should_check_val_fx

    def should_validate(fetcher: Any) -> bool:
        with replacing(trainer, val_check_batch=1 if is_due() else sys.maxsize):
            return original_check(fetcher)

    return replacing(trainer.fit_loop.epoch_loop, _should_check_val_fx=should_validate)


def set_accumulation(trainer: "Trainer", is_first: Callable[[], bool], has_more: Callable[[], bool]) -> None:
    """Let two functions decide where a step begins and ends, instead of Lightning's count of batches.

    Args:
        is_first: Returns whether the current batch is the first of its step, so that gradients are cleared.
        has_more: Returns whether more batches of the step follow, so that the optimizer waits.
    """
    loop = trainer.fit_loop.epoch_loop
    original_make_zero_grad = loop.automatic_optimization._make_zero_grad_fn

    def make_zero_grad(index: int, optimizer: Optimizer) -> object:
        return (
            original_make_zero_grad(index - index % trainer.accumulate_grad_batches, optimizer) if is_first() else None
        )

    loop.automatic_optimization.__dict__["_make_zero_grad_fn"] = make_zero_grad
    loop.__dict__["_should_accumulate"] = lambda: has_more() and not trainer.is_last_batch


def reset_accumulation(trainer: "Trainer") -> None:
    """Let Lightning's count of batches decide again where steps begin and end, after :func:`set_accumulation`."""
    trainer.fit_loop.epoch_loop.automatic_optimization.__dict__.pop("_make_zero_grad_fn", None)
    trainer.fit_loop.epoch_loop.__dict__.pop("_should_accumulate", None)


@contextmanager
def keeping_batch(trainer: "Trainer", batch: object) -> Iterator[None]:
    """Within this context, Lightning doesn't prepare ``batch`` or move it to the device, as it did that before."""
    with (
        replacing(trainer.lightning_module, _on_before_batch_transfer=lambda *_, **__: batch),
        replacing(trainer.strategy, batch_to_device=lambda batch, **_: batch),
    ):
        yield


def skipping_optimization(
    trainer: "Trainer", outputs: object, *, begins_step: bool, ends_step: bool
) -> AbstractContextManager[None]:
    """Return a context in which Lightning skips the training step and the optimizer, and uses these ``outputs``.

    Args:
        begins_step: Whether to call the ``on_before_zero_grad`` hooks, in automatic optimization.
        ends_step: Whether to raise ``global_step``.
    """
    loop = trainer.fit_loop.epoch_loop
    is_automatic = trainer.lightning_module.automatic_optimization

    def run(*_: object) -> object:
        if begins_step and is_automatic:
            loop.automatic_optimization._on_before_zero_grad(trainer.optimizers[0])
        with replacing(loop, _batches_that_stepped=0):  # Lightning counts these later
            add_steps(trainer, 1 if ends_step else 0)
        return outputs

    return replacing(loop.automatic_optimization if is_automatic else loop.manual_optimization, run=run)


def describe_batch(batch: object) -> list[tuple[int, int]]:
    """Return the id and the tensor version of each part of a batch, to detect that a part is replaced or changed."""
    parts = tree_leaves(dict(batch) if isinstance(batch, Mapping) else batch)
    return [(id(part), part._version if is_a(part, "Tensor") and not part.is_inference() else 0) for part in parts]


def list_save_intervals(trainer: "Trainer") -> list[int]:
    """Return the ``every_n_train_steps`` of each checkpoint callback, or 0."""
    return [getattr(callback, "_every_n_train_steps", 0) for callback in trainer.checkpoint_callbacks]


def is_accumulating(trainer: "Trainer") -> bool:
    """Return whether more batches of the current optimizer step follow."""
    return trainer.fit_loop.epoch_loop._should_accumulate()


def save_loops(trainer: "Trainer") -> object:
    """Return the state of the trainer's loops, with all counters, as a checkpoint stores it."""
    return trainer._checkpoint_connector._get_loops_state_dict()


@contextmanager
def showing_step(trainer: "Trainer", step: int, epoch: int) -> Iterator[None]:
    """Within this context, the trainer's counters are those of a validation after ``step``, in ``epoch``."""
    steps = step - trainer.global_step // count_optimizers(trainer)
    epochs = epoch - trainer.current_epoch
    add_steps(trainer, steps)
    add_epochs(trainer, epochs)
    try:
        with replacing(trainer.fit_loop.epoch_loop, _batches_that_stepped=step - 1):
            yield
    finally:
        add_steps(trainer, -steps)
        add_epochs(trainer, -epochs)


def without_loggers(trainer: "Trainer") -> AbstractContextManager[None]:
    """Return a context in which the trainer's loggers, and their experiments, accept every call and do nothing."""
    package = type(trainer.fit_loop).__module__.partition(".loops.")[0]
    dummy = importlib.import_module(f"{package}.loggers.logger").DummyLogger
    return replacing(trainer, _loggers=[dummy() for _ in trainer.loggers])


def run_training_step(trainer: "Trainer", batch: object) -> Any:
    """Move a batch to the device, and return the module's ``training_step`` for it, in the trainer's precision."""
    module = trainer.lightning_module
    batch = module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch), dataloader_idx=0)
    batch = trainer.strategy.batch_to_device(batch, dataloader_idx=0)
    # Many scripts save pictures of the batch with the index 0.
    arguments = trainer.fit_loop.epoch_loop._build_kwargs(OrderedDict(), batch, 1)
    with trainer.precision_plugin.train_step_context():
        return module.training_step(*arguments.values())


@contextmanager
def validating(trainer: "Trainer") -> Iterator[None]:
    """Within this context the trainer can validate, even from a hook of its training."""
    with (
        replacing(trainer.state, stage=trainer.state.stage),
        replacing(trainer._logger_connector, _first_loop_iter=None, _current_fx=None),
        replacing(trainer.lightning_module, _current_fx_name=None),
    ):
        trainer.validating = True
        yield


@contextmanager
def keeping_metrics(trainer: "Trainer") -> Iterator[None]:
    """Return a context after which the trainer's metrics are as before, whatever was logged within it."""
    connector = trainer._logger_connector
    with replacing(connector, **{name: dict(getattr(connector, name)) for name in _METRIC_DICTS}):
        yield


@contextmanager
def filtering_logs(trainer: "Trainer", may_log: Callable[[Mapping[str, object]], bool]) -> Iterator[None]:
    """Within this context, a validation's final metrics reach the loggers only if ``may_log(metrics)`` is true."""
    original_log = trainer._logger_connector.log_eval_end_metrics
    with replacing(
        trainer._logger_connector, log_eval_end_metrics=lambda logs: original_log(logs) if may_log(logs) else None
    ):
        yield


def repeating_step_metrics(trainer: "Trainer", is_following: Callable[[], bool]) -> AbstractContextManager[None]:
    """Within this context, a step for which ``is_following()`` logs the last logged metrics if it lacks them.

    Lightning repeats them by itself, except at the beginning of an epoch.
    """
    connector = trainer._logger_connector
    original_update = connector.update_train_step_metrics
    last_metrics: dict[str, Any] = {}

    def log(original_log: Callable[..., None], metrics: Mapping[str, Any]) -> None:
        nonlocal last_metrics
        last_metrics = {**last_metrics, **metrics} if is_following() else {**metrics}
        original_log(last_metrics)

    def update() -> None:
        with replacing(connector, log_metrics=partial(log, connector.log_metrics)):
            original_update()

    return replacing(connector, update_train_step_metrics=update)


def list_epoch_reductions(trainer: "Trainer") -> list[tuple[str, str]]:
    """Return the name of each value that ``training_step`` logs for an epoch, and that of its ``reduce_fx``."""
    metas = [result.meta for result in trainer.fit_loop.epoch_loop._results.values() if result.is_tensor]
    return [
        (meta.forked_name(on_step=False), getattr(meta.reduce_fx, "__name__", ""))
        for meta in metas
        if meta.on_epoch and meta.fx == "training_step"
    ]


def before_last_hooks(trainer: "Trainer", function: Callable[[], None]) -> AbstractContextManager[None]:
    """Within this context, a validation calls ``function`` between its batches and ``on_validation_epoch_end``."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    original_end = loop._on_evaluation_epoch_end

    def end() -> None:
        function()
        original_end()

    return replacing(loop, _on_evaluation_epoch_end=end)


def log_metrics(trainer: "Trainer", metrics: dict[str, Any]) -> None:
    """Pass the metrics of a whole validation to the loggers."""
    trainer.logged_metrics.update(metrics)
    trainer._logger_connector.log_eval_end_metrics(metrics)


def end_validation(trainer: "Trainer", callbacks: Sequence[object]) -> None:
    """Call ``on_validation_epoch_end`` and ``on_validation_end`` on these callbacks, and mark a validation done.

    The trainer must be within :func:`validating`.
    """
    module = trainer.lightning_module
    for hook in ("on_validation_epoch_end", "on_validation_end"):
        module._current_fx_name = hook
        for callback in callbacks:
            getattr(callback, hook)(trainer, module)
        trainer._logger_connector.on_epoch_end()
    trainer._logger_connector.reset_results()
    trainer.fit_loop.epoch_loop.val_loop._has_run = True
    note_validation(trainer)


def note_validation(trainer: "Trainer") -> None:
    """Note that the trainer has just validated. If it validates at intervals of time, the next one begins now."""
    vars(trainer)["_last_val_time"] = time.monotonic()


def save_if_best(trainer: "Trainer", callback: Any) -> None:
    """Let a ``ModelCheckpoint`` save now: a best file if the current metrics are good enough, and its last file.

    This is for a callback that otherwise saves by steps or by time.
    """
    metrics = callback._monitor_candidates(trainer)
    callback._save_topk_checkpoint(trainer, metrics)
    callback._save_last_checkpoint(trainer, metrics)


def save_if_missing(trainer: "Trainer", callback: Any) -> None:
    """Let a ``ModelCheckpoint`` save the current step unless it has that file. It deletes no older file for it."""
    if not callback.file_exists(callback.format_checkpoint_name(callback._monitor_candidates(trainer)), trainer):
        with replacing(callback, _remove_checkpoint=do_nothing):
            save_if_best(trainer, callback)


def without_ranking(callback: object) -> AbstractContextManager[None]:
    """Return a context in which a ``ModelCheckpoint`` neither saves nor ranks its best files."""
    return replacing(callback, _save_topk_checkpoint=do_nothing)


@contextmanager
def watching_metrics(trainer: "Trainer") -> Iterator[Callable[[], bool]]:
    """Return a context that gives a function, which says whether one of the trainer's metrics was read within it."""
    connector = trainer._logger_connector
    watched = {name: WatchedMetrics(getattr(connector, name)) for name in _METRIC_DICTS}
    with replacing(connector, **watched):
        yield lambda: any(metrics.is_read for metrics in watched.values())
    for name, metrics in watched.items():
        getattr(connector, name).update(metrics)


def dump_checkpoint(trainer: "Trainer") -> dict[str, Any]:
    """Return the trainer's whole state, as a checkpoint file would contain it."""
    return trainer._checkpoint_connector.dump_checkpoint(weights_only=False)


def offer_checkpoint(trainer: "Trainer", checkpoint: dict[str, object]) -> None:
    """Let the trainer restore ``checkpoint``, unless it is given a file."""
    trainer._checkpoint_connector._loaded_checkpoint = checkpoint


def share_sigterm(trainer: "Trainer") -> None:
    """Replace Lightning's SIGTERM handler by one that also tells the session. Call this before it is installed."""
    trainer._signal_connector._sigterm_notifier_fn = partial(_note_signal, trainer)  # type: ignore[method-assign]  # for this trainer only


def _note_signal(trainer: "Trainer", number: int, frame: FrameType) -> None:
    """Handle SIGTERM: tell the session, let the trainer stop after this batch, and signal launched processes."""
    TERMINATION.note()
    connector = trainer._signal_connector
    launcher = trainer.strategy.launcher
    if trainer.world_size == 1:
        type(connector)._sigterm_notifier_fn(connector, number, frame)
    elif not trainer.received_sigterm:
        # Lightning's own handler also broadcasts, which never ends while another process waits for this one.
        stop_after_batch(trainer)
        if launcher is not None:
            launcher.kill(number)


def stop_after_batch(trainer: "Trainer") -> None:
    """Make this process's trainer stop after the current batch, as if it had received SIGTERM."""
    trainer._signal_connector.received_sigterm = True


def outlive_other_processes(trainer: "Trainer") -> None:
    """Keep Lightning from killing this process when those that it has started end with an error code."""
    getattr(trainer.strategy.launcher, "procs", []).clear()


def count_epoch_batches(trainer: "Trainer") -> int:
    """Return how many batches of the current epoch are trained; 0 if the next batch begins a new epoch."""
    epochs = cast("_ProcessedTracker", trainer.fit_loop.epoch_progress.current)
    batches = cast("_ProcessedTracker", trainer.fit_loop.epoch_loop.batch_progress.current)
    trained = batches.processed if epochs.started > epochs.processed else 0
    return trained if trained < trainer.num_training_batches else 0


def count_trained_epochs(trainer: "Trainer") -> float:
    """Return ``max_epochs`` without the epoch that ``StochasticWeightAveraging`` adds for BatchNorm's statistics.

    Returns infinity if the epochs aren't limited.
    """
    if trainer.max_epochs is None or trainer.max_epochs < 0:
        return math.inf
    has_extra_epoch = any(getattr(callback, "_model_contains_batch_norm", False) for callback in get_callbacks(trainer))
    return trainer.max_epochs - 1 if has_extra_epoch else trainer.max_epochs


def is_swa_hook(method: object) -> bool:
    """Return whether ``method`` is Lightning's own hook for SWA, which :func:`switch_to_swa_schedule` repeats."""
    return getattr(method, "__qualname__", "").startswith(f"{_SWA}.")


def switch_to_swa_schedule(trainer: "Trainer", step: int, epoch: int) -> None:
    """Let ``StochasticWeightAveraging`` swap in its scheduler, if it would have done so by this ``epoch``.

    This is for an epoch whose start the trainer has skipped. The average isn't updated.
    """
    for callback in get_callbacks(trainer):
        is_waiting_swa = not getattr(callback, "_initialized", True) and is_a(callback, _SWA)
        if is_waiting_swa and callback.swa_start <= epoch <= callback.swa_end:
            stock_class: Any = [cls for cls in type(callback).__mro__ if cls.__name__ == _SWA][-1]
            with showing_step(trainer, step, epoch), replacing(callback, _latest_update_epoch=math.inf):
                stock_class.on_train_epoch_start(callback, trainer, trainer.lightning_module)


def fill_empty_averages(trainer: "Trainer") -> None:
    """Copy the module's weights into the callbacks' weight averages that were never updated.

    On a node that joins late, they would otherwise validate, and end with, the untrained model.
    """
    for callback in get_callbacks(trainer):
        average: Any = getattr(callback, "_average_model", None)
        if is_a(callback, _SWA) and not (callback.n_averaged or callback._init_n_averaged):
            callback.transfer_weights(trainer.lightning_module, average)
        elif is_a(average, "AveragedModel") and not average.n_averaged:
            average.module.load_state_dict(trainer.lightning_module.state_dict(), strict=False)


def _add(counters: object, count: int) -> None:
    """Add ``count`` to every counter (ready, completed, ...) of one of Lightning's progress trackers."""
    for name, value in vars(counters).items():
        setattr(counters, name, value + count)


def _get_fetcher(trainer: "Trainer") -> "_DataFetcher":
    """Return the object through which the training loop fetches its batches."""
    assert trainer.fit_loop._data_fetcher is not None, "it exists while training"
    return trainer.fit_loop._data_fetcher


@contextmanager
def interruptible_waits() -> Iterator[None]:
    """Within this context, SIGTERM raises ``SystemExit(143)`` if the main thread is waiting for another thread.

    Lightning only takes note of the signal, and a batch may end with a wait of minutes for other nodes.

    The previous handler is called first, and restored afterwards. Without a wait nothing is raised, so parameters are
    never half written. Nor is a node interrupted that leaves after an earlier signal. Does nothing where Python allows
    no signal handlers (outside the main thread), or if SIGTERM is ignored.
    """
    previous = signal.getsignal(signal.SIGTERM)
    if threading.current_thread() is not threading.main_thread() or previous in (None, signal.SIG_IGN):
        yield
        return

    def interrupt(number: int, frame: FrameType | None) -> None:
        if callable(previous):
            previous(number, frame)
        if not callable(previous) or (_is_waiting(frame) and not TERMINATION.is_leaving):
            raise SystemExit(128 + number)

    signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)


def _is_waiting(frame: FrameType | None) -> bool:
    """Return whether the frame that a signal has interrupted is inside Python's ``threading`` module."""
    return frame is not None and frame.f_code.co_filename == threading.__file__
