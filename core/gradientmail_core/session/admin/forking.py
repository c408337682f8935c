"""Creates a run that continues another one's job from a kept model. The other run is only read."""

import asyncio
import os
import random
from contextlib import suppress
from dataclasses import dataclass, replace

from gradientmail_core.errors import ConfigurationError, MailboxError, RunMismatch
from gradientmail_core.events import suggest_url
from gradientmail_core.inspect.history import PARALLEL_READS
from gradientmail_core.inspect.kept_lookup import StoredModel, check_choice, find_stored_model
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.mailbox.protected import COPIES, PROTECTION
from gradientmail_core.mailbox.retries_and_timeouts import CONNECT_SECONDS, RetryingMailbox, RetryPolicy
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.store_capabilities import adapt_mailbox, probe_capabilities
from gradientmail_core.migrate.job_upgrade import convert_sample_orders
from gradientmail_core.protocol.buffer_records import NEWEST_BUFFERS, encode_newest, read_buffers
from gradientmail_core.protocol.committed_payloads import put_section
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.description_record import MAX_DESCRIPTION_BYTES, description_key
from gradientmail_core.protocol.format_versions import NEWEST_FORMAT
from gradientmail_core.protocol.job_records import Assignment, assignment_key
from gradientmail_core.protocol.kept_records import FORK_NODE
from gradientmail_core.protocol.keys import MANIFEST
from gradientmail_core.protocol.model_files import MAX_MODEL_FILES_BYTES, model_files_key
from gradientmail_core.protocol.order_records import MAX_ORDER_BYTES, OF_TRAINING, ORDERS
from gradientmail_core.protocol.parallel_transfers import transfer_each
from gradientmail_core.protocol.records import MAX_MANIFEST_BYTES, Conventions, Section
from gradientmail_core.protocol.shard_records import MAX_DIVISION_BYTES, division_key, load_divisions
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.session.admin.download import open_all_stages
from gradientmail_core.session.runtime.borrowed_mailbox import resolve_mailbox
from gradientmail_core.session.runtime.signed_objects import protect_mailbox


@dataclass(frozen=True, slots=True)
class Fork:
    """A new run that continues another run's job from one of its kept models.

    Attributes:
        url: The new run's mailbox.
        step: The step of the model that it starts from.
        left: The number of steps that it still has to train.
        steps: The number of steps in the whole job.
    """

    url: str
    step: int
    left: int
    steps: int


def fork_run(
    mailbox: str | os.PathLike[str] | Mailbox,
    new_mailbox: str | os.PathLike[str] | Mailbox,
    *,
    step: int | None = None,
    best: bool = False,
    secret: str | os.PathLike[str] | None = None,
) -> Fork:
    """Create a run in the empty ``new_mailbox`` that continues the job in ``mailbox`` from an earlier model.

    The new run has the same settings, order of the data, secret and encryption. The old run is only read.

    Args:
        step: Start from the model that the run has kept for this step.
        best: Start from the run's best model instead.

    Raises:
        ConfigurationError: Unless exactly one of ``step`` and ``best`` is given.
        RunMismatch: If there is no such model, if it is from a later stage, or if the new mailbox isn't empty.
    """
    check_choice(step, best)
    if step is None and not best:
        raise ConfigurationError("No model is chosen.", "Give --step, as gradientmail status lists them, or --best.")
    store = resolve_mailbox(mailbox, must_exist=True)
    with open_all_stages(store, secret) as (loop, stages):
        model = loop.run(find_stored_model(stages, step))
        _, first_stage = stages[-1]
        if model.found is not first_stage:
            raise RunMismatch(
                f"The model of step {model.step} is from a later stage, and a script can only begin with the first.",
                "Choose an earlier step, or export this one and train from it with another mailbox.",
            )
        return loop.run(_fork(model, store, resolve_mailbox(new_mailbox), secret))


async def _fork(model: StoredModel, store: Mailbox, new_store: Mailbox, secret: str | os.PathLike[str] | None) -> Fork:
    """Check that ``new_store`` is empty, write the run that starts from ``model`` into it, and close it.

    ``store`` is the old run's mailbox, whose encryption the new run follows. After an error, the objects written so far
    are deleted if possible.
    """
    reader = model.host
    rng = random.Random()
    policy = RetryPolicy(connect_timeout=CONNECT_SECONDS)
    protected = protect_mailbox(new_store, secret, reader.clock, reader.emit, outer=store)
    plain = RetryingMailbox(new_store, reader.clock, rng, reader.emit, policy)
    mailbox = RetryingMailbox(protected, reader.clock, rng, reader.emit, policy)
    writer = ForkWriter(model, replace(reader, node=FORK_NODE, mailbox=mailbox, random=rng))
    try:
        async for entry in plain.list(""):
            if entry.key not in (PROTECTION, COPIES + PROTECTION):  # an attempt that has failed leaves these
                raise _make_not_empty_error(mailbox.url)
        return await writer.write()
    except Exception:
        with suppress(MailboxError):
            await writer.undo()
        raise
    finally:
        await mailbox.close()


def _make_not_empty_error(url: str) -> RunMismatch:
    """Return the error for a fork whose new mailbox at ``url`` isn't empty."""
    return RunMismatch(
        f"{url} isn't empty, and a fork overwrites nothing.",
        f"Use a new mailbox, for example {suggest_url(url)}, and start its nodes after the fork.",
    )


