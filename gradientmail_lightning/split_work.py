"""Lets a Lightning trainer train its share of a job (``split_work``).

Before the first batch of each step is fetched, the trainer's counters and schedules are moved to where the job is.
Lightning then steps, logs, validates, saves and ends epochs as usual.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sized
from typing import TYPE_CHECKING, Any, cast

from gradientmail_core.adapters.data_loading.split_work_loader_order import count_dataset, find_ranks, open_loader
from gradientmail_core.adapters.torch_lr_schedules import ScriptSchedules, TrainerSchedules
from gradientmail_core.adapters.torch_parameter_names import is_a
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.job.position import Interval
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.session import Session
from gradientmail_core.session.node_session import NodeSession
from gradientmail_core.session.shared_job import SharedJob, on_leader_of

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from torch.optim import Optimizer


class JobLoader:
    """Stands in for the train ``loader``, whose batches it yields unless it is given those of a job.

    It always has a length, because Lightning would otherwise fetch a batch before the run is joined.
    """

    def __init__(self, loader: Iterable[object], trainer: "Trainer") -> None:
        self.loader = loader
        self.job_batches: Iterator[object] | None = None
        try:
            self.has_epochs, self._length = True, len(cast(Sized, loader))
        except TypeError:
            self.has_epochs = isinstance(trainer.limit_train_batches, int)
            if not self.has_epochs and (trainer.max_steps < 0 or (trainer.max_epochs or -1) > 0):
                raise ConfigurationError(
                    "The train loader has no length, so split_work can't tell how many steps its epochs have.",
                    "Set max_steps instead of max_epochs, or give the batches of an epoch as limit_train_batches.",
                ) from None
            whole = trainer.max_steps * trainer.accumulate_grad_batches
            self._length = int(trainer.limit_train_batches) if self.has_epochs else whole

    def __getattr__(self, name: str) -> object:
        # The run knows which batches are left, so the loader's own position isn't saved.
        if name.startswith("_") or name in ("loader", "state_dict", "load_state_dict"):
            raise AttributeError(name)
        return getattr(self.loader, name)

    @property
    def worker_init_fn(self) -> object:
        """The loader's, which Lightning may set."""
        return getattr(self.loader, "worker_init_fn")  # noqa: B009  # other iterables have none

    @worker_init_fn.setter
    def worker_init_fn(self, function: object) -> None:
        vars(self.loader)["worker_init_fn"] = function

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[object]:
        # Unlike `yield from`, this leaves the job's iterator open when Lightning drops that of an epoch.
        for batch in self.job_batches or self.loader:  # noqa: UP028
            yield batch


