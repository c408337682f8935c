"""Finds the run at a prefix, or creates it, and checks that this node fits it.

A run is created by one node. It creates the claim ``creation/{n}``, and then the manifest, which names the initial
parameters. The other nodes wait for the manifest; if the creator shows no sign of life for the
lease time-out, the next claim is free. A manifest is never replaced, so a node that starts late can't overwrite what
the run has trained.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from gradientmail_core.algorithms.diloco import DiLoCo, settings_difference
from gradientmail_core.algorithms.settings import AlgorithmSettings
from gradientmail_core.engine.base_model import delete_unused_base, store_initial_parameters
from gradientmail_core.engine.handover import HANDOVERS
from gradientmail_core.engine.lost_objects import MIN_FAILED_READS, read_until_lost
from gradientmail_core.engine.run import Host, Run
from gradientmail_core.engine.same_model import MAX_LINES, JoiningModel, check_same_model
from gradientmail_core.engine.store_capabilities import StoreCapabilities, adapt_mailbox, probe_capabilities
from gradientmail_core.errors import ConfigurationError, MailboxError, RunMismatch, SchemaMismatch
from gradientmail_core.events import NodeWaiting, RunCreated, SettingsAdopted
from gradientmail_core.mailbox import ListBeforeReadMailbox
from gradientmail_core.mailbox.diagnosis import DOCTOR_PREFIX
from gradientmail_core.mailbox.probe import PROBE_PREFIX
from gradientmail_core.mailbox.protected import MAX_PROTECTION_BYTES, PROTECTION
from gradientmail_core.polling import PAID, PAUSED
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.description import DESCRIPTIONS, description_key
from gradientmail_core.protocol.formats import check_format
from gradientmail_core.protocol.fragment_plan import encode_plan, encode_schema, manifest_layouts, manifest_schema
from gradientmail_core.protocol.keys import BASE, HEARTBEATS, JOB, MANIFEST, HeartbeatKey, creation_key, parse_live_key
from gradientmail_core.protocol.liveness import KnownNodes, is_alive, observe_heartbeats
from gradientmail_core.protocol.records import (
    DESCRIBED_FORMAT,
    LEAN_FORMAT,
    MAX_MANIFEST_BYTES,
    Claim,
    Manifest,
    digest,
    parse_claim,
    parse_manifest,
)
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import RUNNING_STATISTICS, FragmentLayout, Schema, schema_difference

S = TypeVar("S", bound=AlgorithmSettings)

RUN_PREFIXES = (
    "creation/",
    "commits/",
    "live/",
    "blobs/",
    BASE,
    "units/",
    "ranks/",
    "orders/",
    "barriers/",
    "syncer/",
    "checkpoints/",
    HANDOVERS,
    DESCRIPTIONS,
    JOB,
    PROBE_PREFIX,
    DOCTOR_PREFIX,
)


@dataclass(frozen=True, slots=True)
class FoundRun:
    """A run's manifest, the digest of its bytes, and the fragments that it describes.

    It ``is_own`` if this process has just created it.
    """

    manifest: Manifest
    digest: str
    layouts: tuple[FragmentLayout, ...]
    is_own: bool = field(default=False, compare=False)

    def choose_layouts_to_read(self, schema: Schema) -> tuple[FragmentLayout, ...]:
        """Return the fragments that a node with this model reads before it joins, to download less."""
        return self.layouts if self.manifest.base and manifest_schema(self.manifest).digest == schema.digest else ()


# -- finding a run -----------------------------------------------------------------------------------------


async def find_run(host: Host) -> FoundRun | None:
    """Return the run at this prefix, or None if there is none yet.

    Raises :class:`RunMismatch` if the prefix holds other objects, or a manifest that can't be read.
    """
    body = await _read_manifest(host)
    if body is None:
        await _check_prefix_is_unused(host)
        return None
    return _open_manifest(host, body)


def _open_manifest(host: Host, body: bytes) -> FoundRun:
    check_format(body, host.mailbox.url)
    manifest = parse_manifest(body)
    layouts = manifest if isinstance(manifest, Rejected) else manifest_layouts(manifest)
    if isinstance(layouts, Rejected):
        raise RunMismatch(
            f"{host.mailbox.url}/{MANIFEST} is not a manifest that this version can read ({layouts.reason}).",
            "Use the version of gradientmail that created the run. For a new run, use another mailbox.",
        )
    assert isinstance(manifest, Manifest)
    return FoundRun(manifest, digest(body), layouts)


async def _read_manifest(host: Host) -> bytes | None:
    # Some stores keep answering that an object is missing once they were asked for it too early.
    return await bounded_get(ListBeforeReadMailbox(host.mailbox), MANIFEST, MAX_MANIFEST_BYTES)


async def check_run_exists(host: Host, run: str) -> None:
    """Raise :class:`RunMismatch` if the mailbox holds another run now, or none for a heartbeat interval."""
    for _ in range(MIN_FAILED_READS):  # any single read may miss an object
        body = await bounded_get(host.mailbox, MANIFEST, MAX_MANIFEST_BYTES)
        if body is not None:
            manifest = parse_manifest(body)
            if isinstance(manifest, Rejected) or manifest.run == run:
                return
            break
        await host.clock.sleep(host.timeouts.heartbeat_interval / MIN_FAILED_READS)
    raise RunMismatch(
        f"{host.mailbox.url} no longer holds this run, so other nodes wouldn't get what this one trains.",
        "Check that nobody has deleted the run, and that the file system is still mounted. Then start again.",
    )


async def _check_prefix_is_unused(host: Host) -> None:
    async for entry in host.mailbox.list(""):
        if not entry.key.startswith(RUN_PREFIXES) and entry.key != MANIFEST:
            if await bounded_get(host.mailbox, PROTECTION, MAX_PROTECTION_BYTES) is not None:
                raise RunMismatch(
                    f"The run at {host.mailbox.url} is protected by a secret.",
                    "Pass secret=..., or set GRADIENTMAIL_SECRET.",
                )
            raise RunMismatch(
                f"{host.mailbox.url} holds other objects, such as {entry.key[:80]!r}, and no run.",
                "Give the run an empty prefix.",
            )


def open_run(found: FoundRun, settings: DiLoCo, schema: Schema, frozen: str | None, url: str) -> Run:
    """Return the run if this node fits it; otherwise raise as :func:`check_same_run` does."""
    return Run(found.manifest, found.digest, found.layouts, check_same_run(found, settings, schema, frozen, url))


def check_same_run(found: FoundRun, settings: S, schema: Schema, frozen: str | None, url: str) -> S:
    """Check that this node's model and the settings that its script names are those of the run. Return the run's.

    ``frozen`` is the fingerprint of the parameters that are not trained. Raises :class:`SchemaMismatch` or
    :class:`RunMismatch`, which list the differences.
    """
    run_schema = manifest_schema(found.manifest)
    if run_schema.digest != schema.digest and not _keeps_statistics_local(run_schema, schema):
        lines = schema_difference(schema, run_schema)
        hidden = len(lines) - MAX_LINES
        more = f"\n  and {hidden} more" if hidden > 0 else ""
        raise SchemaMismatch(
            f"The trainable tensors of this model differ from those of the run at {url}:\n  "
            + "\n  ".join(lines[:MAX_LINES])
            + more
            + "\n",
            "Build the same model on every node. For a new run, use another mailbox.",
        )
    settings = _adopt_settings(found, settings, url)
    if found.manifest.frozen_fingerprint != frozen:
        raise RunMismatch(
            f"The frozen parameters of this model differ from those of the run at {url}.",
            "Load the same base model on every node.",
        )
    return settings


async def accept_model(
    host: Host, found: FoundRun, schema: Schema, frozen: str | None, model: JoiningModel | None
) -> str | None:
    """Compare the description of ``model`` with the run's. Return the fingerprint for :func:`check_same_run`.

    That is the run's if the model is accepted. Raises :class:`RunMismatch` if it isn't.
    """
    run_schema = manifest_schema(found.manifest)
    if model is None or (run_schema.digest != schema.digest and not _keeps_statistics_local(run_schema, schema)):
        return frozen
    await check_same_model(host, found.manifest, model, frozen)
    return found.manifest.frozen_fingerprint


def _keeps_statistics_local(run_schema: Schema, schema: Schema) -> bool:
    """Return True if the run merges no buffers, and the model only adds those that are merged by default."""
    others = Schema.of(t for t in schema.tensors if t.role != "buffer" or not t.name.endswith(RUNNING_STATISTICS))
    return others.digest == run_schema.digest and all(tensor.role != "buffer" for tensor in others.tensors)


def _adopt_settings(found: FoundRun, settings: S, url: str) -> S:
    stored = found.manifest.algorithm
    if conflicts := settings.find_conflicts(stored):
        raise RunMismatch(
            f"These settings differ from those of the run at {url}:\n  " + "\n  ".join(conflicts) + "\n",
            "Leave them out, or use the run's values. For a new run, use another mailbox.",
        )
    try:
        settings = settings.for_run(stored)
        problems = settings_difference(settings.shared_settings(), stored)
    except ConfigurationError as error:
        problems = [error.cause]
    if not problems and stored.get("fragments") != len(found.layouts):
        problems = [f"fragments: {stored.get('fragments')} in the settings, {len(found.layouts)} in the plan"]
    if problems:
        raise RunMismatch(
            f"This version can't use the settings of the run at {url}:\n  " + "\n  ".join(problems) + "\n",
            "Use the version of gradientmail that created the run. For a new run, use another mailbox.",
        )
    return settings


def report_adopted(
    host: Host, found: FoundRun, own: AlgorithmSettings, used: AlgorithmSettings, schema: Schema
) -> None:
    """Emit an event if this node uses other settings than in a run of its ``own``."""
    before, after = own.shared_settings(), used.shared_settings()
    adopted = [f"{name}={getattr(used, name)!r}" for name in after if before[name] != after[name]]
    if len(schema.tensors) != len(found.manifest.schema):
        adopted.append("buffers='local'")
    if adopted:
        host.emit(SettingsAdopted(tuple(adopted)))


# -- creating a run ----------------------------------------------------------------------------------------


async def create_run(
    host: Host,
    settings: AlgorithmSettings,
    schema: Schema,
    frozen: str | None,
    layouts: Sequence[FragmentLayout],
    parameters: Sequence[FlatArray],
    syncer: str | None = None,
    model: JoiningModel | None = None,
) -> FoundRun:
    """Create the run with these initial ``parameters``, or wait for the node that creates it.

    If ``syncer`` is given, only that node creates the run, and it aggregates all rounds; then the store needs no
    conditional writes. Otherwise raises :class:`MailboxUnsupported` if the store has none.
    """
    if syncer not in (None, host.node):
        return await _wait_for_syncer(host, syncer)
    run_id = f"{host.random.getrandbits(128):032x}"
    if syncer is not None:
        capabilities = StoreCapabilities("none", needs_listing=False)
        return await _create_manifest(host, capabilities, run_id, settings, schema, frozen, layouts, parameters, model)
    claim = Claim(run_id, host.node, host.incarnation, host.new_nonce())
    number = 0
    while True:
        outcome = await create_once(host.mailbox, host.clock, creation_key(number), claim.encode())
        if isinstance(outcome, Created):
            capabilities = await _probe_or_release_claim(host, creation_key(number))
            return await _create_manifest(
                host, capabilities, run_id, settings, schema, frozen, layouts, parameters, model
            )
        holder = parse_claim(outcome.body, None)
        if isinstance(holder, Claim) and not _is_from_earlier_process(holder, host):
            host.emit(NodeWaiting(f"waiting for {holder.node} to create the run"))
            found = await _wait_for_manifest(host, holder.node, holder.incarnation)
            if found is not None:
                return found
        number += 1


def _is_from_earlier_process(claim: Claim, host: Host) -> bool:
    return claim.node == host.node and claim.incarnation != host.incarnation


async def _probe_or_release_claim(host: Host, claim_key: str) -> StoreCapabilities:
    """Probe the store; if it can't be used, delete the claim before raising."""
    try:
        return await probe_capabilities(host)
    except MailboxError:
        await host.mailbox.delete(claim_key)
        raise


