"""Lets an edited loop run as it was written, as when another file of the script has joined the run."""

from collections.abc import Iterable, Iterator
from typing import Any


class WrittenLoop:
    """Stands for ``SharedLoop`` and ``BatchLoop``. The edited lines set the script's counter, so it counts along."""

    is_extra = False
    kept = ()

    def __init__(
        self,
        accelerator: Any = None,
        loader: object = None,
        epochs: Iterable[int] = (),
        step: int = 0,
        counts_batches: bool = False,
        **_: object,
    ) -> None:
        self._accelerator = accelerator
        self._epochs = epochs
        self._counter = step
        self._counts_batches = counts_batches
        self._batch: object = None

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return ((self._counter, epoch) for epoch in self._epochs)

    epochs = __iter__

    def enumerate(self, loader: Iterable[object]) -> Iterator[tuple[int, int, object]]:
        return ((self._counter, index, batch) for index, batch in enumerate(loader))

    def accumulate(self, *models: object) -> Iterator[None]:
        with self._accelerator.accumulate(*models):
            yield
        self._count()

    def batches(self, data: Iterable[Any], start: int | None = None) -> Iterator[tuple[int, int]]:
        for index, batch in enumerate(data) if start is None else data:
            self._batch = batch
            yield self._counter, index

    def train(self) -> Iterator[object]:
        yield self._batch
        self._count()

    def check_call(self, loader: object, *, accumulates: bool) -> None:
        pass

    def keep(self, values: object, names: object) -> None:
        pass

    def _count(self) -> None:
        if self._counts_batches or self._accelerator is None or self._accelerator.sync_gradients:
            self._counter += 1
