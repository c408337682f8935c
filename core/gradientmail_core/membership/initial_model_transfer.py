"""Stores and loads the parameters with which a run begins (its *base*), without holding up its start.

Nodes have usually loaded the same pretrained model. So the manifest only names the digests of its *parts*, which are
groups of tensors. A joining node downloads the parts in which it differs. All nodes that have a part upload it in the
background, each its share, and first the parts that a joining node waits for.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.settings_json import AlgorithmSettings
from gradientmail_core.errors import DiskFailed
from gradientmail_core.events import NodeWaiting
from gradientmail_core.mailbox.base import Body, Mailbox, list_all
from gradientmail_core.membership.lost_objects import read_until_lost
from gradientmail_core.membership.membership import Membership
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.protocol import base_parts
from gradientmail_core.protocol.committed_payloads import encode_section, get_section, put_section
from gradientmail_core.protocol.kept_records import read_kept_list
from gradientmail_core.protocol.keys import BASE, base_key, blob_key
from gradientmail_core.protocol.parallel_transfers import transfer_each
from gradientmail_core.protocol.records import BasePart, Manifest, Section, digest
from gradientmail_core.protocol.strict_json import Rejected, canonical_json
from gradientmail_core.protocol.upload_compression import Compression
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.kernels import for_each
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils import large_arrays
from gradientmail_core.utils.clock import Clock
from gradientmail_core.utils.polling import PAID

BACKGROUND_PARAMETERS: Final = 2**20
"""A smaller model is uploaded before the manifest, which takes a third of a second at 100 Mbit/s."""


@dataclass(frozen=True, slots=True, eq=False)
class HeldPart:
    """A part (a group of tensors) of a run's initial parameters, whose values this node has in memory.

    Attributes:
        layout: The fragment that contains the part.
        values: The initial values of that whole fragment.
        part: Which of the fragment's tensors belong to the part, and their digest.
    """

    layout: FragmentLayout
    values: FlatArray
    part: BasePart


async def describe_base(
    host: Host, settings: AlgorithmSettings, layouts: Sequence[FragmentLayout], parameters: Sequence[FlatArray]
) -> list[HeldPart]:
    """Divide a new run's initial parameters into parts, and compute the digest of each on the compute thread.

    Returns:
        The parts. There are none if the run uploads all parameters before it starts: with a small model, gossip, or a
        rounded ``master_dtype``.
    """
    is_large = host.scale * sum(layout.size for layout in layouts) >= BACKGROUND_PARAMETERS
    if not (is_large and isinstance(settings, DiLoCo) and settings.master_dtype == "F32"):
        return []
    small_groups, other_groups = base_parts.divide_base(layouts)
    groups = [[small, *others] if small else others for small, others in zip(small_groups, other_groups, strict=True)]
    return await host.clock.compute(partial(_describe_parts, layouts, parameters, groups))


async def store_initial_parameters(
    host: Host,
    settings: AlgorithmSettings,
    layouts: Sequence[FragmentLayout],
    parameters: Sequence[FlatArray],
    described: Sequence[HeldPart] = (),
) -> tuple[tuple[Section, ...], tuple[tuple[BasePart, ...], ...]]:
    """Upload the initial parameters that must be in the store before a new run's manifest is created.

    That is the whole of a small model. Of a model that :func:`describe_base` divides into parts, it is only the
    smallest tensors; :class:`BaseUploader` uploads the others later.

    Args:
        described: The result of :func:`describe_base`, if the node has computed it already.

    Returns:
        The manifest's fields ``parameters`` (a reference for each fragment) and ``base`` (the parts of each fragment,
        or empty if everything was uploaded).

    Raises:
        DiskFailed: The values were lost with the disk for temporary files.
    """
    compression = settings.compression if isinstance(settings, DiLoCo) else None
    held = described or await describe_base(host, settings, layouts, parameters)
    if not held:
        put = partial(put_section, host.mailbox, host.clock, "parameters", uploader=host.uploader)

        async def upload(layout: FragmentLayout) -> Section:
            values = parameters[layout.fragment]
            codec = settings.master_dtype
            return await put(layout.fragment, host.node, layout, values, codec=codec, compression=compression)

        return tuple(await transfer_each(layouts, upload)), ()

    small_groups, _ = base_parts.divide_base(layouts)
    first_parts = [held_part for held_part in held if held_part.part.pieces == small_groups[held_part.layout.fragment]]
    await transfer_each(first_parts, partial(_upload_part, host, compression))
    base = tuple(tuple(held_part.part for held_part in held if held_part.layout is layout) for layout in layouts)
    digests = [digest(canonical_json(parts)) for parts in base]
    sections = (
        Section("parameters", blob_key(fragment, host.node, sha256), sha256, "F32")
        for fragment, sha256 in enumerate(digests)
    )
    return tuple(sections), base


async def delete_unused_base(host: Host, own: Manifest, winner: Manifest) -> None:
    """Delete the initial parameters that this node has uploaded in vain, because another node created the run.

    Args:
        own: The manifest that this node tried to create.
        winner: The run's manifest. The objects that it needs stay.
    """
    for key in sorted(_list_parameter_keys(own) - _list_parameter_keys(winner)):
        await host.mailbox.delete(key)


def _list_parameter_keys(manifest: Manifest) -> set[str]:
    """Return the keys of the objects that hold a manifest's initial parameters."""
    parts = {base_key(part.sha256) for parts in manifest.base for part in parts}
    return parts or {section.key for section in manifest.parameters}


