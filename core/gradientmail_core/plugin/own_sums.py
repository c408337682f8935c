"""Notices attributes in which a script adds up its training steps. Such a sum lacks the steps of other machines."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from gradientmail_core.events import join_names

WATCHED_BATCHES: Final = 40
"""The own batches that are watched. After them, the watch costs nothing."""
MAX_ELEMENTS: Final = 1000
"""A larger array or dictionary is no sum, not even one for each class."""
GROWTHS_IN_PLACE: Final = 2
GROWTHS_BY_COPY: Final = 8
"""So often an array has to grow in a row to be a sum. A new one may just be the last loss, which rarely does so."""
_MODULE_PARTS: Final = ("_parameters", "_buffers", "_modules")
"""The dictionaries in which PyTorch keeps the model itself."""


class _Probe:
    """Stands in for a number during one batch, and keeps the result if something is added to it. That is plain."""

    plain: Any
    result: object = None

    def __add__(self, other: Any) -> Any:
        self.result = self.plain + other
        return self.result

    def __radd__(self, other: Any) -> Any:
        self.result = other + self.plain
        return self.result

    def __reduce_ex__(self, protocol: object) -> tuple[type, tuple[object]]:
        """Let a checkpoint have the plain number, if the script has put the probe somewhere else."""
        return type(self.plain), (self.plain,)

    def has_become(self, size: float) -> bool:
        """Return whether a number of this ``size`` may be the result of the addition, or of further ones."""
        result = _measure(self.result)
        return result is not None and size >= result


_PROBES: Final[dict[type, type]] = {kind: type(kind.__name__, (_Probe, kind), {}) for kind in (int, float)}


@dataclass(frozen=True, slots=True)
class _Reading:
    """A number or a small array of the script at one moment: where it is, the object, and the size of its values."""

    place: dict[Any, Any]
    key: object
    value: object
    size: float


class OwnSums:
    """Watches the numbers in a script's objects during a few batches, and tells the user once which ones are sums.

    A sum grows in this machine's batches, and stays as it is in those of other machines. To tell it from a number that
    only happens to grow, such as a time or a weight that warms up, a probe checks that something is added to it.

    The watch begins with the first step of another machine, so a lone machine is never touched. Call :meth:`begin` and
    :meth:`end` around each batch or step.

    Args:
        owners: The script's objects whose code runs inside a training step.
        tell: Shows a message to the user.
        remedy: The sentence that says what to do with this trainer.
        ignored: The attributes that belong to the trainer's library.
    """

    def __init__(
        self, owners: Sequence[object], tell: Callable[[str], None], remedy: str, ignored: Collection[str] = ()
    ) -> None:
        self._owners = owners
        self._tell = tell
        self._remedy = remedy
        self._ignored = {*ignored, *_MODULE_PARTS}
        self._batches_left = WATCHED_BATCHES if owners else 0
        self._has_followed = False
        self._is_followed = False
        self._before: dict[tuple[str, str], _Reading] = {}
        self._probes: dict[tuple[str, str], Any] = {}
        self._growths = Counter[tuple[str, str]]()
        self._cleared: set[tuple[str, str]] = set()
        """The numbers that are known to be no such sums."""

    def begin(self, *, is_followed: bool) -> None:
        """Read the numbers before a batch. With ``is_followed``, another machine has trained it."""
        self.cancel()
        is_news = self._has_followed != is_followed  # the first step of another machine, or an own one after it
        if not self._batches_left or not is_news:
            return
        self._has_followed = True
        self._is_followed = is_followed
        self._before = dict(self._read())
        for name, reading in self._before.items():
            if self._growths[name] and (probe_class := _PROBES.get(type(reading.value))) is not None:
                probe = probe_class(reading.value)
                probe.plain = reading.value
                self._probes[name] = probe
                reading.place[reading.key] = probe

    def end(self) -> None:
        """Compare the numbers with those before the batch. If some have proved to be sums, tell the user."""
        before = self._before
        probes = self._probes
        self.cancel()
        if not before:
            return
        self._batches_left -= 1

        sums = []
        for name, now in self._read():
            if name not in before or now.size == before[name].size:
                continue
            if self._is_followed:
                self._cleared.add(name)
            elif now.size < before[name].size:  # a sum may begin again with an epoch
                self._growths[name] = 0
            elif (name in probes and not probes[name].has_become(now.size)) or _is_new_array(now, before[name]):
                self._cleared.add(name)
            else:
                self._growths[name] += 1
                needed = GROWTHS_IN_PLACE if now.value is before[name].value else GROWTHS_BY_COPY
                if name in probes or self._growths[name] >= needed:
                    sums.append(name)
        if sums:
            self._batches_left = 0
            self._tell(f"{_describe(sums)} {self._remedy}")

    def cancel(self) -> None:
        """Put the script's own numbers back where a probe is still in their place."""
        for name, probe in self._probes.items():
            reading = self._before[name]
            if reading.place.get(reading.key) is probe:
                reading.place[reading.key] = reading.value
        self._probes = {}
        self._before = {}

    def _read(self) -> Iterator[tuple[tuple[str, str], _Reading]]:
        """Yield the owners' numbers and small arrays, also those in a dictionary, each under its class and its name."""
        for owner in self._owners:
            attributes = getattr(owner, "__dict__", {})
            for attribute, value in list(attributes.items()):
                if attribute in self._ignored:
                    continue
                places = [(f"self.{attribute}", attributes, attribute)]
                if isinstance(value, dict) and len(value) <= MAX_ELEMENTS:
                    places = [(f"self.{attribute}[{key!r}]", value, key) for key in value]
                for text, place, key in places:
                    name = type(owner).__name__, text
                    if name not in self._cleared and (size := _measure(place[key])) is not None:
                        yield name, _Reading(place, key, place[key], size)


def _is_new_array(now: _Reading, before: _Reading) -> bool:
    """Return whether an array of several values was replaced. The latest outputs grow as steadily as a sum."""
    return now.value is not before.value and math.prod(getattr(now.value, "shape", ())) > 1


def _measure(value: Any) -> float | None:
    """Return the absolute value of a number, or the sum of those of a small array; None for anything else."""
    try:
        if type(value) in _PROBES:
            return float(abs(value))
        if hasattr(type(value), "tolist") and math.prod(value.shape) <= MAX_ELEMENTS:
            return float(abs(value).sum().item())
    except Exception:  # such as an array of texts, or a tensor without data
        return None
    return None


def _describe(sums: Sequence[tuple[str, str]]) -> str:
    """Return the sentence that names the sums, which are pairs of a class and an attribute."""
    owners = join_names(list(dict.fromkeys(owner for owner, _ in sums)))
    names = join_names([name for _, name in sums])
    return (
        f"Your {owners} adds up {names} only in the steps that this machine trains, so the other machines' are missing."
    )
