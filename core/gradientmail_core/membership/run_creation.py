"""Creates a new run: decides which node does it, writes the manifest, and lets the other nodes wait.

One node creates the claim ``creation/{n}``, and then the manifest, which names the initial parameters. The other nodes
wait for the manifest; if the creator shows no sign of life for the lease time-out, the next claim is free. A manifest
is never replaced, so a node that starts late can't overwrite what the run has trained.
"""

from collections.abc import Sequence
from dataclasses import replace

from gradientmail_core.algorithms.settings_json import AlgorithmSettings
from gradientmail_core.errors import ConfigurationError, MailboxError, RunMismatch
from gradientmail_core.events import NodeWaiting, RunCreated
from gradientmail_core.mailbox.conditional_write_probe import StartTask
from gradientmail_core.membership.initial_model_transfer import HeldPart, delete_unused_base, store_initial_parameters
from gradientmail_core.membership.lost_objects import read_until_lost
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import (
    FoundRun,
    find_run,
    list_heartbeat_keys,
    open_manifest,
    read_manifest,
)
from gradientmail_core.membership.same_model import JoiningModel
from gradientmail_core.membership.store_capabilities import StoreCapabilities, adapt_mailbox, probe_capabilities
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.description_record import description_key
from gradientmail_core.protocol.fragment_plan import encode_plan, encode_schema
from gradientmail_core.protocol.heartbeats_and_node_timeouts import KnownNodes, is_alive, observe_heartbeats
from gradientmail_core.protocol.keys import MANIFEST, creation_key
from gradientmail_core.protocol.model_files import model_files_key
from gradientmail_core.protocol.records import MAX_MANIFEST_BYTES, Claim, Manifest, digest, parse_claim
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.kernels import is_finite
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout, Schema
from gradientmail_core.utils.polling import PAID, PAUSED


async def create_run(
    host: Host,
    settings: AlgorithmSettings,
    schema: Schema,
    frozen: str | None,
    layouts: Sequence[FragmentLayout],
    parameters: Sequence[FlatArray],
    syncer: str | None = None,
    model: JoiningModel | None = None,
    described: Sequence[HeldPart] = (),
    start_task: StartTask | None = None,
) -> FoundRun:
    """Create a new run in the mailbox, or wait for another node that creates it. Return the run either way.

    Args:
        schema: The names and shapes of the trainable tensors.
        frozen: The fingerprint of the frozen parameters.
        layouts: How the tensors are divided into fragments.
        parameters: The initial values of each fragment.
        syncer: If given, only this node creates the run, and it aggregates all rounds. Then the store needs no
            conditional writes.
        model: The model's description and files, which are stored with the run.
        described: The result of :func:`describe_base`, if the node has computed it already.
        start_task: Starts a background task, so that the test of the store needn't wait for its slowest requests.

    Raises:
        MailboxUnsupported: The store has no conditional writes, and no ``syncer`` is given.
        ConfigurationError: The parameters contain infinity or NaN.
        RunMismatch: The store doesn't return the manifest that was written.
    """
    # Find out whether this node is the creator.
    if syncer not in (None, host.node):
        return await _wait_for_syncer(host, syncer)
    _check_finite(layouts, parameters)
    run_id = f"{host.random.getrandbits(128):032x}"
    capabilities = StoreCapabilities("none", needs_listing=False)
    if syncer is None:
        claimed = await _claim_creation(host, run_id)
        if isinstance(claimed, FoundRun):
            return claimed
        capabilities = await _probe_or_release_claim(host, claimed, start_task)
    existing = await find_run(host)
    if existing is not None:
        return existing

    # Upload what the manifest refers to, and then try to create the manifest.
    sections, base = await store_initial_parameters(host, settings, layouts, parameters, described)
    files = model.files if model is not None else None
    manifest = Manifest(
        run=run_id,
        node=host.node,
        nonce=host.new_nonce(),
        schema=encode_schema(schema),
        plan=encode_plan(layouts),
        algorithm=settings.shared_settings(),
        create_guarantee=capabilities.create_guarantee,
        aggregators=tuple(host.node for _ in layouts),
        frozen_fingerprint=frozen,
        parameters=sections,
        list_before_get=capabilities.needs_listing,
        attribute=schema.attribute,
        base=base,
        splits_work=host.splits_work,
        is_mlx_adapter=model is not None and model.view is not None,
    )
    body = manifest.encode()
    if model is not None:
        await host.mailbox.put(description_key(run_id), model.describe_new_run().encode())
    if files is not None:
        await host.mailbox.put(model_files_key(run_id), await host.clock.compute(files.encode))
    outcome = await create_once(adapt_mailbox(host, capabilities), host.clock, MANIFEST, body, MAX_MANIFEST_BYTES)

    async def read_back() -> FoundRun | Rejected:
        """Return the run of the stored manifest, or :class:`Rejected` if the store doesn't show it yet."""
        # Not through a listing: on some stores it shows a new object only after a lease time-out.
        stored = await bounded_get(host.mailbox, MANIFEST, MAX_MANIFEST_BYTES)
        return Rejected("missing") if stored is None else open_manifest(host, stored)

    found = await read_until_lost(host, read_back, PAID.floor)
    if isinstance(found, Rejected) or (isinstance(outcome, Created) and found.digest != digest(body)):
        raise RunMismatch(
            f"{host.mailbox.url} does not return the manifest that was written to it.",
            "Use a store with read-after-write consistency.",
        )
    if isinstance(outcome, Created):
        host.emit(RunCreated(run_id, host.mailbox.url, len(layouts), schema.elements))
        return replace(found, is_own=True)

    # Another node's manifest was first, so this node's uploads are not needed.
    if model is not None:
        await host.mailbox.delete(description_key(run_id))
    if files is not None:
        await host.mailbox.delete(model_files_key(run_id))
    await delete_unused_base(host, manifest, found.manifest)
    return found