async def find_held_parts(
    clock: Clock,
    manifest: Manifest,
    layouts: Sequence[FragmentLayout],
    own: Sequence[FlatArray],
    described: Sequence[HeldPart] = (),
) -> list[HeldPart]:
    """Return the parts of the run's initial parameters that this node's own model has too, by their digests.

    Args:
        own: The values of each fragment in this node's model; empty if they weren't read.
        described: Parts of this model whose digests are known. They are used if the run is divided in the same way, so
            that the model isn't read again.
    """
    if not own or not manifest.base:
        return []
    groups = [[part.pieces for part in parts] for parts in manifest.base]
    described_groups = [[held.part.pieces for held in described if held.layout == layout] for layout in layouts]
    if groups != described_groups:
        described = await clock.compute(partial(_describe_parts, layouts, own, groups))
    return [held for held in described if held.part in manifest.base[held.layout.fragment]]


async def find_needed_parts(mailbox: Mailbox, manifest: Manifest, held: Sequence[HeldPart]) -> list[HeldPart]:
    """Return those ``held`` parts of the initial parameters that are still needed to load a model of the run.

    ``gradientmail gc`` deletes the other parts.
    """
    kept = await read_kept_list(mailbox, manifest)
    # Cleanup spares all versions from a fragment's floor on. Round number `fragment` is the fragment's version 0.
    return [part for part in held if not kept.floors[part.layout.fragment] or kept.needs(part.layout.fragment)]


def list_held_parts(
    manifest: Manifest, layouts: Sequence[FragmentLayout], parameters: Sequence[FlatArray]
) -> list[HeldPart]:
    """Return all parts of the initial parameters, for the node that made the manifest from ``parameters``."""
    return [
        HeldPart(layouts[fragment], parameters[fragment], part)
        for fragment, parts in enumerate(manifest.base)
        for part in parts
    ]


def _describe_parts(
    layouts: Sequence[FragmentLayout], parameters: Sequence[FlatArray], groups: Sequence[Sequence[tuple[int, ...]]]
) -> list[HeldPart]:
    """Compute the digests of groups of tensors in parallel, and return a part for each group.

    Args:
        groups: For each fragment, its groups, each given as the positions of its pieces in the layout.
    """
    wanted = [
        (layout, pieces) for layout, fragment_groups in zip(layouts, groups, strict=True) for pieces in fragment_groups
    ]
    described: dict[int, HeldPart] = {}

    def describe(index: int) -> None:
        layout, pieces = wanted[index]
        values = parameters[layout.fragment]
        described[index] = HeldPart(layout, values, base_parts.describe_part(layout, values, pieces))

    for_each(len(wanted), describe)
    return [described[index] for index in range(len(wanted))]


async def _upload_part(host: Host, compression: Compression | None, held: HeldPart) -> None:
    """Encode and upload a part of the initial parameters.

    Raises:
        DiskFailed: The values don't have their digest any more. No node would replace a wrong part in the store.
    """
    codec = get_codec(held.part.codec)

    def encode() -> Body:
        values = base_parts.gather_part(held.layout, held.values, held.part)
        body, sha256 = encode_section("parameters", base_parts.make_part_layout(held.layout, held.part), codec, values)
        if sha256 != held.part.sha256:
            raise DiskFailed(
                "The disk for temporary files has failed, with the initial model.",
                "Start the node again, with TMPDIR on another disk.",
            )
        return host.uploader.compress_body(body, codec, compression)

    body = await host.clock.compute(encode)
    await host.uploader.upload(host.mailbox, host.clock, base_key(held.part.sha256), body)


