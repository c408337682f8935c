"""Upgrades a stored job of an earlier format, so that all other code knows one kind of job.

Each write can be repeated, and has the same content on every node. The manifest comes last. So nodes may upgrade at
the same time, and the next one completes the work of one that crashed. ``docs/protocol/older-jobs.md`` has the steps.
"""

import json
import re
import zlib
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Final

from gradientmail_core.adapters.data.epoch_order import EpochOrder, encode_orders
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import NodeWaiting, join_names
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.membership.presence import MAX_LATE_HEARTBEATS
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import FoundRun, find_run
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.format_versions import NEWEST_FORMAT
from gradientmail_core.protocol.job_records import (
    FIRST_JOB_FORMAT,
    Assignment,
    Job,
    assignment_key,
    find_newer_assignment,
)
from gradientmail_core.protocol.keys import BLOBS, LIVE, MANIFEST, HeartbeatKey, parse_live_key
from gradientmail_core.protocol.order_records import ORDERS, agree_on_bytes
from gradientmail_core.protocol.records import Manifest, digest
from gradientmail_core.protocol.step_sets import NO_STEPS
from gradientmail_core.protocol.strict_json import canonical_json, record_fields
from gradientmail_core.utils.limits import MAX_WHOLE
from gradientmail_core.utils.polling import PAID

LAST_JSON_FORMAT: Final = 5
"""Up to this format, an epoch's order is JSON, and no stream is divided."""
SKIPS_FENCES: Final = 7
"""From this format on, nodes skip the fences of their own upgrades. So a fence that stops them needs another mark."""


def needs_upgrade(manifest: Manifest) -> bool:
    """Return whether a run is a job of an earlier format. Other runs keep theirs: no fence stops their nodes."""
    return manifest.splits_work and manifest.format != NEWEST_FORMAT


async def upgrade_job(host: Host, found: FoundRun) -> None:
    """Convert a run to today's format if it :func:`needs_upgrade`. Afterwards, earlier versions can't open it.

    Raises:
        RunMismatch: Before any change, if old nodes still work on the job, or if this node has only an invitation.
    """
    manifest = found.manifest
    if not needs_upgrade(manifest):
        return
    running = await _find_running_nodes(host)
    latest = await find_run(host) or found
    if latest.manifest.format == NEWEST_FORMAT:  # another node has upgraded meanwhile, so the running nodes are new
        return
    needed = f"The job at {host.mailbox.url} has format {manifest.format} and needs an upgrade"
    if running:
        raise RunMismatch(
            f"{needed}, but an earlier version still runs on {join_names(running)}.",
            "Stop all nodes, and start them again with the same version.",
        )
    if not host.can_commit(host.node):
        raise RunMismatch(f"{needed}, which an invitation doesn't allow.", "Start a machine with the secret first.")

    host.emit(NodeWaiting(f"upgrading the job to format {NEWEST_FORMAT}: earlier versions can't open it any more"))
    assignment = await _write_fence(host, manifest)
    if assignment is not None:
        async for key, body in convert_sample_orders(host, manifest, assignment.job):
            await host.mailbox.put(key, body)
    # The other conventions stay, because the stored commits and the order of the data depend on them.
    conventions = replace(manifest.conventions, has_pulse=True, allows_compaction=True)
    await host.mailbox.put(MANIFEST, replace(manifest, format=NEWEST_FORMAT, conventions=conventions).encode())


async def _find_running_nodes(host: Host) -> list[str]:
    """Watch the mailbox, and return the names of the other nodes if any of them still writes to it.

    Nodes that are still joining or have left don't count. The result is empty if there are no others, or if they write
    nothing for several heartbeat intervals. This may wait that long.
    """
    silence_seconds = MAX_LATE_HEARTBEATS * host.timeouts.heartbeat_interval
    started_at = host.clock.now()
    first_sign_keys: set[str] | None = None
    while True:
        # Find the nodes whose newest heartbeat says neither "joining" (j) nor "has left" (x).
        entries = [*await list_all(host.mailbox, LIVE), *await list_all(host.mailbox, BLOBS)]
        listed = {entry: parse_live_key(entry.key) for entry in entries}
        beats = sorted((key for key in listed.values() if isinstance(key, HeartbeatKey)), key=lambda key: key.number)
        states = {key.node: key.state for key in beats if key.node != host.node}
        nodes = sorted(node for node, state in states.items() if state not in ("j", "x"))

        # Snapshots and committed payloads stand in for heartbeats. This node's own heartbeat shows the store's time.
        signs = [entry for entry, key in listed.items() if not isinstance(key, HeartbeatKey) or key.node in nodes]
        sign_keys = {entry.key for entry in signs}
        store_time = max((entry.modified or 0.0 for entry in listed), default=0.0)
        last_sign_at = max((entry.modified or 0.0 for entry in signs), default=0.0)
        waited = host.clock.now() - started_at

        has_new_sign = first_sign_keys is not None and bool(sign_keys - first_sign_keys)
        if has_new_sign:
            return nodes
        if not nodes or max(store_time - last_sign_at, waited) >= silence_seconds:
            return []
        if first_sign_keys is None:
            first_sign_keys = sign_keys
            host.emit(NodeWaiting(f"waiting up to {silence_seconds:.0f} s to be sure that {join_names(nodes)} stopped"))
        await host.clock.sleep(PAID.pause(waited, host.timeouts.heartbeat_interval))


