"""The session of a script that has neither a mailbox nor hosts. It does nothing."""

import inspect
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, cached_property
from typing import Any, NoReturn, Self, SupportsFloat, TypeVar, cast

from gradientmail_core.adapters import adapt_model
from gradientmail_core.adapters.objects.script_object import list_script_objects
from gradientmail_core.engine.token_accounting import TokenAccounting
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.node_names import default_node
from gradientmail_core.session.loop.loop_variables import LoopNames
from gradientmail_core.session.loop.split_data import SplitData
from gradientmail_core.session.loop.unshared_data import UnsharedData
from gradientmail_core.session.runtime.argument_checks import parse_sample_count
from gradientmail_core.session.runtime.pattern_requests import load_unit_number
from gradientmail_core.session.session import STATE_WITHOUT_RUN, Session
from gradientmail_core.sinks.console_messages import write_line
from gradientmail_core.tensors.model import Model

T = TypeVar("T")


class UnsharedSession(Session):
    """What ``Session(model)`` returns without a mailbox and without hosts: a session whose methods do nothing.

    So plain ``python train.py`` trains as it did before the script got its lines. No thread or hook is installed, and
    nothing is stored. The first such session of a program says that once.
    """

    mailbox_url = ""
    splits_work = False
    rounds_seen = 0
    versions = ()
    merged_tokens = 0
    batch_size = None
    rank = None

    def __init__(self, model: object, **options: Any) -> None:
        inspect.signature(Session.__init__).bind(self, model, **options)  # a misspelled argument fails here too
        self.node = options.get("node") or default_node()
        self._module = model
        self._first_step: int = options.get("start_step") or 0
        self._steps = self._first_step
        self._was_joined = False
        self._was_closed = False
        self._data: UnsharedData[Any] | None = None

    def join(self) -> Self:
        """Say once that the script trains alone, and return the session."""
        self._was_joined = True
        _announce()
        return self

    def attach(self, optimizer: object, samples: int = 1) -> Self:
        """Return the session, and leave the optimizer as it is."""
        return self.join()

    def close(self, *, within: float | None = None) -> None:
        """End the session. The model keeps its parameters."""
        self._was_closed = True

    def abort(self, reason: str = "aborted") -> None:
        """End the session. The model keeps its parameters."""
        self.close()

    def step(self, samples: int = 1) -> bool:
        """Count an optimizer step, and return False, because no merge changes the model."""
        parse_sample_count(samples)
        self._steps += 1
        return False

    def split(
        self,
        data: Iterable[T],
        *,
        epochs: int | None = None,
        steps: int | None = None,
        accumulate: int = 1,
        state: object = (),
        args: object = None,
        best: str | Sequence[str] = (),
        keep: str | Sequence[str] = (),
        counter: str | None = None,
        every: int | None = None,
    ) -> SplitData[T]:
        """Return a loader that yields all batches of ``data``."""
        names = LoopNames.parse(keep, best, counter, every)
        list_script_objects(state, self._module)  # reports a mistake before the script gets to a second machine
        self._data = UnsharedData(
            data, self._module, epochs=epochs, steps=steps, accumulate=accumulate, start=self._first_step, names=names
        )
        return cast("SplitData[T]", self._data)

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Do nothing, because no other node waits for this one."""
        yield

    @contextmanager
    def global_model(self) -> Iterator[int | None]:
        """Leave the model as it is, and give its step."""
        yield self.global_step

    def state_dict(self) -> dict[str, object]:
        """Return the state that says that there was no run."""
        return dict(STATE_WITHOUT_RUN)

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Ignore the state of a run."""

    def shared_queue(self, units: int, load: Callable[[int], Any] = load_unit_number, **options: object) -> Any:
        """Return an iterator over ``load(number)`` for all units."""
        return map(load, range(units))

    def shared_passes(self, *arguments: object, **options: object) -> NoReturn:
        """Raise :class:`ConfigurationError`, because passes and ranks exist only in a run."""
        raise ConfigurationError(
            "shared_passes() and take_rank() need a run, but the session has no mailbox.",
            "Give Session(..., mailbox=FOLDER), or start the script with `gradientmail run FOLDER -- COMMAND`.",
        )

    take_rank = shared_passes

    def barrier(self, name: str, count: int, timeout: float | None = None) -> None:
        """Return at once, because no other node can come."""

    def data_seed(self, seed: int) -> int:
        """Return ``seed`` itself."""
        return seed

    def report_loss(self, loss: SupportsFloat) -> None:
        """Ignore the loss, because there is no status to show it in."""

    def expect_last_step(self, step: float | None) -> None:
        """Ignore the step, because there are no merges to plan."""

    def metrics(self) -> dict[str, float]:
        """Return no numbers."""
        return {}

    @cached_property
    def model(self) -> Model:
        """The model as a run would see it: a set of named tensors."""
        return adapt_model(self._module)

    @property
    def is_joined(self) -> bool:
        """True between :meth:`join` and the end of the session."""
        return self._was_joined and not self._was_closed

    @property
    def has_ended(self) -> bool:
        """True after :meth:`close` or :meth:`abort`."""
        return self._was_closed

    @property
    def global_step(self) -> int:
        """The steps of the loader of :meth:`split`, or else those that :meth:`step` has counted."""
        return self._steps if self._data is None else self._data.position

    @property
    def token_accounting(self) -> TokenAccounting:
        """An empty account."""
        return TokenAccounting(self.node, ())


@cache
def _announce() -> None:
    """Tell the user once that nothing is shared. Under ``torchrun``, only the first process does."""
    if os.environ.get("RANK", "0") == "0":
        write_line(logging.INFO, "This script trains alone. To share it: gradientmail run --on HOST -- COMMAND")
