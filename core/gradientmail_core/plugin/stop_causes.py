"""Tells early stopping, which ends a job, from a time limit, which ends one machine."""

from collections.abc import Iterator
from typing import Any, Final

OWN_STOP: Final = (
    "{} has stopped the trainer without reading a metric. So only this machine ends, as for a time limit. "
    "To end the job, decide by the logged metrics."
)


class WatchedMetrics(dict[str, Any]):
    """Metrics that note whether one ``is_read``."""

    is_read = False

    def __getitem__(self, name: str) -> Any:
        self.is_read = True
        return super().__getitem__(name)

    def __iter__(self) -> Iterator[str]:
        return super().__iter__()  # a copy then goes through __getitem__

    def get(self, name: str, default: Any = None) -> Any:
        self.is_read |= name in self
        return super().get(name, default)

    def items(self) -> Any:
        self.is_read = True
        return super().items()

    def values(self) -> Any:
        self.is_read = True
        return super().values()
