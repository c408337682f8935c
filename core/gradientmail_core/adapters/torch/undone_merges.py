"""Notices if a write into a model doesn't last, or if the model trains without reported steps.

An optimizer with its own copy of the weights overwrites the model at its next step, and so undoes a merge. To see that,
a few values of a few tensors are sampled around each write, and again after the next step. Other steps cost nothing.

An ordinary step can take a merge back, too, when the training oscillates. A copy does so every time, so a tensor whose
earlier writes have mostly lasted is not reported.

Special cases (Devices):

* An optimizer that undoes merges can be missed if a merge moves the weights less than about three steps do. If you
  switch to one during the training, the error can come ten merges late.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from gradientmail_core.adapters.torch.deepspeed import is_partitioned
from gradientmail_core.adapters.torch.device_copies import to_host
from gradientmail_core.adapters.torch.late_copies import LateCopy
from gradientmail_core.adapters.torch.shards import local_shard

Values = NDArray[np.float64]

WATCHED_TENSORS: Final = 8
"""The most watched tensors of a fragment. All fragments together get twice as many, or one each.

Each costs a few tiny kernels in a merge.
"""

SAMPLED_VALUES: Final = 64
"""Values that are sampled from each watched tensor."""
MIN_CHANGED: Final = 8
"""With fewer changed values, an ordinary step could take them back by chance."""

UNDONE_DISTANCE: Final = 1 / 3
"""A write is undone if the model is back within this part of the change. After a write that lasts, it is at about 1."""

MAX_TRUST: Final = 10
"""An oscillation rarely takes back ten more writes than it keeps. A new optimizer with a copy is noticed after ten."""


def is_undone(before: Values, after: Values, now: Values, usual_step: Values | float) -> bool:
    """Return whether an optimizer step has undone a write, by starting from the values that the write replaced.

    Args:
        before: Sampled values of a tensor before the write.
        after: The same samples after the write.
        now: The same samples after the next optimizer step.
        usual_step: How far a step usually moves these values. It is subtracted from ``now``.
    """
    with np.errstate(invalid="ignore", over="ignore"):
        changed = np.isfinite(after - before) & (after != before)
        distance = np.linalg.norm((now - usual_step - before)[changed])
        change = np.linalg.norm((after - before)[changed])
    return bool(changed.sum() >= MIN_CHANGED and distance < UNDONE_DISTANCE * change)


def update_trust(trust: int, before: Values, after: Values, start: Values) -> int:
    """Return ``trust`` plus 1 if a write into a tensor seems to have lasted, and minus 1 if it seems undone.

    The result stays between ``-MAX_TRUST`` and ``MAX_TRUST``.

    Args:
        trust: The number of earlier writes that seemed to last, minus the number that didn't.
        before: Sampled values of the tensor before the write.
        after: The same samples after the write.
        start: The estimated values from which the next step has started. The write has lasted if they are nearer to
            ``after`` than to ``before``.
    """
    with np.errstate(invalid="ignore", over="ignore"):
        to_before = np.linalg.norm(start - before)
        to_after = np.linalg.norm(start - after)
    if to_after < to_before:
        trust += 1
    elif to_before < to_after:
        trust -= 1
    return max(-MAX_TRUST, min(trust, MAX_TRUST))


@dataclass(frozen=True, slots=True)
class _CheckedWrite:
    """The state of a tensor at the first optimizer step after its last checked write.

    Attributes:
        values: The tensor's sampled values after that step.
        step: The number of that step.
        movement: How far that step has moved the values.
        trust: The number of writes that seemed to last, minus the number that didn't.
    """

    values: Values
    step: int
    movement: Values
    trust: int


@dataclass(frozen=True, slots=True)
class _UncheckedWrite:
    """A write into a tensor that waits to be checked until its samples have arrived in host memory.

    Attributes:
        name: The tensor's name.
        step: The number of the first optimizer step after the write.
        samples: Values of the tensor from before the write, after the write, and after that step.
    """

    name: str
    step: int
    samples: tuple[LateCopy, ...]


class WriteWatch:
    """Samples a few values of a model's tensors to notice undone writes, and changes without a reported step.

    An optimizer that trains its own copy of the weights undoes each write. ``TorchModel`` calls this class on the
    training thread: around each write, after each read, and after each optimizer step.

    Args:
        find: Returns the model's tensor with a name.
        count: The number of the model's trained tensors.
    """

    def __init__(self, find: Callable[[str], Tensor], count: int = 0) -> None:
        self._count = count
        self._find_tensor = find
        # Samples by tensor name. Both dictionaries are emptied at the next step.
        self._before: dict[str, Tensor] = {}  # from before the first write
        self._after: dict[str, Tensor] = {}  # from after the last write, or from a read
        self._checked: dict[str, _CheckedWrite] = {}
        self._unchecked: deque[_UncheckedWrite] = deque()
        self._steps = 0

    @contextmanager
    def writing(self, names: Sequence[str]) -> Iterator[None]:
        """Context for a write into the named tensors. It samples a few of them before and after the write."""
        chosen = _choose_watched(names, self._count)
        self._before.update(self._sample(name for name in chosen if name not in self._before))
        yield
        self._after.update(self._sample(name for name in names if name in self._before or name in self._after))

    def note_read(self, names: Sequence[str]) -> None:
        """Sample a few of the named tensors, so that :meth:`has_changed` notices changes until the next step."""
        self._after.update(
            self._sample(name for name in _choose_watched(names, self._count) if name not in self._after)
        )

    def check_step(self) -> list[str]:
        """Note an optimizer step, and return the names of the tensors whose last write was undone.

        On CUDA, samples arrive late, so a tensor may be reported only at a later step.
        """
        self._steps += 1
        if self._after:
            for name, now in self._sample(name for name in self._before if name in self._after):
                samples = map(LateCopy, (self._before[name], self._after[name], now))
                self._unchecked.append(_UncheckedWrite(name, self._steps, tuple(samples)))
            self._before = {}
            self._after = {}

        undone = []
        while self._unchecked and all(sample.has_arrived() for sample in self._unchecked[0].samples):
            write = self._unchecked.popleft()
            if self._check_write(write):
                undone.append(write.name)
        return undone

    def has_changed(self) -> bool:
        """Return whether sampled values have changed since the last read or write. False once a step has followed."""
        for name, sample in self._sample(list(self._after)):
            now = to_host(sample)
            then = to_host(self._after[name])
            if now.shape != then.shape:
                continue
            if not np.array_equal(_to_array(now), _to_array(then.to(now.dtype)), equal_nan=True):
                return True
        return False

    def _check_write(self, write: _UncheckedWrite) -> bool:
        """Return whether the optimizer has undone this write into a tensor, and update the tensor's history.

        A tensor whose earlier writes have mostly lasted is never reported.
        """
        name = write.name
        before, after, now = (_to_array(sample.values) for sample in write.samples)
        last = self._checked.get(name)
        if before.shape != now.shape:  # the program has sharded the model since
            self._checked.pop(name, None)
            return False

        # A write that drops one step of training looks undone when the next step goes the same way.
        usual_step: Values | float = 0.0
        earlier_trust = last.trust if last else 0
        trust = earlier_trust
        with np.errstate(invalid="ignore"):
            if last is not None and last.values.shape == now.shape:
                steps_between = write.step - 1 - last.step
                if steps_between:  # only a step that follows no write shows how far the optimizer itself moves
                    usual_step = (before - last.values) / steps_between
                    trust = update_trust(trust, before, after, now - usual_step)
                else:
                    usual_step = last.movement
            self._checked[name] = _CheckedWrite(now, write.step, now - after, trust)
        return earlier_trust <= 0 and is_undone(before, after, now, usual_step)

    def _sample(self, names: Iterable[str]) -> list[tuple[str, Tensor]]:
        """Return each name with a few evenly spaced values of its tensor. Tensors of ZeRO stage 3 are left out.

        The values stay on the tensor's device, so nothing waits for that device.
        """
        tensors = [(name, self._find_tensor(name)) for name in names]
        flat = [(name, local_shard(tensor).reshape(-1)) for name, tensor in tensors if not is_partitioned(tensor)]
        # "| 1" makes the stride odd, so that the samples don't all come from one column.
        return [
            (name, values[:: values.numel() // SAMPLED_VALUES | 1][:SAMPLED_VALUES].clone()) for name, values in flat
        ]


def _choose_watched(names: Sequence[str], count: int) -> Sequence[str]:
    """Return at most ``WATCHED_TENSORS`` of the names, evenly spaced, for a model of ``count`` tensors."""
    stride = max(math.ceil(len(names) / WATCHED_TENSORS), count // (2 * WATCHED_TENSORS), 1)
    return names[::stride]


def _to_array(sample: Tensor) -> Values:
    return to_host(sample).double().numpy()