async def _find_division(mailbox: Mailbox, remaining_steps: StepSet) -> int | None:
    """Return the number of the division record that a fork of a job with streamed data starts from.

    A *division* says which samples of the stream belong to which steps. This finds the last valid one before any of
    the ``remaining_steps`` was dropped from the records. Returns None if the run has no valid division.
    """
    last_valid = None
    dealt_steps = set[int]()
    first = 0
    while True:
        numbers = range(first, first + min(first + 1, PARALLEL_READS))  # 1, 2, 4, ... records at once
        bodies = await asyncio.gather(
            *(bounded_get(mailbox, division_key(number), MAX_DIVISION_BYTES) for number in numbers)
        )
        for number, body in zip(numbers, bodies, strict=True):
            if body is None:
                return last_valid
            steps = _list_dealt_steps(body)
            if steps is not None:
                dropped_steps = dealt_steps - steps
                if any(StepSet.between(step, step + 1) & remaining_steps for step in dropped_steps):
                    return last_valid
                last_valid = number
                dealt_steps = steps
        first = numbers.stop


def _list_dealt_steps(body: bytes) -> set[int] | None:
    """Return the steps to which a stream's compressed division record assigns samples; None if it is damaged."""
    divisions = load_divisions(body)
    if isinstance(divisions, Rejected) or not divisions:
        return None
    return {step for step, _ in divisions[0].steps}


class ForkWriter:
    """Writes the objects of a new run that starts from another run's kept ``model``, into the mailbox of ``host``.

    The manifest comes last, so no node sees a half-written run.
    """

    def __init__(self, model: StoredModel, host: Host) -> None:
        self._model = model
        self._host = host
        self._run = host.new_nonce() + host.new_nonce()
        self._written: list[str] = []

    async def write(self) -> Fork:
        """Write the new run: parameters, model description, data order, remaining steps, and last the manifest.

        Raises :class:`RunMismatch` if a node creates another run in the mailbox meanwhile.
        """
        model = self._model
        host = self._host
        run = self._run
        old_assignment = await model.read_assignment()
        remaining_steps = old_assignment.wanted - await model.read_merged_steps()
        assignment = Assignment(
            run,
            host.new_nonce(),
            old_assignment.job,
            (old_assignment.earlier | old_assignment.wanted) - remaining_steps,
            remaining_steps,
        )
        capabilities = await probe_capabilities(host)
        manifest = replace(
            model.found.manifest,
            run=run,
            node=host.node,
            nonce=host.new_nonce(),
            aggregators=(host.node,) * len(model.versions),
            parameters=await self._copy_parameters(),
            base=(),
            format=NEWEST_FORMAT,
            conventions=Conventions(),
            create_guarantee=capabilities.create_guarantee,
            list_before_get=capabilities.needs_listing,
        )
        if await self._has_manifest():
            raise _make_not_empty_error(host.mailbox.url)

        # Copy what describes the model and the order of the data.
        await self._copy(description_key(old_assignment.run), description_key(run), MAX_DESCRIPTION_BYTES)
        await self._copy(model_files_key(old_assignment.run), model_files_key(run), MAX_MODEL_FILES_BYTES)
        orders = [
            entry for entry in await list_all(model.host.mailbox, ORDERS) if not entry.key.startswith(OF_TRAINING)
        ]
        await transfer_each(orders, lambda entry: self._copy(entry.key, entry.key, MAX_ORDER_BYTES))
        async for key, body in convert_sample_orders(model.host, model.found.manifest, old_assignment.job):
            self._written.append(key)
            await host.mailbox.put(key, body)
        if buffers := await read_buffers(model.host.mailbox, model.host.clock, model.step):
            self._written.append(NEWEST_BUFFERS)
            await host.mailbox.put(NEWEST_BUFFERS, encode_newest(model.step, buffers))
        division = await _find_division(model.host.mailbox, remaining_steps)
        if division is not None:
            await self._copy(division_key(division), division_key(0), MAX_DIVISION_BYTES)

        # The run exists once its manifest does.
        mailbox = adapt_mailbox(host, capabilities)
        for key, body in ((assignment_key(0), assignment.encode()), (MANIFEST, manifest.encode())):
            if not isinstance(await create_once(mailbox, host.clock, key, body, MAX_MANIFEST_BYTES), Created):
                raise _make_not_empty_error(host.mailbox.url)
            self._written.append(key)
        return Fork(host.mailbox.url, model.step, len(remaining_steps), old_assignment.job.steps)

    async def undo(self) -> None:
        """Delete the objects that were written, so that the mailbox can be used again.

        Nothing is deleted if the mailbox has a manifest, because that run may need them.
        """
        if self._written and not await self._has_manifest():
            await transfer_each(self._written, self._host.mailbox.delete)

    async def _has_manifest(self) -> bool:
        """Return whether the new mailbox has a manifest, which means that a run exists there."""
        return bool(await list_all(self._host.mailbox, MANIFEST))

    async def _copy_parameters(self) -> tuple[Section, ...]:
        """Copy the kept model's parameters to the new mailbox, and return the manifest's entry for each fragment.

        Only one fragment is in memory at a time, so that a laptop can fork a large model.
        """
        host = self._host
        sections = list[Section]()
        for layout in self._model.found.layouts:
            values = await self._model.read(layout)
            sections.append(
                await put_section(host.mailbox, host.clock, "parameters", layout.fragment, host.node, layout, values)
            )
            self._written.append(sections[-1].key)
        return tuple(sections)

    async def _copy(self, key: str, new_key: str, limit: int) -> None:
        """Copy an object of at most ``limit`` bytes from the old run to ``new_key`` in the new one, if it exists."""
        body = await bounded_get(self._model.host.mailbox, key, limit)
        if body is not None:
            self._written.append(new_key)
            await self._host.mailbox.put(new_key, body)
