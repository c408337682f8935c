"""Gives the callbacks of a late machine the state that they would get from a checkpoint."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from gradientmail_core.events import logger
from gradientmail_core.session.kept_state import KeptState
from gradientmail_core.session.session_job import SessionJob

CALLBACKS: Final = "callbacks"
"""The topic of their states."""


@dataclass(frozen=True, slots=True)
class Stateful:
    """The functions that ``read`` and ``write`` a callback's state."""

    read: Callable[[], object]
    write: Callable[[Any], object]


class CallbackStates:
    """The states of ``callbacks`` by name. All processes call the methods in the same order."""

    def __init__(self, state: KeptState, callbacks: Mapping[str, Stateful]) -> None:
        self._state = state
        self._callbacks = callbacks
        self.stored_step: int | None = None

    def restore(self, after: int, until: int) -> None:
        """Load the newest states up to the step ``until``, if they are from ``after`` the trainer's checkpoint."""
        kept = self._state.load(CALLBACKS, until)
        if kept is None or kept.step <= after:
            return
        for name in filter(kept.values.__contains__, self._callbacks):
            try:
                self._callbacks[name].write(kept.values[name])
            except Exception as error:  # the script may have changed, and the store may hold anything
                logger.warning("GradientMail: %s can't load its state of step %d (%r).", name, kept.step, error)

    def store(self, step: int) -> None:
        self.stored_step = step
        self._state.agree(CALLBACKS, step, self._read())

    def store_last(self, job: SessionJob, step: int, seconds: float) -> None:
        """Only on rank 0, when the node leaves and has so many ``seconds``."""
        if step != self.stored_step:
            self._state.leave(job, CALLBACKS, step, self._read(), seconds)

    def _read(self) -> dict[str, object]:
        states = {}
        for name, one in self._callbacks.items():
            try:
                states[name] = one.read()
            except Exception as error:  # the script itself may ask only after an evaluation, or never
                self._state.leave_out(name, f"reading its state has raised {error!r}")
        return states