async def _create_manifest(
    host: Host,
    capabilities: StoreCapabilities,
    run_id: str,
    settings: AlgorithmSettings,
    schema: Schema,
    frozen: str | None,
    layouts: Sequence[FragmentLayout],
    parameters: Sequence[FlatArray],
    model: JoiningModel | None,
) -> FoundRun:
    """Upload what must exist before the manifest, then create it; return the run, which may be another node's."""
    existing = await find_run(host)
    if existing is not None:
        return existing
    sections, base = await store_initial_parameters(host, settings, layouts, parameters)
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
        format=LEAN_FORMAT if isinstance(settings, DiLoCo) else DESCRIBED_FORMAT,
        base=base,
        splits_work=host.splits_work,
    )
    body = manifest.encode()
    if model is not None:
        await host.mailbox.put(description_key(run_id), model.description.encode())
    outcome = await create_once(adapt_mailbox(host, capabilities), host.clock, MANIFEST, body, MAX_MANIFEST_BYTES)

    async def read_back() -> FoundRun | Rejected:
        # Not through a listing: on some stores it shows a new object only after a lease time-out.
        stored = await bounded_get(host.mailbox, MANIFEST, MAX_MANIFEST_BYTES)
        return Rejected("missing") if stored is None else _open_manifest(host, stored)

    found = await read_until_lost(host, read_back, PAID.floor)
    if isinstance(found, Rejected) or (isinstance(outcome, Created) and found.digest != digest(body)):
        raise RunMismatch(
            f"{host.mailbox.url} does not return the manifest that was written to it.",
            "Use a store with read-after-write consistency.",
        )
    if isinstance(outcome, Created):
        host.emit(RunCreated(run_id, host.mailbox.url, len(layouts), schema.elements))
        return replace(found, is_own=True)
    if model is not None:
        await host.mailbox.delete(description_key(run_id))
    await delete_unused_base(host, manifest, found.manifest)
    return found


