"""Downloads a run's merged parameters or a node's remote checkpoint, without joining the run or writing to it."""

import os
import random
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
import safetensors.numpy
from numpy.typing import NDArray
from safetensors import SafetensorError

from gradientmail_core.adapters import adapt_model
from gradientmail_core.errors import RunMismatch, SchemaMismatch
from gradientmail_core.events import Callback, Event, NodeWaiting, combine_callbacks, log_event, logger
from gradientmail_core.inspect.kept_lookup import check_choice, find_final_model, find_stored_model
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.access import find_access
from gradientmail_core.mailbox.retries_and_timeouts import CONNECT_SECONDS, RetryingMailbox, RetryPolicy
from gradientmail_core.membership.remote_checkpoint_storage import RemoteCheckpointStore
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import FoundRun, find_run
from gradientmail_core.membership.same_model import read_description
from gradientmail_core.migrate.older_manifests import read_older_manifest
from gradientmail_core.migrate.older_states import load_any_checkpoint
from gradientmail_core.migrate.tape.converted_mailbox import follow_conversion
from gradientmail_core.migrate.tape.tape_view import read_any_layout
from gradientmail_core.protocol.buffer_records import read_buffers
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.description_record import Description
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.model_files import MAX_MODEL_FILES_BYTES, ModelFiles, model_files_key, parse_model_files
from gradientmail_core.protocol.node_names import name_node
from gradientmail_core.protocol.saved_state import SavedState
from gradientmail_core.session.runtime.background_thread import BackgroundLoop
from gradientmail_core.session.runtime.borrowed_mailbox import resolve_mailbox
from gradientmail_core.session.runtime.nodes import download_parameters
from gradientmail_core.session.runtime.signed_objects import protect_mailbox
from gradientmail_core.session.trainings.stage import StoredStage
from gradientmail_core.session.trainings.stored_trainings import StoredTrainings
from gradientmail_core.sinks.console_messages import make_sentence
from gradientmail_core.tensors.batchnorm_buffers import RUNNING_STATISTICS, BufferMode
from gradientmail_core.tensors.lora_names import rename_for_mlx, rename_tensors
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import OUTSIDE_MODEL, Schema, schema_difference
from gradientmail_core.utils.clock import SystemClock


@dataclass(frozen=True, slots=True)
class CommittedModel:
    """The merged parameters of a run, as they were downloaded.

    Attributes:
        run: The run's id.
        step: The step of the parameters. With ``split_work``, it counts the merged steps of all nodes.
        tensors: The parameters by name, in fp32 and in their own shapes.
        attribute: The attribute that contains the model in the module of the node that created the run, or None. In
            that module's ``state_dict``, the names start with it.
        job_steps: With ``split_work``, the steps of the whole job.
        files: The model's configuration files. Only an export asks for them.
        description: The run's description of the model. Only an export asks for it.
        buffers: The unmerged buffers that the job has changed, by their names in the ``state_dict``.
    """

    run: str
    step: int
    tensors: Mapping[str, NDArray[np.float32]]
    attribute: str | None = None
    job_steps: int | None = None
    files: ModelFiles | None = None
    description: Description | None = None
    buffers: Mapping[str, NDArray[np.generic]] = field(default_factory=dict)


class _ChosenModel(NamedTuple):
    """A model in a mailbox that is ready to be downloaded.

    Attributes:
        run: The run that has the model.
        download: Downloads it, and returns what :func:`download_parameters` returns.
        loop: The event loop for further requests.
        host: Reads that run.
    """

    run: FoundRun
    download: Callable[[], tuple[Sequence[FlatArray], int, int | None]]
    loop: BackgroundLoop
    host: Host


def load_latest(
    model: object,
    *,
    mailbox: str | os.PathLike[str] | Mailbox,
    secret: str | os.PathLike[str] | None = None,
    step: int | None = None,
    best: bool = False,
) -> int:
    """Load the newest merged parameters of a run into ``model``, without joining the run.

    Args:
        model: A PyTorch or MLX module.
        mailbox: The run's URL, path or :class:`Mailbox`.
        secret: The run's secret, by default ``GRADIENTMAIL_SECRET``.
        step: With ``split_work``, load the model that the run has kept for this step instead.
        best: With ``split_work``, load the run's best model instead.

    Returns:
        The run's step of the loaded parameters.

    Raises:
        RunMismatch: If there is no run at ``mailbox``.
        SchemaMismatch: If the run has another model.
    """
    with _open_model(mailbox, secret, step, best) as chosen:
        schema = manifest_schema(chosen.run.manifest).inside_model()
        adapted = adapt_model(model, buffers=_find_buffer_mode(schema))
        differences = schema_difference(adapted.schema.choose_view(schema).inside_model(), schema)
        if differences:
            raise SchemaMismatch(
                "This model has other tensors than the run:\n  " + "\n  ".join(differences) + "\n",
                "Create the run's model, then load it again.",
            )
        parameters, step, _ = chosen.download()
        buffers = chosen.loop.run(read_buffers(chosen.host.mailbox, chosen.host.clock, step))
    if buffers and hasattr(adapted, "load_buffers"):
        adapted.load_buffers(buffers, f"{manifest_schema(chosen.run.manifest).attribute}.")
    for layout, values in zip(chosen.run.layouts, parameters, strict=True):
        pieces = tuple(piece for piece in layout.pieces if not piece.name.startswith(OUTSIDE_MODEL))
        adapted.write(replace(layout, pieces=pieces), values)
    return step


