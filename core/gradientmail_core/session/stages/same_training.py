"""The rule for what makes two trainings the same: equal settings, at the same place in their commands.

In doubt, a training that isn't over is joined, so that machines don't train apart. One that is over is trained again,
so that no script gets the result of another one.
"""

import math
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

from gradientmail_core.protocol.training_records import Identity, TrainingRecord

_OF_MACHINE: Final = re.compile(
    r"batch|accumul|worker|proc|thread|(local|global|node)_rank|^rank$|world|device|gpu|cpu|cuda|node|port$|memory"
    r"|time|date$|^_|^(log|logging|save|hub|push|do|ddp|fsdp|dataloader|torch|vllm|use_vllm)_|[bt]f(16|32)|fp16|tqdm"
    r"|checkpoint|resume|overwrite|cache|offload|liger|per_generation|precision|parallel|fused|foreach"
)
_NAMES_METHOD: Final = re.compile(r"(type|strategy|for_best_model)$")
_SCHEDULE: Final = ("length", "learning_rate", "schedule")
"""Scripts compute these from their number of processes, and change them to continue a finished job."""
SIZE_TOLERANCE: Final = 0.1
"""Packing makes a few rows more or fewer from the same samples in another order."""
ROUNDED, UNRELATED = 2.0**-8, 0.5
"""Relative distances of weights. The first is the rounding of bf16, and two random initializations are 1.4 apart."""


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a training is. Nodes have merged or claimed ``reached`` steps. A new one ``is_active``, too."""

    is_active: bool = False
    is_over: bool = False
    is_stopped: bool = False
    reached: int = 0


def select_values(values: Mapping[str, object]) -> dict[str, str]:
    """Return the numbers and names of methods that don't describe the machine. Other texts may be paths or keys."""
    selected = {}
    for name, given in values.items():
        value = given.value if isinstance(given, Enum) else given
        kinds = (int, float, str) if _NAMES_METHOD.search(str(name)) else (int, float)
        parts = value if isinstance(value, list | tuple) else [value]
        if all(isinstance(one, kinds) for one in parts) and not _OF_MACHINE.search(str(name)):
            selected[str(name)] = f"{value!s:.80}"
    return selected


def _compare(own: Mapping[str, str], other: Mapping[str, str]) -> list[str]:
    return [name for name in own if own[name] != other.get(name, own[name])]


def _read_number(identity: Identity, name: str) -> float:
    try:
        return float(identity.settings[name].partition(" ")[0])
    except (KeyError, ValueError):
        return math.nan


def compare_settings(own: Identity, other: Identity, *, may_extend: bool = False) -> list[str]:
    """Return the settings that differ. If it ``may_extend`` the other, a longer training has its own schedule."""
    is_scaled = own.command == other.command and own.processes != other.processes
    is_longer = may_extend and _read_number(own, "length") > _read_number(other, "length")

    def is_explained(name: str) -> bool:
        if name.endswith("samples"):
            return math.isclose(_read_number(own, name), _read_number(other, name), rel_tol=SIZE_TOLERANCE)
        return name in _SCHEDULE and (is_scaled or is_longer)

    return [name for name in _compare(own.settings, other.settings) if not is_explained(name)]


def compare_rest(own: Identity, other: Identity) -> list[str]:
    """Return what else differs."""
    names = _compare(own.details, other.details) + _compare(own.circumstances, other.circumstances)
    return names + ["command"] * (own.command != other.command)


def _measure_distance(own: Identity, other: Identity) -> float:
    if (own.step, own.is_resumed, len(own.weights)) != (other.step, other.is_resumed, len(other.weights)):
        return 0.0
    return math.dist(own.weights, other.weights) / (math.hypot(*own.weights) or 1.0)


def find_doubts(own: Identity, other: Identity, *, gets_result: bool) -> list[str]:
    """Return the differences that count once a training is over; more if this machine then ``gets_result`` of it."""
    distance, is_edited = _measure_distance(own, other), own.command != other.command
    has_same_script = not is_edited and (not gets_result or own.processes != other.processes)
    doubts = [] if has_same_script else _compare(own.details, other.details)
    doubts += _compare(own.circumstances, other.circumstances) * is_edited
    if gets_result and distance > ROUNDED and (is_edited or distance < UNRELATED):
        doubts.append("initial weights")
    if gets_result and is_edited and "data" not in own.circumstances and not own.is_resumed:
        doubts.append("command")
    return doubts


def _rank(own: Identity, other: Identity, *, is_here: bool) -> tuple[int, ...]:
    """Any machine may have written a record, so its command and its batch count less than its place."""
    rest = compare_rest(own, other)
    return "data" in rest, bool(_compare(own.details, other.details)), not is_here, "command" in rest, len(rest)


@dataclass(frozen=True, slots=True)
class KnownTrainings:
    """The ``records`` of a mailbox. Under ``gradientmail run``, a machine ``is_launched``."""

    records: Sequence[TrainingRecord]
    find_progress: Callable[[str], Progress]
    is_launched: bool

    def find_same(
        self, own: Identity, after: str | None, passed: Collection[str], *, joins_anyway: bool = False
    ) -> TrainingRecord | None:
        """Return the training that a command means ``after`` another one. It has ``passed`` some, which are others."""
        left = [one for one in reversed(self.records) if one.training not in passed]
        left.sort(key=lambda one: _rank(own, one.identity, is_here=one.after == after))
        for one in left:
            is_here = one.after == after or self._may_skip_to(own, one)
            if is_here and not self.find_differences(own, one):
                return one
        for one in (one for one in left if one.after == after):
            chain = self._follow(one)
            if joins_anyway or any(part.is_active for part in chain) or not (self.is_launched or chain[0].is_over):
                return one
        return None

    def find_differences(self, own: Identity, record: TrainingRecord) -> list[str]:
        """Return why ``own`` is another training; nothing if it isn't."""
        other = record.identity
        if names := compare_settings(own, other, may_extend=not self.is_launched):
            return names
        names = compare_settings(own, other)
        if not names and not find_doubts(own, other, gets_result=True):
            return []
        chain = self._follow(record)
        if not all(part.is_over for part in chain):
            is_given_up = self.is_launched and own.command != other.command and not any(one.is_active for one in chain)
            return _compare(own.details, other.details) if is_given_up else []
        if self.is_launched or chain[0].is_stopped:
            doubts = find_doubts(own, other, gets_result=True)
            # A script with our own line often takes the node's name or the mailbox as an argument.
            return names or [one for one in doubts if self.is_launched or one != "command"]
        return [] if names else find_doubts(own, other, gets_result=False)

    def _may_skip_to(self, own: Identity, record: TrainingRecord) -> bool:
        """A script may leave out the trainings whose results are on its disk."""
        other = record.identity
        if compare_settings(own, other) or _compare(own.details, other.details):
            return False
        progress = self.find_progress(record.training)
        if progress.is_active or (own.command == other.command and not progress.is_over):
            return own.command == other.command or compare_rest(own, other) == ["command"]
        return not compare_rest(own, other)

    def _follow(self, record: TrainingRecord) -> list[Progress]:
        """Return the progress of a training, and of those that have come after it."""
        chain = [record.training]
        for one in self.records:
            chain += [one.training] * (one.after in chain and one.training not in chain)
        return [self.find_progress(one) for one in chain]
