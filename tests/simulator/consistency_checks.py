"""Checks that all nodes follow the commit log, and that their state equals what the store contains, byte for byte.

If an aggregator's own state differed from the stored one, nobody would notice until another node took over. That node
would continue from different bytes.
"""

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence

from gradientmail_core.algorithms.diloco import AUTOMATIC
from gradientmail_core.node.aggregator.commit_builder import make_outer_layout
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.commit_reader import VersionSource, load_parameters
from gradientmail_core.node.rounds.fragment_state import FragmentState, OuterState
from gradientmail_core.protocol.committed_payloads import get_section
from gradientmail_core.protocol.records import RoundRecord, Section, digest
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.schema import FragmentLayout
from tests.simulator.node import SimulatedNode


def find_lagging_nodes(nodes: Sequence[SimulatedNode], versions: Mapping[int, int]) -> Iterator[tuple[str, int]]:
    """Yield ``(node name, fragment)`` wherever a node's latest commit is older than the required version.

    Args:
        versions: The required version of each fragment. A node that hasn't joined lags in all of them.
    """
    for node in nodes:
        latest = {fragment.latest.fragment: fragment.latest.version for fragment in fragments_of(node)}
        yield from ((node.name, number) for number, version in versions.items() if latest.get(number, -1) < version)


def find_diverged_nodes(nodes: Sequence[SimulatedNode], records: Sequence[RoundRecord]) -> Iterator[str]:
    """Yield a message for each node and fragment whose latest commit differs from the one in ``records``."""
    digests = {record.round: digest(record.encode()) for record in records}
    for node in nodes:
        for fragment in fragments_of(node):
            latest = fragment.latest
            if latest.record is not None and digests.get(latest.record.round) != latest.digest:
                yield f"{node.name} follows another record of round {latest.record.round} than the commit log"


def fragments_of(node: SimulatedNode) -> Sequence[FragmentState]:
    """Return the engine's state of each fragment (part of the model); nothing before the node has joined."""
    return [fragment.state for fragment in node.engine.fragments] if node.engine is not None else ()


async def compare_with_store(node: SimulatedNode, source: VersionSource) -> AsyncIterator[str]:
    """Yield a message if a node's parameters or outer optimizer state of a fragment differ from the stored bytes.

    The node's latest commit is compared with the same version in the store. Missing payloads are ignored, because
    another check reports them.
    """
    fragment = fragments_of(node)[source.layout.fragment]
    latest = fragment.latest
    parameters = fragment.parameters
    outer_state = fragment.outer_state
    committed = await load_parameters(source, latest.version, latest.sections)
    if not isinstance(committed, Rejected) and committed.tobytes() != parameters.tobytes():
        yield f"{node.name} has other parameters of version {latest.version} than the store"

    # If a commit stores only a change, the outer state beside it is an earlier one. And in that case only the stored
    # state is rounded, not the node's own.
    is_exact = latest.section("parameters") is not None and node.settings.momentum_dtype == "F32"
    if outer_state is not None and (node.settings.commit_codec != AUTOMATIC or is_exact):
        stored = await _read_outer_state(source, latest, node.settings.outer.state_names())
        if stored is not None and stored != _outer_state_bytes(outer_state):
            yield f"{node.name} has another outer state of version {latest.version} than the store"


async def _read_outer_state(
    source: VersionSource, latest: LatestCommit, names: Sequence[str]
) -> tuple[bytes, bytes] | None:
    """Return a commit's stored outer optimizer state and compression residual as bytes; None if a payload is missing.

    Args:
        names: The names of the outer optimizer's state arrays.
    """
    state = await _read_section(source, latest.section("outer_state"), make_outer_layout(source.layout, names))
    residual = await _read_section(source, latest.section("residual"), source.layout)
    if state is None or residual is None:
        return None
    return state, residual if latest.section("residual") is not None else b""


async def _read_section(source: VersionSource, section: Section | None, layout: FragmentLayout) -> bytes | None:
    """Return the fp32 bytes of one payload of a commit: zeros if ``section`` is None, and None if it was deleted."""
    if section is None:
        return bytes(4 * layout.size)
    values = await get_section(source.mailbox, source.clock, section, layout)
    if isinstance(values, Rejected):
        assert values.reason == "missing", f"{section.key} can't be read: {values.reason}"
        return None
    return values.tobytes()


def _outer_state_bytes(state: OuterState) -> tuple[bytes, bytes]:
    """Return the bytes of the outer optimizer's arrays, and the bytes of the residual (empty if there is none)."""
    arrays = b"".join(part.tobytes() for part in state.arrays)
    return arrays, b"" if state.residual is None else state.residual.tobytes()
