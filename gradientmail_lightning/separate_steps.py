"""The strategy's work without ``split_work``, where every node makes all steps of the script on its own batches."""

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, TypeAlias, cast

from torch.utils.data import DataLoader

from gradientmail_core import Session
from gradientmail_core.plugin import TrainerOptions, Training
from gradientmail_core.plugin.torch import CommonOrder, SharedQueueDataset, describe_fixed_order
from gradientmail_lightning import internals
from gradientmail_lightning.data import ElasticLoaders, ShuffledLoaders
from gradientmail_lightning.global_batch_order import follow_common_order
from gradientmail_lightning.late_join import fast_forward_trainer
from gradientmail_lightning.messages import Messages
from gradientmail_lightning.remote_checkpoint_contents import TrainerCheckpoint
from gradientmail_lightning.shared_datasets import SharedDatasets
from gradientmail_lightning.trainer_settings import get_settings

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

Join: TypeAlias = Callable[["Trainer"], None]
"""Joins the run with a trainer."""
Replica: TypeAlias = tuple[int, int]
"""This process's index among those of the node that read different data, and their number."""


class SeparateSteps:
    """Chooses the data of a node that makes all steps itself (no ``split_work``), and when that node joins the run.

    It replaces the train loaders, so that the node shuffles in its own order, trains its share of a global batch, or
    draws from a :class:`SharedQueueDataset`. It also moves a trainer that joins late to the run's step.

    The strategy has one for all its trainings, and calls it from its hooks. With ``split_work``, the strategy calls
    neither ``wrap_loader`` nor ``begin_training``, so the other methods find no loaders to change.

    Args:
        count_step_batches: Returns how many batches of all the node's processes make one optimizer step.
        shares_order: Whether nodes that divide a global batch should read the data in one common order.
        one_pass: Whether, with a global batch, an epoch is one pass over the data instead of a number of batches.
    """

    def __init__(
        self,
        options: TrainerOptions,
        training: Training,
        messages: Messages,
        remote_checkpoint: TrainerCheckpoint,
        *,
        count_step_batches: Callable[[], int],
        shares_order: bool,
        one_pass: bool,
    ) -> None:
        self._options = options
        self._training = training
        self._messages = messages
        self._remote_checkpoint = remote_checkpoint

        # The global batch.
        self._has_global_batch = options.algorithm.global_batch_size is not None
        self._count_step_batches = count_step_batches
        self._shares_order = shares_order
        self._batch_share: int | None = None

        # The loaders.
        batch_size_fn = self._compute_batch_size if self._has_global_batch else None
        self._shuffled_loaders = ShuffledLoaders(keeps_position=self._keeps_position)
        self._elastic_loaders = ElasticLoaders(batch_size_fn, self._warn_fixed_batches, one_pass=one_pass)
        self._shared_datasets = SharedDatasets(options.algorithm, self._join_for_data, batch_size_fn)
        self._original_loader: object = None

        # Joining before or after the start of training. Each function is set only while that kind of join is due.
        self._early_join: Join | None = None
        self._has_joined_early = False
        self._postponed_join: Join | None = None

        # Joining a run that is ahead.
        self._has_skipped_steps = False
        self._batches_to_skip = 0

    @property
    def _keeps_position(self) -> bool:
        """Whether the loaders must track their position in the data: for a global batch, or for remote checkpoints."""
        return self._has_global_batch or self._options.remote_checkpoint_every is not None

    # -- before training -----------------------------------------------------------------------------------

    def reset(self) -> None:
        """Forget the loaders of the last training, because a trainer starts to fit or to evaluate."""
        self._elastic_loaders.begin()
        self._shuffled_loaders.begin()
        self._shared_datasets.begin()
        self._original_loader = None
        self._has_skipped_steps = False
        self._early_join = None

    def wrap_loader(self, loader: object, trainer: "Trainer", replica: Replica, *, is_trial: bool) -> object:
        """Return the train loader that the node reads instead of ``loader``; ``loader`` itself if nothing changes.

        Args:
            is_trial: Whether a tuner or ``fast_dev_run`` is training. The loader then keeps its batch size and samples.
        """
        original = loader
        is_shared = isinstance(getattr(loader, "dataset", None), SharedQueueDataset)
        overfits = get_settings(trainer).overfit_batches

        # Choose the order.
        if self._options.own_order and not is_shared and not overfits:
            loader = self._shuffled_loaders.add(loader, trainer.current_epoch)
            if self._training.node is not None:
                self._shuffle(self._training.node)
        elif self._options.remote_checkpoint_every is not None:
            self._remote_checkpoint.omit_unseeded_order(loader)

        # Choose the batches.
        if is_trial or overfits:
            return loader
        if is_shared:
            return self._shared_datasets.replace(cast("DataLoader[object]", loader), trainer, *replica)
        if self._keeps_position:
            loader = self._elastic_loaders.replace(loader)
            self._original_loader = original
            if self._training.node is not None:
                self._share_order(trainer, replica)
        return loader

    def allow_early_join(self, join: Join) -> None:
        """Let a shared dataset call ``join`` if Lightning asks it for samples before training begins."""
        self._early_join = join

    def forbid_early_join(self) -> None:
        """Keep shared datasets from joining the run, until :meth:`allow_early_join` is called again."""
        self._early_join = None

    def begin_training(self, trainer: "Trainer", join: Join, replica: Replica, *, is_frozen: bool) -> None:
        """Call ``join`` unless a shared dataset has done so, and restart the loaders if the run changes their order.

        Args:
            is_frozen: Whether no parameter is trainable. A callback may still unfreeze some, so the join is postponed
                to the first batch.
        """
        self._elastic_loaders.mark_complete()
        self._postponed_join = join if is_frozen else None
        if is_frozen:
            if self._share_order(trainer, replica):
                internals.restart_loaders(trainer)
            return

        if not self._has_joined_early:
            join(trainer)
        self._has_joined_early = False
        if self._training.node is not None:
            self._choose_order(self._training.node, trainer, replica)
        if self._options.follows_run:
            self._shared_datasets.fast_forward_epoch(trainer)

    def begin_stage(self, *, is_later: bool) -> None:
        """Forget the skipped steps before a run is joined. For a later run of a ``fit``, also the shared datasets."""
        if is_later:
            self._shared_datasets.begin()
        self._has_skipped_steps = False
        self._batches_to_skip = 0

    def skip_to(self, trainer: "Trainer", step: int) -> None:
        """Move the trainer forward to the run's ``step``. Its count of batches follows when the next batch starts."""
        self._batches_to_skip = fast_forward_trainer(trainer, step)
        self._has_skipped_steps = True

    # -- while training ------------------------------------------------------------------------------------

    def begin_batch(self, trainer: "Trainer", *, is_first: bool) -> None:
        """Join the run if that was postponed, and count the batches that a late node has skipped as trained.

        Args:
            is_first: Whether the batch begins an epoch. If parameters were unfrozen, the node then changes to a run
                that merges them, too.
        """
        join = self._postponed_join
        if join is not None:
            self._postponed_join = None
            join(trainer)
        if is_first and self._training.job is None:
            self._training.follow_unfreezing()

        batches = self._batches_to_skip
        self._batches_to_skip = 0
        if batches:
            internals.skip_batches(trainer, batches)

    def mark_trained(self) -> None:
        """Note that a batch of each loader was trained on, so that a checkpoint continues after it."""
        self._elastic_loaders.mark_trained()
        self._shared_datasets.mark_trained()

    def note_batch_share(self, node: Session) -> None:
        """Remember the node's current share of the global batch, for batches that are loaded outside of a run."""
        self._batch_share = node.batch_share

    def forget_run(self) -> None:
        """Note that the node has left its run, so that :meth:`begin_training` joins again."""
        self._has_joined_early = False

    # -- checkpoints ---------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, object]:
        """Return the positions of the loaders (``streams``) and of the shared datasets (``units``), if any."""
        state: dict[str, object] = {}
        if streams := self._elastic_loaders.state():
            state["streams"] = streams
        if units := self._shared_datasets.state():
            state["units"] = units
        return state

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Let the next loaders continue at the positions that :meth:`state_dict` has returned."""
        streams = state.get("streams")
        if isinstance(streams, list):
            self._elastic_loaders.restore(streams)
        units = state.get("units")
        if isinstance(units, dict):
            self._shared_datasets.restore(units)

    # -- the order of the data -----------------------------------------------------------------------------

    def _choose_order(self, node: Session, trainer: "Trainer", replica: Replica) -> None:
        """After joining, let the loaders read the order of all nodes, or else the node's own order.

        The loaders restart if their order changes. Warns if a loader's order is fixed.
        """
        if self._share_order(trainer, replica):
            internals.restart_loaders(trainer)
        elif not self._elastic_loaders.is_restored and self._shuffle(node):
            # Lightning has created the iterators already, and their workers may have read in the stock order.
            self._elastic_loaders.restart()
            internals.restart_loaders(trainer)
        if node.is_leader and self._shuffled_loaders.why_fixed is not None:
            self._messages.warn(describe_fixed_order(self._shuffled_loaders.why_fixed))

    def _shuffle(self, node: Session) -> bool:
        """Seed the new train loaders with this node's own seed. Return whether that has changed their order."""
        return self._shuffled_loaders.shuffle(lambda seed: node.run_on_leader(lambda leader: leader.data_seed(seed)))

    def _share_order(self, trainer: "Trainer", replica: Replica) -> bool:
        """With a global batch, let the train loader read the order that all nodes read. Return whether it does."""
        global_batch_size = self._options.algorithm.global_batch_size
        batches = self._elastic_loaders.only_batches
        original = self._original_loader
        if not self._shares_order or global_batch_size is None:
            return False
        if batches is None or not isinstance(original, DataLoader):
            return False

        common = CommonOrder(
            self._training.get_batch_part, lambda: trainer.accumulate_grad_batches, self._options.max_batch_size
        )
        part = self._training.get_batch_part()
        if part is None and self._postponed_join is None:
            return False
        # Only a node that continues alone, where it stopped, keeps its own position.
        keeps_own_position = not self._has_skipped_steps and (part is None or part.is_whole)
        return follow_common_order(
            trainer,
            original,
            batches,
            common,
            global_batch_size=global_batch_size,
            replica=replica,
            skipped_batches=self._batches_to_skip,
            saved=self._elastic_loaders.position if keeps_own_position else None,
        )

    # -- called by the loaders -----------------------------------------------------------------------------

    def _join_for_data(self, trainer: "Trainer") -> Session | None:
        """Return the node's session for a shared dataset, after joining early if allowed; None outside of a run."""
        if self._training.node is None and self._early_join is not None and not trainer.fit_loop.skip:
            self._early_join(trainer)
            self._has_joined_early = True
        return self._training.node

    def _compute_batch_size(self) -> int:
        """Return the size of one process's next batch: its part of the node's share of the global batch, rounded up."""
        if self._training.node is not None:
            self._batch_share = self._training.node.batch_share or self._batch_share
        # Loaders may prefetch before the run is joined: then assume that min_nodes nodes start it.
        global_batch_size = self._options.algorithm.global_batch_size or 1
        share = self._batch_share or math.ceil(global_batch_size / self._training.min_nodes)
        size = math.ceil(share / self._count_step_batches())
        limit = self._options.max_batch_size
        return size if limit is None else min(size, limit)

    def _warn_fixed_batches(self, reason: str) -> None:
        """Report why a loader wasn't replaced: it keeps its batch size, and remote checkpoints lack its position."""
        if self._options.remote_checkpoint_every is not None:
            self._remote_checkpoint.omit("the position in the data", reason)
        if self._has_global_batch:
            self._messages.tell(f"The train loaders keep their batch size: {reason}.")