class TrainerJob:
    """The job of a trainer that is about to train. Call :meth:`join` next.

    ``begin_epoch`` is called before the first step of each epoch. Raises :class:`ConfigurationError` if the steps can't
    be shared.
    """

    def __init__(self, trainer: "Trainer", begin_epoch: Callable[[], None]) -> None:
        self._begin_epoch = begin_epoch
        self._trainer, self._loop, self._loader = trainer, trainer.fit_loop.epoch_loop, _find_loader(trainer)
        self._is_automatic = trainer.lightning_module.automatic_optimization
        self._optimizer_steps = 1 if self._is_automatic else max(len(trainer.optimizers), 1)
        self._batches, self._accumulate = int(trainer.num_training_batches), trainer.accumulate_grad_batches
        self._epoch_steps = -(-self._batches // self._accumulate)
        steps = min(
            math.inf if trainer.max_steps < 0 else -(-trainer.max_steps // self._optimizer_steps),
            math.inf if (trainer.max_epochs or -1) < 0 else cast(int, trainer.max_epochs) * self._epoch_steps,
        )
        if steps == math.inf:
            raise ConfigurationError("split_work needs to know when training ends.", "Set max_steps or max_epochs.")
        epoch_steps = self._epoch_steps if self._loader.has_epochs else 0
        self._job = Job(int(steps), epoch_steps, count_dataset(self._loader.loader))
        self._position = trainer.global_step // self._optimizer_steps
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs if not config.reduce_on_plateau]
        self._schedules = (
            TrainerSchedules(schedulers, self._skip_schedules, self._position)
            if self._is_automatic
            else ScriptSchedules(schedulers)
        )
        self._shared: SharedJob | None = None
        self._earlier = StepSet.between(0, self._position)
        self._batches_left = self._batches_read = 0
        self._is_in_step = False

    def join(self, node: NodeSession[Session]) -> int:
        """Take part in the job of the node's run, and return how far that is."""
        source = open_loader(
            self._loader.loader,
            batches=self._batches if self._job.epoch_steps else None,
            accumulate=self._accumulate,
            steps=self._job.steps,
            ranks=find_ranks(self._trainer.world_size),
            reads_ahead=False,
        )
        self._shared = SharedJob(
            on_leader_of(node),
            self._job,
            source,
            earlier=self._earlier,
            position=self._position,
            intervals=self._find_intervals(),
        )
        return self._shared.position

    def leave_stage(self, node: NodeSession[Session]) -> None:
        """Leave the run. The next :meth:`join` shares the steps that are left."""
        assert self._shared is not None
        self._earlier = self._shared.leave_stage(node)

    def begin(self) -> None:
        """Move the trainer to where the job is. If other nodes hold all remaining steps, wait for them."""
        assert self._shared is not None, "join comes first"
        self._loader.job_batches = self._read_batches()
        if self._is_automatic:
            # The last step of an epoch may have fewer batches, and a node may train it anywhere in its own epoch.
            optimization = self._loop.automatic_optimization
            stock = optimization._make_zero_grad_fn

            def make_zero_grad(batch_index: int, optimizer: "Optimizer") -> object:
                first = batch_index - batch_index % self._accumulate
                return stock(first, optimizer) if self._batches_read == 1 else None

            optimization.__dict__["_make_zero_grad_fn"] = make_zero_grad
            cast(dict[str, Any], vars(self._loop))["_should_accumulate"] = lambda: self._batches_left > 0
        if self.wait_for_step():
            self._move_to(self._shared.position)
        self._move_epochs(self._position // self._epoch_steps)

    def finish_batch(self) -> bool:
        """Note that the session has counted the batch. If that ends a step, return True: call :meth:`wait_for_step`."""
        assert self._shared is not None
        if self._batches_left:
            return False
        self._is_in_step = False
        if isinstance(self._schedules, ScriptSchedules):
            self._schedules.finish_step(is_usual=not self._trainer.is_last_batch)
        self._shared.finish_step()
        return True

    def wait_for_step(self) -> bool:
        """Return whether there is a step to train, or else wait for the job's end."""
        assert self._shared is not None
        has_step, position = self._shared.wait_for_step(), self._shared.position
        if not has_step:
            # In manual optimization, the counter lacks the steps that an optimizer has left out.
            self._trainer.should_stop |= position > self._position or not self._is_automatic
            self._move_to(position)
        elif position < self._position:  # the trainer was about to end
            self._move_to(position)
            self._move_batches(position + 1, 1)
            progress, fetcher = self._loop.batch_progress, self._trainer.fit_loop._data_fetcher
            assert fetcher is not None
            progress.is_last_batch = fetcher.done = False
        return has_step

    def close(self) -> None:
        """Give the trainer its own loader and accumulation back, and release the loader's workers."""
        self._loader.job_batches = None
        self._loop.automatic_optimization.__dict__.pop("_make_zero_grad_fn", None)
        cast(dict[str, Any], vars(self._loop)).pop("_should_accumulate", None)
        if self._shared is not None:
            self._shared.close()

    def _read_batches(self) -> Iterator[object]:
        while True:
            if self._loop.batch_progress.current.ready == 0:
                self._begin_epoch()
            if not self.wait_for_step():
                return
            assert self._shared is not None
            step = self._shared.begin_step()
            self._schedules.begin_step(self._shared.position)
            self._move_steps(self._shared.position - 1)
            self._position += 1
            self._move_batches(self._position, step.count)
            for self._batches_read, batch in enumerate(step.batches, 1):
                self._batches_left, self._is_in_step = step.count - self._batches_read, True
                yield batch
            if self._is_in_step:  # Lightning calls no hook after a batch that is None or that the module skips
                self.finish_batch()

    # -- Lightning's counters ------------------------------------------------------------------------------

    def _move_to(self, position: int) -> None:
        self._schedules.move_to(position)
        self._move_steps(position)

    def _move_steps(self, position: int) -> None:
        steps, self._position = (position - self._position) * self._optimizer_steps, position
        if self._is_automatic:
            _add(self._loop.automatic_optimization.optim_progress.optimizer.step.total, steps)
        else:
            _add(self._loop.manual_optimization.optim_step_progress.total, steps)
        self._loop._batches_that_stepped += steps // self._optimizer_steps  # the step that loggers write

    def _move_epochs(self, epoch: int) -> None:
        progress, epochs = self._trainer.fit_loop.epoch_progress, epoch - self._trainer.current_epoch
        _add(progress.total, epochs)
        _add(progress.current, epochs)

    def _move_batches(self, position: int, count: int) -> None:
        """Count the batches so that the step that ends at ``position`` needs ``count`` more."""
        epoch, step = divmod(position - 1, self._epoch_steps)
        self._move_epochs(epoch)
        progress, fetcher = self._loop.batch_progress, self._trainer.fit_loop._data_fetcher
        assert fetcher is not None
        fetcher.fetched = batches = min((step + 1) * self._accumulate, self._batches) - count
        _add(progress.current, batches - progress.current.ready)
        _add(progress.total, epoch * self._batches + batches - progress.total.ready)

    def _skip_schedules(self, start: int, stop: int) -> None:
        """Step the schedulers as Lightning does in the steps between two positions."""
        module = self._trainer.lightning_module
        for position in range(start, stop):
            epoch, step = divmod(position, self._epoch_steps)
            batches = min((step + 1) * self._accumulate, self._batches)
            for config in self._trainer.lr_scheduler_configs:
                is_step = config.interval == "step"
                count = batches if is_step else epoch + 1
                if (
                    not config.reduce_on_plateau
                    and (is_step or batches == self._batches)
                    and not count % config.frequency
                ):
                    module.lr_scheduler_step(config.scheduler, None)

    def _find_intervals(self) -> list[Interval]:
        trainer = self._trainer
        intervals = [Interval(trainer.log_every_n_steps or 0)]  # type: ignore[attr-defined]  # set later
        for callback in trainer.checkpoint_callbacks:
            steps = getattr(callback, "_every_n_train_steps", 0)
            intervals.append(Interval(steps // math.gcd(steps, self._optimizer_steps)))
        if trainer.enable_validation and trainer.val_check_batch not in (None, math.inf):
            period = 0 if trainer.check_val_every_n_epoch is None else self._epoch_steps
            intervals.append(Interval(cast(int, trainer.val_check_batch) / self._accumulate, period))
        return intervals


def _add(counters: object, count: int) -> None:
    for name, value in vars(counters).items():
        setattr(counters, name, value + count)


def _find_loader(trainer: "Trainer") -> JobLoader:
    loop = trainer.fit_loop
    loaders = loop._combined_loader.flattened if loop._combined_loader is not None else []
    obstacles = {
        "several train loaders": len(loaders) != 1,
        "reload_dataloaders_every_n_epochs": trainer.reload_dataloaders_every_n_epochs > 0,  # type: ignore[attr-defined]  # set later
        "a training_step that takes dataloader_iter": is_a(loop._data_fetcher, "_DataLoaderIterDataFetcher"),
        "GradientAccumulationScheduler": any(is_a(one, "GradientAccumulationScheduler") for one in trainer.callbacks),  # type: ignore[attr-defined]  # set later
    }
    for obstacle, is_used in obstacles.items():
        if is_used:
            raise ConfigurationError(
                f"split_work doesn't support {obstacle}, because it must know the batches of each step in advance.",
                "Leave one of them out.",
            )
    assert isinstance(loaders[0], JobLoader), "the strategy has replaced it"
    return loaders[0]
