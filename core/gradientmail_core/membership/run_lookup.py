"""Finds the run at a prefix, and notices if the prefix holds something else."""

from dataclasses import dataclass, field

from gradientmail_core.errors import RunMismatch
from gradientmail_core.mailbox import ListBeforeReadMailbox
from gradientmail_core.mailbox.conditional_write_probe import PROBE_PREFIX
from gradientmail_core.mailbox.doctor_checks import DOCTOR_PREFIX
from gradientmail_core.mailbox.protected import MAX_PROTECTION_BYTES, PROTECTION
from gradientmail_core.membership.optimizer_handover import HANDOVERS
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.description_record import DESCRIPTIONS
from gradientmail_core.protocol.format_versions import NEWEST_FORMAT, check_format
from gradientmail_core.protocol.fragment_plan import manifest_layouts, manifest_schema
from gradientmail_core.protocol.keys import BASE, FULL, HEARTBEATS, JOB, MANIFEST, HeartbeatKey, parse_live_key
from gradientmail_core.protocol.records import (
    MAX_MANIFEST_BYTES,
    Manifest,
    digest,
    parse_manifest,
)
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.schema import FragmentLayout, Schema

RUN_PREFIXES = (
    "creation/",
    "commits/",
    "live/",
    "blobs/",
    BASE,
    FULL,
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
    """A run that exists in a mailbox, as its manifest describes it.

    Attributes:
        manifest: The run's id, parameter names and settings.
        digest: The digest of the manifest's bytes before any upgrade of its format.
        layouts: How the run divides the model into fragments.
        is_own: Whether this process has just created the run.
    """

    manifest: Manifest
    digest: str
    layouts: tuple[FragmentLayout, ...]
    is_own: bool = field(default=False, compare=False)

    def choose_layouts_to_read(self, schema: Schema) -> tuple[FragmentLayout, ...]:
        """Return the fragments that a joining node should read out of its own model, to download less.

        These are all fragments if the manifest lists digests of the initial parameters, and ``schema`` is the run's.
        Otherwise there are none.
        """
        return self.layouts if self.manifest.base and manifest_schema(self.manifest).digest == schema.digest else ()


async def find_run(host: Host) -> FoundRun | None:
    """Read the manifest in the host's mailbox and return its run, or None if there is none yet.

    Raises:
        RunMismatch: The mailbox holds other objects, or a manifest that can't be read.
    """
    body = await read_manifest(host)
    if body is None:
        await _check_prefix_is_unused(host)
        return None
    return open_manifest(host, body)


def open_manifest(host: Host, body: bytes) -> FoundRun:
    """Parse the bytes of a manifest into a run. Raises :class:`RunMismatch` if this version can't read them."""
    is_older = check_format(body, host.mailbox.url) not in (None, NEWEST_FORMAT)
    manifest = host.read_older_manifest(body, host.mailbox.url) if is_older else parse_manifest(body)
    layouts = manifest if isinstance(manifest, Rejected) else manifest_layouts(manifest)
    if isinstance(layouts, Rejected):
        raise RunMismatch(
            f"{host.mailbox.url}/{MANIFEST} is not a manifest that this version can read ({layouts.reason}).",
            "Use the version of gradientmail that created the run. For a new run, use another mailbox.",
        )
    assert isinstance(manifest, Manifest)
    return FoundRun(manifest, manifest.conventions.first_digest or digest(body), layouts)


async def read_manifest(host: Host) -> bytes | None:
    """Download the run's manifest from the host's mailbox and return its bytes; None if there is none."""
    # Some stores keep answering that an object is missing once they were asked for it too early.
    return await bounded_get(ListBeforeReadMailbox(host.mailbox), MANIFEST, MAX_MANIFEST_BYTES)


async def _check_prefix_is_unused(host: Host) -> None:
    """Raise :class:`RunMismatch` if the mailbox holds unrelated objects, or a run that needs a secret."""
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


async def list_heartbeat_keys(host: Host) -> list[HeartbeatKey]:
    """List the heartbeats of all nodes in the mailbox, and return their parsed keys."""
    keys = [parse_live_key(entry.key) async for entry in host.mailbox.list(HEARTBEATS)]
    return [key for key in keys if isinstance(key, HeartbeatKey)]