def _find_buffer_mode(schema: Schema) -> BufferMode:
    """Return the ``buffers`` setting that gives a model the same buffers as the run with this ``schema``.

    It is ``"local"`` if the run merges no buffers, ``"statistics"`` if only BatchNorm's, and ``"mean"`` otherwise.
    """
    buffers = [tensor.name for tensor in schema.tensors if tensor.role == "buffer"]
    if not buffers:
        return "local"
    return "statistics" if all(name.endswith(RUNNING_STATISTICS) for name in buffers) else "mean"


def download_model(
    mailbox: str | os.PathLike[str] | Mailbox,
    secret: str | os.PathLike[str] | None = None,
    *,
    step: int | None = None,
    best: bool = False,
    with_files: bool = False,
    with_description: bool = False,
    as_stored: bool = False,
) -> CommittedModel:
    """Download the newest merged parameters of a run as named arrays. This needs no model and no training framework.

    The tensors have their names in the module that created the run.

    Args:
        step: Download the model that the run has kept for this step instead.
        best: Download the run's best model instead.
        with_files: Add the model's configuration files, which the run must have.
        with_description: Add the model's description and its files, as far as the run has them.
        as_stored: For an adapter of mlx-lm, keep PEFT's names, under which the run stores it.

    Raises:
        RunMismatch: If there is no run at ``mailbox``, or if it lacks the files that ``with_files`` asks for.
    """
    with _open_model(mailbox, secret, step, best) as (found, download, loop, host):
        description = loop.run(read_description(host, found.manifest)) if with_description else None
        files = loop.run(_read_files(host, found, required=with_files)) if with_files or with_description else None
        parameters, step, job_steps = download()
        buffers = _decode_buffers(loop.run(read_buffers(host.mailbox, host.clock, step)))

    # Put the tensors together from the flat fragments. A piece is a whole tensor, or some of its rows.
    schema = manifest_schema(found.manifest)
    tensors = {tensor.name: np.empty(tensor.shape, np.float32) for tensor in schema.tensors}
    for layout, flat in zip(found.layouts, parameters, strict=True):
        for piece in layout.pieces:
            values = flat[piece.offset : piece.offset + piece.elements].reshape(piece.shape)
            tensor = tensors[piece.name]
            destination = tensor if piece.rows is None else tensor[slice(*piece.rows)]
            destination[...] = values

    inside = {name: values for name, values in tensors.items() if not name.startswith(OUTSIDE_MODEL)}
    if found.manifest.is_mlx_adapter and not as_stored:
        inside = rename_tensors(inside, rename_for_mlx(inside))
    return CommittedModel(found.manifest.run, step, inside, schema.attribute, job_steps, files, description, buffers)


def _decode_buffers(body: bytes) -> dict[str, NDArray[np.generic]]:
    """Return the arrays in a job's stored buffers. Raises :class:`RunMismatch` if they are damaged."""
    try:
        return safetensors.numpy.load(body) if body else {}
    except (SafetensorError, KeyError) as error:
        raise RunMismatch(
            f"The run's buffers are damaged: {error}.", "Take the model that a machine has saved."
        ) from None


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
        if found is None:
            return None
        return loop.run(RemoteCheckpointStore(host, found.manifest.run).load_newest(load_any_checkpoint))


def _log_for_reader(event: Event) -> None:
    """Log an event, and a wait as a warning. A download shows no progress, so a wait would look like a hang."""
    if isinstance(event, NodeWaiting):
        logger.warning("%s", make_sentence(str(event)))
    else:
        log_event(event)


