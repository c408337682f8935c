"""Stand-ins for the train loaders, through which Lightning reads the batches of a shared job."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from gradientmail_core.plugin.torch import is_a, replacing
from gradientmail_lightning import internals
from gradientmail_lightning.step_fit import TrainerFit
from gradientmail_lightning.train_data import TrainData

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class JobLoader:
    """Stands in for a train loader: yields the batches of a shared job, or outside of one the loader's own.

    It always has a length, because Lightning would otherwise fetch a batch before the run is joined. With several
    loaders, each stand-in has the length of their common epoch. Other public attributes are those of ``loader``.

    Args:
        fit: Adapts the trainer's accumulation to the job; None while a tuner or ``fast_dev_run`` trains.
        tell: Shows a warning.
    """

    def __init__(
        self, loader: Iterable[object], trainer: "Trainer", fit: TrainerFit | None, tell: Callable[[str], None]
    ) -> None:
        if isinstance(loader, JobLoader):  # a tuner has left it in the script's CombinedLoader
            loader = loader.loader
        internals.check_workers(trainer, loader)
        self.loader: Iterable[object] = loader
        self._trainer = trainer
        self._fit = fit
        self._tell = tell
        self._data: TrainData | None = None
        if hasattr(loader, "state_dict") and not is_a(loader, "DataLoader"):  # of that, only a copy may be read
            self.state_dict = loader.state_dict
            self.load_state_dict = lambda _: None

    def find_data(self) -> TrainData:
        """Return the data of all the trainer's stand-ins together. The first call creates it, and may read an epoch.

        It can't be created sooner: Lightning hands the loaders over one by one, and then asks for a length.
        """
        if self._data is not None:
            return self._data
        stand_ins = list_stand_ins(self._trainer)
        if self not in stand_ins:
            stand_ins = [self]
        data = TrainData([stand_in.loader for stand_in in stand_ins], self._trainer, self._fit, self._tell)
        for stand_in in stand_ins:
            stand_in._data = data
        if len(stand_ins) > 1:  # the script may ask for their own lengths
            internals.hide_stand_ins(self._trainer, JobLoader)
        return data

    def __getattr__(self, name: str) -> object:
        """Return a public attribute of the wrapped loader, except for its methods that save and restore state."""
        # The run knows which batches are left, so the loader's own position isn't restored.
        if name.startswith("_") or name in ("loader", "state_dict", "load_state_dict"):
            raise AttributeError(name)
        return getattr(self.loader, name)

    @property
    def worker_init_fn(self) -> object:
        """The wrapped loader's ``worker_init_fn``. Lightning may set it."""
        return getattr(self.loader, "worker_init_fn")  # noqa: B009  # other iterables have none

    @worker_init_fn.setter
    def worker_init_fn(self, function: object) -> None:
        vars(self.loader)["worker_init_fn"] = function

    def __len__(self) -> int:
        """Return the batches of an epoch on this machine; those of the whole job if the data has no epochs."""
        return self.find_data().length

    def __iter__(self) -> Iterator[object]:
        """Yield the job's next batches, or outside of a job those of the wrapped loader."""
        job_batches = self._data.job_batches if self._data else None
        # Unlike `yield from`, this leaves the job's iterator open when Lightning drops that of an epoch.
        for batch in job_batches or self.loader:  # noqa: UP028
            yield batch


def list_stand_ins(trainer: "Trainer") -> Sequence[JobLoader]:
    """Return the :class:`JobLoader` objects that the training loop reads instead of the script's loaders."""
    return [loader for loader in internals.list_loaders(trainer) if isinstance(loader, JobLoader)]


@contextmanager
def hiding_count(trainer: "Trainer") -> Iterator[None]:
    """Within this context, hide the length of an epoch that was found by reading a loader without a length.

    So the script computes the same schedule as without a job.
    """
    original_setup_data = trainer.fit_loop.setup_data

    def set_up_data() -> None:
        original_setup_data()
        if any(stand_in.find_data().is_counted for stand_in in list_stand_ins(trainer)):
            stack.enter_context(replacing(trainer.fit_loop, max_batches=math.inf))

    with ExitStack() as stack, replacing(trainer.fit_loop, setup_data=set_up_data):
        yield
