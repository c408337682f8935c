"""Train loaders whose batches follow the node's share of the global batch, and that know their position in the data.

Lightning plans an epoch before it begins: its number of batches decides when to validate, to step schedules, and to
end. So the number of batches stays as it was while their size changes, and the next epoch continues where the data was
left (see :mod:`gradientmail_core.adapters.data.torch_elastic_batches`).

Nodes with the same seed would read the same batches. So each node shuffles with a seed of its own, which it learns when
it joins the run. That is after Lightning has prepared the loaders, so until then they shuffle as without a run.
Nodes that divide a global batch then change to one order (:mod:`gradientmail_lightning.global_batch_order`).
"""

from collections.abc import Callable, Mapping, Sequence
from typing import cast

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from gradientmail_core.plugin.torch import (
    BatchSizeFn,
    ElasticBatchSampler,
    make_elastic,
    seed_of,
    seed_sampler,
    shift_batches,
    why_not_resizable,
    with_batches,
    with_own_sampler,
)


class ShuffledLoaders:
    """Lets a node shuffle its train loaders with a seed of its own, so that nodes read different batches.

    Args:
        keeps_position: Makes every order reproducible, so that a position in it can be restored. Otherwise a node that
            trains alone reads its data as without a run.
    """

    def __init__(self, *, keeps_position: bool) -> None:
        self._keeps_position = keeps_position
        self._stock_seeds: list[tuple[object, int]] = []
        self.why_fixed: str | None = None
        """Why the order of a loader can't be changed; None if that of every loader can."""

    def begin(self) -> None:
        """Forget the loaders of the last training, because a new one starts."""
        self._stock_seeds = []
        self.why_fixed = None

    def add(self, loader: object, epoch: int) -> object:
        """Return a copy of ``loader`` whose order :meth:`shuffle` can change.

        If the order is fixed, return ``loader`` itself, and set ``why_fixed``.
        """
        loader, sampler = with_own_sampler(loader)
        is_resized = self._keeps_position and why_not_resizable(loader) is None
        if sampler is None and not is_resized and not hasattr(loader, "state_dict"):
            sampler = shift_batches(loader)
            if sampler is not None:
                loader = with_batches(cast("DataLoader[object]", loader), sampler)
        if sampler is None:
            has_stream = isinstance(getattr(loader, "dataset", None), IterableDataset)
            self.why_fixed = f"the {'dataset' if has_stream else 'loader'} decides the order"
            return loader
        seed = seed_of(sampler, torch.initial_seed() + epoch)
        if self._keeps_position:
            seed_sampler(sampler, seed)
        self._stock_seeds.append((sampler, seed))
        return loader

    def shuffle(self, choose_seed: Callable[[int], int]) -> bool:
        """Give a new seed to each loader that was added since the last call. Return whether an order has changed.

        Args:
            choose_seed: Gets the seed that a loader would use without GradientMail, and returns the node's own seed.
        """
        stock_seeds = self._stock_seeds
        self._stock_seeds = []
        has_changed = False
        for sampler, stock_seed in stock_seeds:
            seed = choose_seed(stock_seed)
            if seed != stock_seed:
                seed_sampler(sampler, seed)
                has_changed = True
        return has_changed


class ElasticLoaders:
    """Replaces train loaders by copies whose batch size can change, and whose position can be saved.

    Args:
        batch_size: Returns the size of the next batch. With None, batches keep their size, and the loaders only keep
            track of their position in the data.
        warn: Called once, with the reason, if a loader can't be replaced or resized. It then stays as it is, which is
            no error: a session weights a node by the samples it really trained on.
        one_pass: Makes an epoch one pass over the data, with as many batches as that takes.
    """

    def __init__(self, batch_size: BatchSizeFn | None, warn: Callable[[str], None], *, one_pass: bool = False) -> None:
        self._batch_size_fn = batch_size
        self._warn = warn
        self._has_warned = False
        self._one_pass = one_pass
        self._samplers: list[ElasticBatchSampler] = []
        self._is_complete = False
        self._saved: list[Mapping[str, object]] = []
        self._is_restored = False
        self._has_fixed_batches = False
        self.position: Mapping[str, object] | None = None
        """The saved position at which the newest loader started."""

    def begin(self) -> None:
        """Start a new training. The loaders of the last one are forgotten when the next loader is replaced."""
        self._is_complete = True
        self._is_restored = False
        self._has_fixed_batches = False

    def replace(self, loader: object) -> object:
        """Return a copy of ``loader`` with a changeable batch size, or ``loader`` itself if that isn't possible.

        The copy starts at the next position that was passed to :meth:`restore`, if there is one.
        """
        if self._is_complete:
            self._samplers = []
            self._is_complete = False
        if self._batch_size_fn is None and hasattr(loader, "load_state_dict"):
            return loader  # Lightning saves and restores its position
        reason = why_not_resizable(loader) or (_why_no_position(loader) if self._batch_size_fn is None else None)
        if reason is not None:
            self._warn_once(reason)
            return loader
        original = cast("DataLoader[object]", loader)
        original_size = cast(BatchSampler, original.batch_sampler).batch_size
        one_pass = self._one_pass and self._batch_size_fn is not None
        replacement, sampler = make_elastic(original, lambda: self._next_size(original_size), one_pass=one_pass)
        self._samplers.append(sampler)
        if len(self._samplers) > 1 and self._batch_size_fn is not None:
            # Each step takes a batch from every loader, and only the user can say how the share divides among them.
            self._warn_once("there are several of them")
        self.position = self._saved.pop(0) if self._saved else None
        if self.position is not None:
            sampler.load_state_dict(self.position)
        return replacement

    @property
    def only_batches(self) -> ElasticBatchSampler | None:
        """The batch sampler of the training's only loader; None if there are several, or one wasn't replaced."""
        return self._samplers[0] if len(self._samplers) == 1 and not self._has_fixed_batches else None

    @property
    def is_restored(self) -> bool:
        """Whether the loaders continue at a saved position."""
        return self._is_restored

    def restart(self) -> None:
        """Let all loaders start again at the beginning of the data, because its order has changed."""
        for sampler in self._samplers:
            sampler.restart()

    def mark_complete(self) -> None:
        """Note that all loaders of the training are replaced. Loaders that come later take their place."""
        self._is_complete = True

    def mark_trained(self) -> None:
        """Note that a batch of each loader was trained on, which moves the positions that :meth:`state` returns."""
        self._is_complete = True
        for sampler in self._samplers:
            sampler.mark_trained()

    def state(self) -> list[dict[str, object]]:
        """Return the position of each replaced loader in its data."""
        return [sampler.state_dict() for sampler in self._samplers]

    def restore(self, states: Sequence[Mapping[str, object]]) -> None:
        """Let the loaders that are replaced next start at these positions."""
        self._saved = list(states)
        self._is_restored = bool(states)

    def _next_size(self, original_size: int) -> int:
        """Return the size of a loader's next batch. With several loaders, or no size function, it stays the same."""
        return self._batch_size_fn() if self._batch_size_fn is not None and len(self._samplers) == 1 else original_size

    def _warn_once(self, reason: str) -> None:
        """Note that the batch size can't follow the node's share, and pass the first such reason to ``warn``."""
        if not self._has_warned:
            self._warn(reason)
        self._has_warned = True
        self._has_fixed_batches = True


def _why_no_position(loader: object) -> str | None:
    """Return why the position of ``loader`` in its data can't be restored; None if it can."""
    is_iterable = isinstance(getattr(loader, "dataset", None), IterableDataset)
    return "an IterableDataset is read from its beginning" if is_iterable else None