@contextmanager
def _open_model(
    mailbox: str | os.PathLike[str] | Mailbox, secret: str | os.PathLike[str] | None, step: int | None, best: bool
) -> Iterator[_ChosenModel]:
    """Open a mailbox for this context, and find the kept model of ``step``, the ``best`` one, or else the newest.

    If the job was stopped early, the model with which its nodes have ended counts as the newest.
    """
    check_choice(step, best)
    store = resolve_mailbox(mailbox, must_exist=True)
    if step is not None or best:
        with open_all_stages(store, secret) as (loop, stages):
            model = loop.run(find_stored_model(stages, step))
            yield _ChosenModel(model.found, lambda: loop.run(model.download()), loop, model.host)
        return
    with open_read_only(store, "reader", (_log_for_reader,), secret) as (loop, host):
        host, found = loop.run(_find_current_run(host, store, secret))
        final = loop.run(find_final_model(host, found))
        yield _ChosenModel(
            found,
            lambda: loop.run(download_parameters(host, found) if final is None else final.download()),
            loop,
            host,
        )


async def _read_files(host: Host, found: FoundRun, *, required: bool) -> ModelFiles | None:
    """Download the model's configuration files that the run has stored; None if it has none.

    Raises :class:`RunMismatch` if they are damaged, or if they are ``required`` and missing.
    """
    body = await bounded_get(host.mailbox, model_files_key(found.manifest.run), MAX_MODEL_FILES_BYTES)
    advice = "Pass --hf FOLDER, with a folder that the model was saved to, such as a checkpoint."
    if body is None and not required:
        return None
    if body is None:
        raise RunMismatch(
            f"The run at {host.mailbox.url} has no configuration for --hf: it began before version 0.9.0, its model "
            "isn't one of transformers or PEFT, or you have only an invitation.",
            f"{advice} For an adapter that mlx-lm has trained, pass --peft instead.",
        )
    files = parse_model_files(body)
    if files is None:
        raise RunMismatch(f"The model's configuration at {host.mailbox.url} is damaged.", advice)
    return files


@contextmanager
def open_all_stages(
    store: Mailbox, secret: str | os.PathLike[str] | None
) -> Iterator[tuple[BackgroundLoop, list[tuple[Host, FoundRun]]]]:
    """Open a mailbox for reading, and find all runs (stages) of its current training. Closes ``store`` at the end.

    Yields:
        An event loop for further requests, and each run with the host that reads it, newest first.
    """

    async def find_all(host: Host) -> list[tuple[Host, FoundRun]]:
        return [await _find_run(stage.host) async for stage in _open_current(host, store, secret)]

    with open_read_only(store, "reader", (_log_for_reader,), secret) as (loop, host):
        yield loop, loop.run(find_all(host))


def _open_current(host: Host, store: Mailbox, secret: str | os.PathLike[str] | None) -> AsyncIterator[StoredStage]:
    """Return an iterator over the runs (stages) of the mailbox's current training, newest first."""
    policy = RetryPolicy(connect_timeout=CONNECT_SECONDS)
    outer = RetryingMailbox(store, host.clock, host.random, host.emit, policy, find_access(store.url))
    return StoredTrainings(host, outer, secret).open_current()


async def _find_current_run(host: Host, store: Mailbox, secret: str | os.PathLike[str] | None) -> tuple[Host, FoundRun]:
    """Return the newest run of the mailbox's current training, with the host that reads it."""
    return await _find_run((await anext(_open_current(host, store, secret))).host)


async def _find_run(host: Host) -> tuple[Host, FoundRun]:
    """Return a host that can read the run in this mailbox, also in the oldest format, and the run itself.

    Raises :class:`RunMismatch` if there is no run.
    """
    host, found = await read_any_layout(host, find_run)
    if found is None:
        raise RunMismatch(f"There is no run at {host.mailbox.url}.", "Check the URL, or start a node first.")
    return host, found


@contextmanager
def open_read_only(
    store: Mailbox,
    node: str,
    callbacks: Sequence[Callback] = (log_event,),
    secret: str | os.PathLike[str] | None = None,
    *,
    encrypt: bool = False,
) -> Iterator[tuple[BackgroundLoop, Host]]:
    """Open ``store`` for requests under the name ``node``, without joining its run. Closes ``store`` at the end.

    Yields:
        A new background event loop, and the host whose mailbox retries requests and verifies signatures.
    """
    loop = BackgroundLoop()
    clock = SystemClock()
    emit = combine_callbacks(callbacks)
    store = follow_conversion(protect_mailbox(store, secret, clock, emit, encrypt=encrypt))
    mailbox = RetryingMailbox(
        store, clock, random.Random(0), emit, RetryPolicy(connect_timeout=CONNECT_SECONDS), find_access(store.url)
    )
    try:
        yield (
            loop,
            Host(
                node, "0", mailbox, clock, random.Random(0), Timeouts(), emit, read_older_manifest=read_older_manifest
            ),
        )
    finally:
        loop.run(mailbox.close())
        loop.stop()
        clock.close()
