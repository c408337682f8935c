"""Remote checkpoints: a node's whole state, saved to the mailbox, so that a restart needs no file of its own.

Special cases (Failures):

* A remote checkpoint has the optimizer, schedule, scaler, counters and random state, and replaces the upload after
  SIGTERM. Only Lightning includes callbacks, and supports several processes, with DDP and without their random states.
* The mailbox keeps each node's newest remote checkpoint, of at most 64 GiB. One is skipped if the last upload is still
  running.
* For remote checkpoints, your own ``iterate_batches`` of mlx-lm may use only NumPy's global generator.
  ``MlxCheckpoint`` holds neither the iteration nor the position in the data.
"""

import contextlib
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Final, Protocol, runtime_checkable

from gradientmail_core.errors import ConfigurationError, GradientMailError
from gradientmail_core.events import (
    RemoteCheckpointFailed,
    RemoteCheckpointIncomplete,
    RemoteCheckpointSaved,
    RemoteCheckpointSkipped,
)
from gradientmail_core.membership.remote_checkpoint_storage import FALLBACK_FRESH, RemoteCheckpointStore
from gradientmail_core.membership.run import Host
from gradientmail_core.migrate.older_states import load_any_checkpoint
from gradientmail_core.protocol.saved_state import SavedState
from gradientmail_core.session.runtime.background_thread import BackgroundLoop
from gradientmail_core.session.runtime.environment_variables import parse_variable
from gradientmail_core.utils.clock import DeadlineExceeded
from gradientmail_core.utils.user_text import ENV_PREFIX

DEFAULT_INTERVAL_STEPS: Final = 1000


class Checkpointable(Protocol):
    """A trainer's state: model, optimizer, position in the data. Both methods run on the training thread."""

    def save(self) -> SavedState:
        """Return a copy of everything that the next process needs. Later steps must not change it."""
        ...

    def load(self, state: SavedState) -> bool | None:
        """Restore the state that :meth:`save` returned in an earlier process. Return False to start without it."""
        ...


@runtime_checkable
class ReportsOmitted(Protocol):
    """A :class:`Checkpointable` that can't save its whole state, and lists the parts that it leaves out."""

    @property
    def omitted(self) -> Mapping[str, str]:
        """Each part of the state that :meth:`Checkpointable.save` left out, with the reason."""
        ...


class RemoteCheckpointer:
    """Saves the state of a trainer and its session to the mailbox every ``every`` steps, and restores the newest.

    The state is copied on the training thread, and uploaded in the background on the engine thread.
    """

    def __init__(self, trainer: Checkpointable, every: int) -> None:
        self._trainer = trainer
        self._every = _check_interval(every)
        self._store: RemoteCheckpointStore | None = None
        self._pending_write: Future[None] | None = None
        self._captured: tuple[int, SavedState] | None = None
        self._reported_parts: set[str] = set()

    def open_store(self, host: Host, run: str) -> None:
        """Select where checkpoints are stored: under this node's name in ``run``. Call this method first."""
        self._store = RemoteCheckpointStore(host, run)

    def restore(
        self, loop: BackgroundLoop, host: Host, load_session_state: Callable[[Mapping[str, object] | None], None]
    ) -> None:
        """Restore trainer and session from the newest checkpoint, if there is one and the trainer accepts it.

        A checkpoint with an invalid session state is skipped, and reported in an event.

        Args:
            load_session_state: Loads the session's part. It is called again with None if the trainer refuses its own
                part.
        """
        assert self._store is not None, "open_store comes first"
        checkpoint = loop.run(self._store.load_newest(load_any_checkpoint))
        if checkpoint is None:
            return
        trainer_state = checkpoint.plain.get("trainer")
        session_state = checkpoint.plain.get("session")
        try:
            if not isinstance(trainer_state, dict) or not isinstance(session_state, dict):
                raise ConfigurationError("It holds no state of a trainer and a session.")
            load_session_state(session_state)
        except ConfigurationError as problem:
            host.emit(RemoteCheckpointSkipped(host.node, "the newest", str(problem), FALLBACK_FRESH))
            return
        if self._trainer.load(SavedState(checkpoint.arrays, trainer_state)) is False:
            load_session_state(None)

    def save_if_due(
        self, loop: BackgroundLoop, host: Host, step: int, get_session_state: Callable[[], Mapping[str, object]]
    ) -> None:
        """If ``step`` is a multiple of the interval, copy the state and start uploading it in the background.

        The checkpoint is skipped if the previous one is still being uploaded.
        """
        if step % self._every or self._store is None:
            return
        if self._pending_write is not None and not self._pending_write.done():
            return
        self.capture(host, step, get_session_state)
        captured = self._captured
        self._captured = None
        if captured is not None:
            self._pending_write = loop.spawn(_upload(self._store, host, *captured))

    def capture(self, host: Host, step: int, get_session_state: Callable[[], Mapping[str, object]]) -> None:
        """Copy the state of trainer and session after ``step`` into memory, for a later upload.

        If the trainer raises :class:`ConfigurationError`, nothing is captured, and an event reports the failure.
        """
        self._captured = None
        try:
            trainer_state = self._trainer.save()
        except ConfigurationError as problem:
            host.emit(RemoteCheckpointFailed(host.node, step, str(problem)))
            return
        self._report_omitted(host)
        plain = {"trainer": dict(trainer_state.plain), "session": dict(get_session_state())}
        self._captured = step, SavedState(trainer_state.arrays, plain)

    async def write_captured(self, host: Host, seconds: float) -> None:
        """Upload the state that :meth:`capture` has copied.

        After ``seconds`` this gives up, and the previous checkpoint stays.
        """
        if self._store is not None and self._captured is not None and seconds > 0:
            with contextlib.suppress(DeadlineExceeded):
                await host.clock.within(seconds, _upload(self._store, host, *self._captured))

    def _report_omitted(self, host: Host) -> None:
        """Report, once for each, the parts of the state that checkpoints don't contain."""
        omitted = self._trainer.omitted if isinstance(self._trainer, ReportsOmitted) else {}
        for part, reason in omitted.items():
            if part not in self._reported_parts:
                self._reported_parts.add(part)
                host.emit(RemoteCheckpointIncomplete(host.node, part, reason))