async def _write_fence(host: Host, manifest: Manifest) -> Assignment | None:
    """Append a record (the *fence*) to the job's assignments that makes nodes of earlier versions stop.

    It is for old nodes that have read the manifest already, such as suspended ones. They take the fence for an
    assignment of another job, and can't read later ones. New nodes skip it.

    Returns:
        The last valid assignment (the record of which node holds which steps) before the fence, or None.
    """
    run = manifest.run
    mark = "fence" if manifest.format < SKIPS_FENCES else f"fence_{NEWEST_FORMAT}"
    other_job = Assignment(run, "0", Job(MAX_WHOLE, samples=1), NO_STEPS, NO_STEPS, format=FIRST_JOB_FORMAT)
    fence = canonical_json(record_fields(other_job) | {mark: True})
    while True:
        count, assignment = await find_newer_assignment(host.mailbox, run, 0)
        if isinstance(await create_once(host.mailbox, host.clock, assignment_key(count), fence), Created):
            return assignment


async def convert_sample_orders(host: Host, manifest: Manifest, job: Job) -> AsyncIterator[tuple[str, bytes]]:
    """Yield the objects that convert an old job's stored sample orders, so that each step keeps its samples.

    Each item is a key and its content. The caller must write them in this order. Yields nothing if the job's format has
    today's orders already.
    """
    if manifest.format > LAST_JSON_FORMAT:
        return
    keys = {entry.key.removeprefix(ORDERS) for entry in await list_all(host.mailbox, ORDERS)}
    for name in sorted({key.rpartition("-")[0] for key in keys}):
        values: dict[str, bytes] = {}
        if name == "random-0" and "stream-0" not in keys:  # the stream was begun undivided
            values = {"stream": canonical_json({"streams": []})}
        elif match := re.fullmatch(r"epoch-(\d{1,16})", name):
            stored = await agree_on_bytes(host.mailbox, host.clock, name, b"")  # an empty proposal only reads
            values = _convert_epoch(int(match[1]), stored, job)
        for new_name, value in values.items():
            yield ORDERS + digest(value), zlib.compress(value, 0)
            yield f"{ORDERS}{new_name}-0", digest(value).encode()


def _convert_epoch(epoch: int, stored: bytes, job: Job) -> dict[str, bytes]:
    """Convert the sample order of one epoch from JSON (``stored``) to today's encoding.

    Returns:
        The values to store, by name. The value that replaces ``stored`` comes last. Empty if ``stored`` isn't valid
        JSON of an order.
    """

    def restore(batch: object, container: type[list[object] | tuple[object, ...]] = list) -> object:
        """Turn the lists within a batch back into tuples, which JSON has stored as lists."""
        return container(restore(item, tuple) for item in batch) if isinstance(batch, list) else batch

    try:
        accumulate, batch_lists = json.loads(stored)
        batch_count = len(batch_lists[0])
        orders = [EpochOrder.of(map(restore, batches)) for batches in batch_lists]
        order = encode_orders(accumulate, batch_count, orders)
    except (ValueError, TypeError, LookupError, OverflowError, RecursionError):
        return {}  # it is converted already, or damaged, which its reader reports

    values = {}
    is_whole_first_epoch = epoch == 0 and batch_count > (job.epoch_steps - 1) * accumulate
    if is_whole_first_epoch:  # a sampler that packs may now find another length
        values[f"length-{job.samples}"] = json.dumps([job.steps, batch_count, accumulate]).encode()
    job_ends_within_epoch = job.steps < (epoch + 1) * job.epoch_steps
    if job_ends_within_epoch:
        values[f"epoch-{epoch}-until-{job.steps}"] = order
    return values | {f"epoch-{epoch}": order}
