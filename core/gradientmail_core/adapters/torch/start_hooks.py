"""Shows the script's initial weights to the hooks at the start of training, also if the job has moved on.

Such a hook may save an adapter to subtract it later, or copy a reference model. Only a moving average needs the job's
weights instead, because it would have forgotten the initial ones by now. A copy that changes in the training is an
average, and one that stays is an anchor. The run keeps which ones have changed, because a late machine may score or
save an average before it has updated it.

Special cases (Hooks):

* ``on_train_begin`` and ``on_train_start`` see your script's initial weights, also on a late machine, which keeps two
  copies of the trained parameters in host memory meanwhile. If a callback's average can't be read, as with ZeRO-3, its
  hook sees the job's weights.
"""

import inspect
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any, Final, Protocol, TypeVar

from torch import nn

from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.adapters.torch.weight_copies import CopySearch, WeightCopy

T = TypeVar("T")
AVERAGES: Final = "averages"
"""The topic of the run's kept state that lists the labels of the copies which have changed."""


class KeptState(Protocol):
    """The small state that a run stores for all its machines, by topic and step."""

    def load(self, topic: str) -> Any:
        """Return the topic's newest stored state, which has ``values``; None if there is none."""
        ...

    def agree(self, topic: str, step: int, values: Mapping[str, object]) -> object:
        """Store ``values`` for this topic and step, unless another machine has stored its own first."""
        ...

    def ask_leader(self, find: Callable[[], T]) -> T:
        """Call ``find`` on rank 0 only, and return its result on all processes."""
        ...


class StartHooks:
    """Lets a script's start-of-training hooks see its initial weights, also on a machine that joins the job late.

    It then watches the copies of the weights that these hooks have made. A copy that changes is a moving average, and
    gets the job's weights on a late machine. A trainer's plugin creates this before it joins the job. All processes
    call the methods in the same order, on the training thread.

    Args:
        owners: The script's callbacks and modules that have the hook.
        hook: The name of the hook's method, such as ``"on_train_start"``.
        step: The trainer's step before it joins.
    """

    def __init__(self, owners: Sequence[object] = (), hook: str = "", step: int = 0) -> None:
        self._owners = dict(_label_owners(owners))
        self._hook = hook
        self._step = step
        self._initial_weights: object = None
        self._averages: set[str] = set()
        self._watched: list[tuple[str, WeightCopy]] = []
        self._is_watching = False
        self._is_late = False

    def keep_initial(self, adapter: TorchModel) -> None:
        """Back up the model's weights before the run's weights replace them, if the script has any start hook."""
        if self._owners:
            self._initial_weights = adapter.backup()

    def load_averages(self, state: KeptState) -> None:
        """Load from the run's state which copies of the weights other machines have found to be moving averages."""
        if not self._owners:
            return
        kept = state.load(AVERAGES)
        if kept is not None:
            self._averages.update(kept.values)

    @contextmanager
    def running(self, adapter: TorchModel | None, position: int) -> Iterator[None]:
        """Context in which the trainer calls the start hooks. Afterwards, it finds the copies of weights they made.

        If the job is ahead of this trainer, the model holds its initial weights inside the context, except for hooks
        that are known to start a moving average. The hooks' changes to the model are then dropped, because the job's
        weights have them already. Does nothing unless :meth:`keep_initial` has made a backup.

        Args:
            position: The number of steps that the job has trained.
        """
        if adapter is None or self._initial_weights is None:
            yield
            return

        self._is_late = position > self._step
        with ExitStack() as stack:
            if self._is_late:
                job_weights = stack.enter_context(_using_weights(adapter, self._initial_weights))
                # An average that can't be renewed afterwards has its owner's label. That hook sees the job's weights.
                for owner in (self._owners[label] for label in self._averages & self._owners.keys()):
                    method = getattr(owner, self._hook)
                    if self._hook in vars(owner):
                        stack.callback(setattr, owner, self._hook, method)
                    else:
                        stack.callback(delattr, owner, self._hook)
                    setattr(owner, self._hook, _wrap_with_weights(adapter, job_weights, method))
            self._initial_weights = None
            search = CopySearch(adapter.module)
            yield
            copies = list(self._find_copies(search, adapter.module))

        # The model has the job's weights again. Known averages get them, and the other copies are watched.
        for label, copy in copies:
            if label not in self._averages:
                self._watched.append((label, copy))
            elif self._is_late:
                copy.renew()
        self._is_watching = True

    def watch_copies(self, state: KeptState, position: int) -> None:
        """Before a step, find the copies of the weights that have begun to change, and store them as moving averages.

        On a machine that has joined late, such a copy is overwritten with the model's current weights if it is
        outdated.
        """
        if not self._is_watching:
            return
        changed = {label for label, copy in self._watched if copy.has_changed()}
        for label, copy in self._watched:
            if label in changed and self._is_late and copy.is_outdated():
                copy.renew()
        self._watched = [(label, copy) for label, copy in self._watched if label not in changed]
        self._averages |= changed
        has_news, self._is_watching = state.ask_leader(lambda: (bool(changed), bool(self._watched)))
        if has_news:
            state.agree(AVERAGES, position, dict.fromkeys(sorted(self._averages), True))

    def _find_copies(self, search: CopySearch, module: nn.Module) -> Iterator[tuple[str, WeightCopy]]:
        """Yield the copies of the weights that the model and the hooks' owners hold, each after its label.

        A label is the same on every machine. If no copy of a callback can be matched with the model's tensors, as with
        ZeRO 3, its possible copies all get the callback's own label.
        """
        yield from ((f"model {copy.path}", copy) for copy in search.find([module]) if copy.sources)
        for label, owner in self._owners.items():
            variables = _find_variables(getattr(owner, self._hook))
            copies = list(search.find([variables] if owner is module else [owner, variables]))
            matched = [copy for copy in copies if copy.sources]
            yield from ((f"{label} {copy.path}", copy) for copy in matched)
            if not matched and not isinstance(owner, nn.Module):  # a module with a replaced hook couldn't be copied
                yield from ((label, copy) for copy in copies)


def _label_owners(owners: Sequence[object]) -> Iterator[tuple[str, object]]:
    """Yield a label and each object. A label is the class name and a count within that class, as in ``"EMA 1"``."""
    counts = Counter[str]()
    for owner in owners:
        class_name = type(owner).__name__
        counts[class_name] += 1
        yield f"{class_name} {counts[class_name]}", owner


@contextmanager
def _using_weights(adapter: TorchModel, weights: object) -> Iterator[object]:
    """Load the backup ``weights`` into the model inside the context, and restore the previous weights afterwards.

    Yields the backup of the previous weights.
    """
    previous_weights = adapter.backup()
    try:
        adapter.restore(weights)
        yield previous_weights
    finally:
        adapter.restore(previous_weights)


def _wrap_with_weights(adapter: TorchModel, weights: object, method: Callable[..., object]) -> Callable[..., object]:
    """Return a wrapper of ``method`` that loads the backup ``weights`` into the model for the duration of each call."""

    def call(*args: object, **kwargs: object) -> object:
        with _using_weights(adapter, weights):
            return method(*args, **kwargs)

    return call


def _find_variables(method: Callable[..., object]) -> SimpleNamespace:
    """Return the global and enclosing variables that a hook uses."""
    try:
        variables = inspect.getclosurevars(inspect.unwrap(method))
    except (TypeError, ValueError):  # it isn't a function, or a variable has no value yet
        return SimpleNamespace()
    return SimpleNamespace(**{**variables.globals, **variables.nonlocals})
