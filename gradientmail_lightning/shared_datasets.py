"""Train loaders for a :class:`SharedQueueDataset`, whose samples are divided among all nodes of a run.

Which samples a node gets is known only once it has joined the run. Lightning asks for the first batches before training
starts, so the first request joins early: by then a checkpoint is restored and the sanity check is over.

A node doesn't know in advance how many batches it will get, so the loader has no length. Lightning then looks one batch
ahead to find the end of an epoch. Unless epochs are limited to fewer batches, an epoch is one pass over the data, and a
node that joins late continues in the epoch of the others.

With several processes the leader draws the samples for all of them, so all have the same number of batches.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from torch.utils.data import DataLoader

from gradientmail_core import ConfigurationError, DiLoCo, Session
from gradientmail_core.plugin import Algorithm, Participant, SharedPasses
from gradientmail_core.plugin.torch import (
    BatchSizeFn,
    SharedQueueDataset,
    is_shuffled,
    slice_for_process,
    with_shared_samples,
)
from gradientmail_lightning.internals import interruptible_waits
from gradientmail_lightning.late_join import fast_forward_epochs

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

JoinFn: TypeAlias = Callable[["Trainer"], Session | None]
"""Returns the node's session, and joins the run before if necessary; None outside of a run."""


class SharedDatasets:
    """Replaces the train loaders of each :class:`SharedQueueDataset`, so that the nodes divide its samples.

    Args:
        join: Returns the node's session, and joins the run first if necessary.
        batch_size: Returns the size of the next batch. With None, batches keep their size.
    """

    def __init__(self, algorithm: Algorithm, join: JoinFn, batch_size: BatchSizeFn | None) -> None:
        self._algorithm = algorithm
        self._join = join
        self._batch_size_fn = batch_size
        self._names: list[str] = []
        self._is_complete = False
        self._passes: dict[str, SharedPasses] = {}
        self._newest_pass = 0
        self._saved: Mapping[str, object] = {}

    def begin(self) -> None:
        """Forget the datasets and their passes, because a new training or a later run starts."""
        self._names = []
        self._passes = {}
        self._newest_pass = 0

    def replace(
        self, loader: DataLoader[object], trainer: "Trainer", replica: int, replicas: int
    ) -> DataLoader[object]:
        """Return a copy of ``loader`` that draws this node's samples from the run, and yields this process's part.

        Args:
            replica: This process's index among those of the node that read different data.
            replicas: The number of these processes.

        Raises:
            ConfigurationError: For a loader with a sampler of its own, for two datasets of the same name, and in a
                gossip run.
        """
        dataset = loader.dataset
        assert isinstance(dataset, SharedQueueDataset)
        if self._is_complete:
            self._names = []
            self._is_complete = False
        if dataset.name in self._names:
            raise ConfigurationError(
                f"Two train loaders share the samples of {dataset.name!r}.",
                "Give each SharedQueueDataset a different name=.",
            )
        if not isinstance(self._algorithm, DiLoCo):
            raise ConfigurationError(
                "A gossip run can't divide the samples of a dataset.",
                "Give the dataset itself to the loader, or train with DiLoCo.",
            )
        self._names.append(dataset.name)
        shuffled = is_shuffled(loader)

        def draw(size: int) -> list[int]:
            """Return the samples of this process's next batch; none at the end of a pass, or outside of a run."""
            node = self._join(trainer)
            if node is None:
                return []
            samples = node.run_on_leader(lambda _: self._draw(dataset, size * replicas, shuffled, loader.drop_last))
            return slice_for_process(samples, replica, replicas)

        return with_shared_samples(loader, draw, partial(self._begin_pass, dataset, trainer), self._batch_size_fn)

    def fast_forward_epoch(self, trainer: "Trainer") -> None:
        """If an epoch is one pass over the data, move the trainer's epoch forward to the pass that it reads.

        Call this when training begins. A trainer that was restored from the end of an epoch counts it only then.
        """
        if _is_epoch_one_pass(trainer):
            fast_forward_epochs(trainer, self._newest_pass)

    def mark_trained(self) -> None:
        """Note that a batch of each loader was trained on, so that its samples aren't drawn again."""
        self._is_complete = True
        for passes in self._passes.values():
            passes.mark_trained()

    def state(self) -> dict[str, object]:
        """Return, for each dataset by name, which of the samples that this node has claimed were trained on."""
        return {name: passes.state_dict() for name, passes in self._passes.items()}

    def restore(self, state: Mapping[str, object]) -> None:
        """Let the next training continue from what :meth:`state` has returned."""
        self._saved = state

    def _begin_pass(self, dataset: SharedQueueDataset[object], trainer: "Trainer") -> bool:
        """Continue the dataset's current pass, or start the next one, after joining the run if necessary.

        All processes call this. Returns False if there is no run to share the dataset with.
        """
        node = self._join(trainer)
        if node is None:
            return False
        epoch = trainer.current_epoch if _is_epoch_one_pass(trainer) else 0
        number = node.run_on_leader(lambda leader: self._start_pass(leader, dataset, epoch))
        self._newest_pass = max(self._newest_pass, number)
        return True

    def _start_pass(self, leader: Participant, dataset: SharedQueueDataset[object], epoch: int) -> int:
        """On the first process, continue or start a pass that is no earlier than ``epoch``, and return its number.

        The first call for a dataset opens its queue in the run, and restores its saved state.
        """
        with interruptible_waits():
            if dataset.name not in self._passes:
                passes = leader.shared_passes(len(dataset), name=dataset.name, block=dataset.block)
                saved = self._saved.get(dataset.name)
                if isinstance(saved, dict):
                    passes.load_state_dict(saved)
                self._passes[dataset.name] = passes
            self._passes[dataset.name].start_pass(epoch)
        return self._passes[dataset.name].pass_number

    def _draw(
        self, dataset: SharedQueueDataset[object], count: int, shuffled: bool, whole_batches_only: bool
    ) -> list[int]:
        """Claim the next ``count`` samples of the pass, and return their indices in the dataset.

        At the end of the pass there are fewer, or none with ``whole_batches_only``.
        """
        passes = self._passes[dataset.name]
        with interruptible_waits():
            units = passes.draw(count)
        if units and whole_batches_only and len(units) < count:
            passes.discard_last()
            return []
        return [int(dataset.order(unit.pass_number, shuffled=shuffled)[unit.index]) for unit in units]


def _is_epoch_one_pass(trainer: "Trainer") -> bool:
    """Return whether an epoch reads all the data, which is so unless ``limit_train_batches`` is set."""
    return isinstance(trainer.limit_train_batches, float) and trainer.limit_train_batches == 1.0