# -- waiting for another node to create it -----------------------------------------------------------------


async def _wait_for_syncer(host: Host, syncer: str) -> FoundRun:
    while True:
        host.emit(NodeWaiting(f"waiting for {syncer}, the syncer, to create the run"))
        found = await _wait_for_manifest(host, syncer)
        if found is not None:
            return found


async def _wait_for_manifest(host: Host, creator: str, incarnation: str | None = None) -> FoundRun | None:
    """Return the run once its manifest exists, or None if its creator shows no sign of life for the lease time-out.

    With ``incarnation`` also returns None as soon as the creator was restarted.
    """
    # A restarted creator no longer holds its claim, and may itself be waiting for a claim of this node.
    nodes = KnownNodes()
    started_at = list_at = host.clock.now()
    while True:
        if await _read_manifest(host) is not None:
            return await find_run(host)
        now = host.clock.now()
        if now >= list_at:
            nodes = observe_heartbeats(nodes, await list_lease_keys(host), now, host.timeouts)
            list_at = now + host.timeouts.heartbeat_interval
        presence = nodes.get(creator)
        if presence is None:
            alive = now - started_at < host.timeouts.lease
        else:
            alive = is_alive(presence, now, host.timeouts) and incarnation in (None, presence.heartbeat.incarnation)
        if not alive:
            return None
        await host.clock.sleep(host.add_jitter(PAUSED.pause(now - started_at, host.timeouts.heartbeat_interval / 10)))


async def list_lease_keys(host: Host) -> list[HeartbeatKey]:
    """Return the heartbeats of all nodes."""
    keys = [parse_live_key(entry.key) async for entry in host.mailbox.list(HEARTBEATS)]
    return [key for key in keys if isinstance(key, HeartbeatKey)]
