"""Shows the script's initial weights to the hooks at the start of training, also if the job has moved on.

Such a hook may save an adapter to subtract it later, or copy a reference model. Only a moving average needs the job's
weights instead, because it would have forgotten the initial ones by now.
"""

import inspect
import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Final

from torch import nn

from gradientmail_core.adapters.torch import TorchModel
from gradientmail_core.adapters.torch_moving_averages import probe
from gradientmail_core.adapters.torch_weight_copies import CopySearch, WeightCopy

_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_AVERAGE: Final = re.compile(r"b?emas?|swa|averag.*|avg|shadows?|polyak|lookahead", re.IGNORECASE)
"""An average may be scored or saved before this machine has updated it. Then only its name shows what it is."""


class StartHooks:
    """The ``hook`` of the script's ``owners``, in a trainer that is at ``step`` and hasn't joined its job yet."""

    def __init__(self, owners: Sequence[object] = (), hook: str = "", step: int = 0) -> None:
        self._averaging = [one for one in owners if _is_averaging_callback(one)]
        self._owners = [one for one in owners if not _is_averaging_callback(one)]
        self._hook = hook
        self._step = step
        self._initial: object = None
        self._watched: list[tuple[WeightCopy, int]] = []

    def keep_initial(self, adapter: TorchModel) -> None:
        """Copy the weights, before the run's replace them."""
        if self._owners:
            self._initial = adapter.backup()

    @contextmanager
    def running(self, adapter: TorchModel | None, position: int) -> Iterator[None]:
        """The context of the hooks in a job at ``position``. One that is ahead has their changes already."""
        initial = self._initial
        self._initial = None
        if adapter is None or initial is None or position <= self._step:
            yield
            return
        with _showing(adapter, initial) as joined, ExitStack() as replaced:
            for one in self._averaging:
                method = getattr(one, self._hook)
                if self._hook in vars(one):
                    replaced.callback(setattr, one, self._hook, method)
                else:
                    replaced.callback(delattr, one, self._hook)
                setattr(one, self._hook, _call_with(adapter, joined, method))
            search = CopySearch(adapter.module)
            yield
            variables = [_find_variables(getattr(one, self._hook)) for one in self._owners]
            roots = {id(one): one for one in (adapter.module, *self._owners, *variables)}
            copies = list(search.find(roots.values()))
        for copy in copies:
            if _names_average(str(copy.path)):
                copy.renew()
            else:
                self._watched.append((copy, _find_most_trained(copy)))

    def renew_averages(self) -> None:
        """Before a step, give the job's weights to the copies that have begun to move away from the initial ones."""
        unchanged = []
        for copy, place in self._watched:
            if (tensor := copy.read().get(place)) is None:
                continue
            values = probe(tensor)
            moved = math.dist(values, copy.probes[place])
            if moved == 0:
                unchanged.append((copy, place))
            elif moved < math.dist(values, copy.probe_source(place)):  # otherwise it is a new copy, as of a best model
                copy.renew()
        self._watched = unchanged


@contextmanager
def _showing(adapter: TorchModel, weights: object) -> Iterator[object]:
    hidden = adapter.backup()
    try:
        adapter.restore(weights)
        yield hidden
    finally:
        adapter.restore(hidden)


def _call_with(adapter: TorchModel, weights: object, method: Callable[..., object]) -> Callable[..., object]:
    def call(*args: object, **kwargs: object) -> object:
        with _showing(adapter, weights):
            return method(*args, **kwargs)

    return call


def _is_averaging_callback(owner: object) -> bool:
    return not isinstance(owner, nn.Module) and _names_average(type(owner).__name__)


def _names_average(text: str) -> bool:
    return any(_AVERAGE.fullmatch(word) for word in _WORD.findall(text))


def _find_variables(method: Callable[..., object]) -> SimpleNamespace:
    """Return the global and enclosing variables that a hook uses."""
    try:
        found = inspect.getclosurevars(inspect.unwrap(method))
    except (TypeError, ValueError):  # it isn't a function, or a variable has no value yet
        return SimpleNamespace()
    return SimpleNamespace(**{**found.globals, **found.nonlocals})


def _find_most_trained(copy: WeightCopy) -> int:
    """Return the place at which an average moves furthest. Some averages leave out the buffers."""

    def measure(place: int) -> float:
        return math.dist(copy.probes[place], copy.probe_source(place)) if copy.sources[place].requires_grad else 0.0

    return max(copy.sources, key=measure)
