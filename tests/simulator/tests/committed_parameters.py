"""Reads a run's newest parameters from its store."""

from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.node.rounds.commit_reader import VersionSource, load_parameters
from gradientmail_core.protocol.fragment_plan import manifest_layouts
from gradientmail_core.protocol.records import Section
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray
from tests.simulator.stored_run import read_commit_log, read_manifest
from tests.simulator.virtual_time import VirtualClock


async def read_committed_parameters(mailbox: Mailbox) -> dict[str, FlatArray]:
    """The latest committed parameters, by tensor piece."""
    manifest, _ = await read_manifest(mailbox)
    layouts = manifest_layouts(manifest)
    assert not isinstance(layouts, Rejected), layouts
    latest: dict[int, tuple[int, tuple[Section, ...]]] = {}
    latest.update((fragment, (0, (section,))) for fragment, section in enumerate(manifest.parameters))
    for record in await read_commit_log(mailbox):
        latest[record.round % len(layouts)] = (record.round // len(layouts), record.sections)
    values: dict[str, FlatArray] = {}
    for layout in layouts:
        flat = await load_parameters(VersionSource(mailbox, _InlineClock(), manifest, layout), *latest[layout.fragment])
        assert not isinstance(flat, Rejected), (latest[layout.fragment], flat)
        for piece in layout.pieces:
            values[piece.key] = flat[piece.offset : piece.offset + piece.elements].reshape(piece.shape)
    return values


class _InlineClock(VirtualClock):
    """Runs computations in the caller, without an event loop."""

    def __init__(self) -> None:
        pass