async def _upload(store: RemoteCheckpointStore, host: Host, step: int, state: SavedState) -> None:
    """Upload a checkpoint, and emit an event for its success or failure. A :class:`GradientMailError` isn't raised."""
    started = host.clock.now()
    try:
        size = await store.save(state)
    except GradientMailError as problem:
        host.emit(RemoteCheckpointFailed(host.node, step, str(problem)))
        return
    host.emit(RemoteCheckpointSaved(host.node, step, size, host.clock.now() - started))


def resolve_checkpoint_interval(every: int | None, node: str | None, environment: Mapping[str, str]) -> int | None:
    """Return the steps between two remote checkpoints: ``every``, or the number in the environment, or None.

    Raises :class:`ConfigurationError` if the number is invalid, or if ``node`` is None: a node needs a fixed name to
    find its checkpoint again.
    """
    name = ENV_PREFIX + "REMOTE_CHECKPOINT_EVERY"
    steps = parse_variable(name, environment[name]) if every is None and name in environment else every
    if steps is None:
        return None
    every = _check_interval(steps)
    if node is None:
        raise ConfigurationError(
            "Remote checkpoints need a fixed node name.",
            f"Give node=..., or set {ENV_PREFIX}NODE, the same at every start.",
        )
    return every


def _check_interval(every: object) -> int:
    """Return ``every`` if it is a positive integer. Otherwise raise :class:`ConfigurationError`."""
    if type(every) is not int or every < 1:
        raise ConfigurationError(f"remote_checkpoint_every is {every!r}.", "Use a number of steps, such as 1000.")
    return every


def make_checkpointer(state: Checkpointable | None, every: int | None, node: str | None) -> RemoteCheckpointer | None:
    """Return the object that saves ``state`` to the mailbox every ``every`` steps (default 1000); None without state.

    Raises :class:`ConfigurationError` if ``every`` is invalid or given without a state, or if the node has no fixed
    name.
    """
    if state is None:
        if every is not None:
            raise ConfigurationError(
                f"remote_checkpoint_every={every} saves nothing without remote_checkpoint.",
                "Pass the state to save too, such as remote_checkpoint=TorchCheckpoint(model, optimizer).",
            )
        return None
    if node is None:
        raise ConfigurationError(
            "A remote checkpoint needs a fixed node name.",
            "Give node=..., the same at every start, or leave remote_checkpoint out.",
        )
    return RemoteCheckpointer(state, DEFAULT_INTERVAL_STEPS if every is None else every)