async def _claim_creation(host: Host, run_id: str) -> str | FoundRun:
    """Compete with other nodes for the right to create the run, and wait while a live node holds that right.

    Returns:
        The key of this node's claim if it has won, or the run if another node has created it meanwhile.
    """
    claim = Claim(run_id, host.node, host.incarnation, host.new_nonce())
    number = 0
    while True:
        outcome = await create_once(host.mailbox, host.clock, creation_key(number), claim.encode())
        if isinstance(outcome, Created):
            return creation_key(number)
        holder = parse_claim(outcome.body, None)
        if isinstance(holder, Claim) and not _is_from_earlier_process(holder, host):
            host.emit(NodeWaiting(f"waiting for {holder.node} to create the run"))
            found = await _wait_for_manifest(host, holder.node, holder.incarnation)
            if found is not None:
                return found
        number += 1


def _check_finite(layouts: Sequence[FragmentLayout], parameters: Sequence[FlatArray]) -> None:
    """Raise :class:`ConfigurationError` if an initial parameter is NaN or infinite, and name its tensor.

    Such parameters would spoil every node that joins.
    """
    for layout, values in zip(layouts, parameters, strict=True):
        if is_finite(values):
            continue
        for piece in layout.pieces:
            if not is_finite(values[piece.offset : piece.offset + piece.elements]):
                raise ConfigurationError(
                    f"{piece.name} contains infinity or NaN before the first step, so no run can begin with it.",
                    "Check that the model's weights were loaded or initialized.",
                )


def _is_from_earlier_process(claim: Claim, host: Host) -> bool:
    """Return whether the claim was made under this node's name by another process, as before a restart."""
    return claim.node == host.node and claim.incarnation != host.incarnation


async def _probe_or_release_claim(host: Host, claim_key: str, start_task: StartTask | None) -> StoreCapabilities:
    """Test the store and return its capabilities. If that fails, delete the claim to create the run, and raise."""
    try:
        return await probe_capabilities(host, start_task)
    except MailboxError:
        await host.mailbox.delete(claim_key)
        raise


async def _wait_for_syncer(host: Host, syncer: str) -> FoundRun:
    """Wait without a time limit until the node named ``syncer`` has created the run, and return the run."""
    while True:
        host.emit(NodeWaiting(f"waiting for {syncer}, the syncer, to create the run"))
        found = await _wait_for_manifest(host, syncer)
        if found is not None:
            return found


async def _wait_for_manifest(host: Host, creator: str, incarnation: str | None = None) -> FoundRun | None:
    """Wait for the node ``creator`` to write the run's manifest.

    Args:
        incarnation: The id of the creator's process. If given, the wait also ends as soon as the creator is restarted.

    Returns:
        The run; None if the creator has left, was restarted, or showed no sign of life for the lease timeout.
    """
    # A restarted creator no longer holds its claim, and may itself be waiting for a claim of this node.
    nodes = KnownNodes()
    started_at = host.clock.now()
    list_at = started_at
    while True:
        if (body := await read_manifest(host)) is not None:
            return open_manifest(host, body)
        now = host.clock.now()
        if now >= list_at:
            nodes = observe_heartbeats(nodes, await list_heartbeat_keys(host), now, host.timeouts)
            list_at = now + host.timeouts.heartbeat_interval
        presence = nodes.get(creator)
        if presence is None:
            alive = now - started_at < host.timeouts.lease
        else:
            alive = is_alive(presence, now, host.timeouts) and incarnation in (None, presence.heartbeat.incarnation)
        if not alive:
            return None
        await host.clock.sleep(host.add_jitter(PAUSED.pause(now - started_at, host.timeouts.heartbeat_interval / 10)))
