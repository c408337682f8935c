"""Downloads a run's newest parameters or a node's remote checkpoint, without joining the run or writing to it."""

import os
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.adapters import adapt_model
from gradientmail_core.clock import SystemClock
from gradientmail_core.engine.remote_checkpoint_storage import RemoteCheckpointStore
from gradientmail_core.engine.run import Host
from gradientmail_core.engine.run_lookup import FoundRun, find_run
from gradientmail_core.errors import ConfigurationError, RunMismatch, SchemaMismatch
from gradientmail_core.events import Callback, Event, NodeWaiting, combine_callbacks, log_event, logger
from gradientmail_core.mailbox import Mailbox, open_mailbox
from gradientmail_core.mailbox.retries_and_timeouts import CONNECT_SECONDS, RetryingMailbox, RetryPolicy
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.node_names import name_node
from gradientmail_core.protocol.saved_state import SavedState
from gradientmail_core.session.algorithm_dispatch import download_parameters
from gradientmail_core.session.background_thread import BackgroundLoop
from gradientmail_core.session.migration.converted_mailbox import follow_conversion
from gradientmail_core.session.migration.tape_view import read_any_layout
from gradientmail_core.session.signed_objects import protect_mailbox
from gradientmail_core.session.stages.stage import open_newest_stage
from gradientmail_core.tensors.batchnorm_buffers import RUNNING_STATISTICS, BufferMode
from gradientmail_core.tensors.schema import OUTSIDE_MODEL, Schema, schema_difference


@dataclass(frozen=True, slots=True)
class CommittedModel:
    """The newest merged parameters of a run, by name, in fp32 and in their own shapes.

    ``attribute`` is the attribute that contains the model in the module of the node that created the run, or None. In
    that module's ``state_dict``, the names start with it. With ``split_work``, ``step`` counts the merged steps of all
    nodes, and ``job_steps`` those of the whole job.
    """

    run: str
    step: int
    tensors: Mapping[str, NDArray[np.float32]]
    attribute: str | None = None
    job_steps: int | None = None


def load_latest(
    model: object, *, mailbox: str | os.PathLike[str] | Mailbox, secret: str | os.PathLike[str] | None = None
) -> int:
    """Load the newest merged parameters of a run into ``model``, without joining it. Returns the run's step.

    ``model`` may be a PyTorch or MLX module. ``secret`` is that of the run, by default ``GRADIENTMAIL_SECRET``. Raises
    :class:`RunMismatch` if there is no run at ``mailbox``, and :class:`SchemaMismatch` if the run has another model.
    """
    with _open_run(mailbox, secret) as (loop, host, found):
        schema = manifest_schema(found.manifest).inside_model()
        adapted = adapt_model(model, buffers=_find_buffer_mode(schema))
        differences = schema_difference(adapted.schema.inside_model(), schema)
        if differences:
            raise SchemaMismatch(
                "This model has other tensors than the run:\n  " + "\n  ".join(differences) + "\n",
                "Create the run's model, then load it again.",
            )
        parameters, step, _ = loop.run(download_parameters(host, found))
    for layout, values in zip(found.layouts, parameters, strict=True):
        pieces = tuple(piece for piece in layout.pieces if not piece.name.startswith(OUTSIDE_MODEL))
        adapted.write(replace(layout, pieces=pieces), values)
    return step


def _find_buffer_mode(schema: Schema) -> BufferMode:
    """Return which buffers a run merges."""
    buffers = [tensor.name for tensor in schema.tensors if tensor.role == "buffer"]
    if not buffers:
        return "local"
    return "statistics" if all(name.endswith(RUNNING_STATISTICS) for name in buffers) else "mean"


