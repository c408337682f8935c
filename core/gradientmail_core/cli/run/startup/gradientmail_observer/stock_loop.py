"""Takes the place of our class in the stock run of an edited loop, which then runs as it was written."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any


class SharedLoop:
    """Only counts the steps, for the probes."""

    def __init__(
        self, accelerator: Any, loader: Any, epochs: range, step: int = 0, steps: int = 0, **_: object
    ) -> None:
        self._accelerator, self._epochs, self.steps = accelerator, epochs, steps
        self.position = self._counter = step

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return ((self._counter, epoch) for epoch in self._epochs)

    def enumerate(self, loader: Any) -> Iterator[tuple[int, int, Any]]:
        return ((self._counter, index, batch) for index, batch in enumerate(loader))

    def accumulate(self, *models: object) -> Iterator[None]:
        self.position = self._counter + 1
        with self._accelerator.accumulate(*models):
            yield
        self._counter += self._accelerator.sync_gradients