class BaseUploader:
    """Uploads the parts of a run's initial parameters that this node has and the store lacks.

    A DiLoCo node creates it when it joins, and runs :meth:`upload` in the background on the engine thread. Parts are
    uploaded one at a time, and their memory is released afterwards.

    Args:
        nodes: The run's nodes, which divide the uploads among them.
        held: The parts that this node has.
    """

    def __init__(self, host: Host, run: Run, nodes: Membership, held: Sequence[HeldPart]) -> None:
        self._host = host
        self._run = run
        self._nodes = nodes
        # All nodes number the parts alike, whichever they hold. Small ones come last, where two may upload the same.
        sizes = {
            part.sha256: base_parts.make_part_layout(run.layouts[fragment], part).size
            for fragment, parts in enumerate(run.manifest.base)
            for part in parts
        }
        by_digest = {held_part.part.sha256: held_part for held_part in held}
        order = sorted(sizes, key=lambda sha256: -sizes[sha256])
        self._missing = {number: by_digest[sha256] for number, sha256 in enumerate(order) if sha256 in by_digest}

    @property
    def parts_left(self) -> int:
        """The number of this node's parts that may still have to be uploaded."""
        return len(self._missing)

    async def upload(self) -> None:
        """Upload parts until the store has all that this node holds."""
        while self._missing:
            listed = await self._list_stored_keys()
            self._missing = {
                number: held for number, held in self._missing.items() if base_key(held.part.sha256) not in listed
            }
            if self._missing:
                number = self._choose_part(listed)
                await _upload_part(self._host, self._run.settings.compression, self._missing[number])
                del self._missing[number]

    async def _list_stored_keys(self) -> set[str]:
        """Return the keys of the initial parts in the store, and of the requests for missing parts."""
        return {entry.key for entry in await list_all(self._host.mailbox, BASE)}

    def _choose_part(self, listed: set[str]) -> int:
        """Return the number of the part to upload next, given the keys that the store has ``listed``.

        A part that another node has requested comes first, then this node's share, then one of the others' last parts.
        """
        nodes = sorted({*self._nodes.present_nodes(), self._host.node})
        rank = nodes.index(self._host.node)
        requested = (n for n, held in self._missing.items() if base_key(held.part.sha256, wanted=True) in listed)
        own_share = (n for n in self._missing if n % len(nodes) == rank)
        last_parts = sorted(self._missing, reverse=True)[: max(len(nodes) - 1, 1)]
        return next(requested, next(own_share, last_parts[rank % len(last_parts)]))


class BaseReader:
    """Assembles a run's initial parameters from the parts that this node has and parts that it downloads.

    Args:
        held: The parts that this node's own model has too, and that needn't be downloaded.
    """

    def __init__(self, mailbox: Mailbox, clock: Clock, manifest: Manifest, held: Sequence[HeldPart] = ()) -> None:
        self._mailbox = mailbox
        self._clock = clock
        held_parts = {(held_part.layout.fragment, held_part.part) for held_part in held}
        self._missing = [
            [part for part in parts if (fragment, part) not in held_parts]
            for fragment, parts in enumerate(manifest.base)
        ]
        self._own_values = {held_part.layout.fragment: held_part.values for held_part in held}
        self._values: dict[int, FlatArray] = {}
        self._has_reported_wait = False

    def measure_missing(self, layout: FragmentLayout) -> float:
        """Return the share of a fragment's initial parameters that must still be downloaded, from 0 to 1."""
        parts = self._missing[layout.fragment]
        return sum(base_parts.make_part_layout(layout, part).size for part in parts) / layout.size

    async def read(self, layout: FragmentLayout) -> FlatArray | Rejected:
        """Download a fragment's missing parts and return its initial parameters, or why a part can't be read now.

        A later call continues with the parts that are still missing.
        """
        missing = self._missing[layout.fragment]
        own_values = self._own_values.get(layout.fragment)
        if own_values is not None and not missing and layout.fragment not in self._values:
            return own_values
        if layout.fragment not in self._values:
            allocate = (
                partial(large_arrays.empty, layout.size)
                if own_values is None
                else partial(large_arrays.copy, own_values)
            )
            self._values[layout.fragment] = await self._clock.compute(allocate)
        values = self._values[layout.fragment]
        while missing:
            section = base_parts.make_part_section(missing[0])
            part_layout = base_parts.make_part_layout(layout, missing[0])
            part_values = await get_section(self._mailbox, self._clock, section, part_layout)
            if isinstance(part_values, Rejected):
                return part_values
            await self._clock.compute(partial(base_parts.scatter_part, layout, values, missing[0], part_values))
            del missing[0]
        return values

    async def wait_for(self, host: Host, layout: FragmentLayout, *, asks: bool) -> FlatArray | Rejected:
        """Return a fragment's initial parameters, waiting for other nodes to upload the missing parts.

        Args:
            asks: Whether to put requests into the mailbox, so that other nodes upload these parts first. The requests
                are deleted afterwards.

        Returns:
            The parameters, or :class:`Rejected` if no further part has arrived for a lease timeout.
        """
        requests: set[str] = set()

        async def ask(_: Rejected) -> None:
            """Report the wait once, and request the missing parts if ``asks`` is set."""
            keys = {base_key(part.sha256, wanted=True) for part in self._missing[layout.fragment]} - requests
            if not self._has_reported_wait:
                self._has_reported_wait = True
                cause = "this model's differ" if asks else "they aren't all uploaded. This can take minutes"
                host.emit(NodeWaiting(f"waiting for the run's initial parameters, because {cause}"))
            for key in sorted(keys) if asks else ():
                await self._mailbox.put(key, b"{}")
                requests.add(key)

        while True:
            missing_before = sum(map(len, self._missing))
            result = await read_until_lost(host, partial(self.read, layout), PAID.floor, on_first_failure=ask)
            if not isinstance(result, Rejected) or sum(map(len, self._missing)) == missing_before:
                break
        for key in sorted(requests):
            await self._mailbox.delete(key)
        return result