def download_model(
    mailbox: str | os.PathLike[str] | Mailbox, secret: str | os.PathLike[str] | None = None
) -> CommittedModel:
    """Return the newest merged parameters of a run. This needs neither a model nor a training framework.

    Raises :class:`RunMismatch` if there is no run at ``mailbox``.
    """
    with _open_run(mailbox, secret) as (loop, host, found):
        parameters, step, job_steps = loop.run(download_parameters(host, found))
    schema = manifest_schema(found.manifest)
    tensors = {tensor.name: np.empty(tensor.shape, np.float32) for tensor in schema.tensors}
    for layout, flat in zip(found.layouts, parameters, strict=True):
        for piece in layout.pieces:
            values = flat[piece.offset : piece.offset + piece.elements].reshape(piece.shape)
            tensor = tensors[piece.name]
            (tensor if piece.rows is None else tensor[slice(*piece.rows)])[...] = values
    inside = {name: values for name, values in tensors.items() if not name.startswith(OUTSIDE_MODEL)}
    return CommittedModel(found.manifest.run, step, inside, schema.attribute, job_steps)


def download_remote_checkpoint(
    mailbox: str | os.PathLike[str] | Mailbox,
    node: str,
    callbacks: Sequence[Callback] = (log_event,),
    secret: str | os.PathLike[str] | None = None,
) -> SavedState | None:
    """Return the newest remote checkpoint of ``node``; None if there is none."""
    node, _ = name_node(node, secret)
    with open_read_only(resolve_mailbox(mailbox), node, callbacks, secret) as (loop, host):
        found = loop.run(find_run(host))
        return loop.run(RemoteCheckpointStore(host, found.manifest.run).load_newest()) if found is not None else None


def _log_for_reader(event: Event) -> None:
    """A reader shows no progress, so a wait would look like a hang."""
    if isinstance(event, NodeWaiting):
        logger.warning("%s", event)
    else:
        log_event(event)


@contextmanager
def _open_run(
    mailbox: str | os.PathLike[str] | Mailbox, secret: str | os.PathLike[str] | None
) -> Iterator[tuple[BackgroundLoop, Host, FoundRun]]:
    """Find the newest stage of the run at ``mailbox``, and provide what is needed to read it."""
    store = resolve_mailbox(mailbox, must_exist=True)
    with open_read_only(store, "reader", (_log_for_reader,), secret) as (loop, host):
        host = loop.run(open_newest_stage(host, store, secret))
        host, found = loop.run(read_any_layout(host, find_run))
        if found is None:
            raise RunMismatch(f"There is no run at {store.url}.", "Check the URL, or start a node first.")
        yield loop, host, found


@contextmanager
def open_read_only(
    store: Mailbox,
    node: str,
    callbacks: Sequence[Callback] = (log_event,),
    secret: str | os.PathLike[str] | None = None,
) -> Iterator[tuple[BackgroundLoop, Host]]:
    """Provide an event loop, and a host that reads ``store`` under the name ``node``. Closes ``store`` at the end."""
    loop, clock, emit = BackgroundLoop(), SystemClock(), combine_callbacks(callbacks)
    store = follow_conversion(protect_mailbox(store, secret, clock, emit))
    mailbox = RetryingMailbox(store, clock, random.Random(0), emit, RetryPolicy(connect_timeout=CONNECT_SECONDS))
    try:
        yield loop, Host(node, "0", mailbox, clock, random.Random(0), Timeouts(), emit)
    finally:
        loop.run(mailbox.close())
        loop.stop()
        clock.close()


def resolve_mailbox(mailbox: str | os.PathLike[str] | Mailbox, *, must_exist: bool = False) -> Mailbox:
    """Return the mailbox that a user's argument names. Raises :class:`ConfigurationError` if it names none."""
    if isinstance(mailbox, str | os.PathLike):
        return open_mailbox(mailbox, must_exist=must_exist)
    if not hasattr(mailbox, "create"):
        raise ConfigurationError(f"{mailbox!r} is no mailbox.", "Give a URL such as file:///shared/run, or a path.")
    return mailbox
