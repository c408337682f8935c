"""A read-only mailbox that shows a run of the first release (git commit c57d8d8) as if it had format 1."""

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple, TypeVar

from gradientmail_core.algorithms.gossip import parse_gossip
from gradientmail_core.errors import RunMismatch
from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry, Mailbox, as_bytes, list_all
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import FoundRun, find_run
from gradientmail_core.migrate.older_manifests import is_tape_manifest
from gradientmail_core.migrate.tape.translation import translate_manifest, translate_roster, translate_round
from gradientmail_core.node.aggregator.commit_builder import make_outer_layout
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.protocol.commit_log import CommittedRound, read_round
from gradientmail_core.protocol.committed_payloads import encode_section, get_section
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.gossip_records import MeanKey, MeanRecord, RosterKey, parse_gossip_key, parse_mean
from gradientmail_core.protocol.keys import COMMITS, HEARTBEATS, MANIFEST
from gradientmail_core.protocol.records import MAX_MANIFEST_BYTES, Section
from gradientmail_core.protocol.strict_json import InvalidField, Rejected, canonical_json, load_object
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.schema import FragmentLayout

T = TypeVar("T")

OLD_FOLDERS: Final = {
    COMMITS: "tape/",
    HEARTBEATS: "live/leases/",
    "live/latest/": "live/heads/",
    "checkpoints/": "handoff/",
}
"""Maps today's folders to their names in the first release. All other objects have the same keys."""


class _Payload(NamedTuple):
    """An encoded file with parameters, and the digest of its data."""

    body: Body
    sha256: str


async def view_tape_run(host: Host) -> Host:
    """Return ``host`` with a :class:`TapeView` as its mailbox if that holds a run of the first release.

    The view translates the run to format 1. For any other mailbox, ``host`` itself is returned.
    """
    # A listing comes first, because some stores keep a key missing once they were asked for it too early.
    is_listed = any(entry.key == MANIFEST for entry in await list_all(host.mailbox, MANIFEST))
    body = await bounded_get(host.mailbox, MANIFEST, MAX_MANIFEST_BYTES) if is_listed else None
    if body is None or not is_tape_manifest(body):
        return host
    settings = json.loads(body).get("algorithm")
    averages_momentum = isinstance(settings, dict) and settings.get("average_momentum") is True
    return replace(host, mailbox=TapeView(host, averages_momentum))


async def read_any_layout(host: Host, read: Callable[[Host], Awaitable[T]]) -> tuple[Host, T]:
    """Call ``read(host)``, and call it again through a translating view if the run is from the first release.

    Today's runs cost no further request.

    Returns:
        The host through which the read has worked, and the result of ``read``.
    """
    try:
        return host, await read(host)
    except RunMismatch:
        view = await view_tape_run(host)
        if view is host:
            raise
    return view, await read(view)


async def find_tape_step(host: Host, run: str, commits: Sequence[LatestCommit]) -> int | None:
    """Return the step that the first release would report when exporting a model with these newest ``commits``.

    It is the step at which the last round was due, without the limits that nodes apply today. Returns None if there is
    no commit, or if a later version has made any of them.
    """
    records = [commit.record for commit in commits if commit.record is not None]
    if not records or any(record.reached_step or not record.newest_step for record in records):
        return None
    states = [await read_round(host.mailbox, run, record.round) for record in records]
    return max((state.record.step for state in states if isinstance(state, CommittedRound)), default=None)


class TapeView:
    """A read-only mailbox that shows a run of the first release with today's keys and records.

    Args:
        host: Gives access to the mailbox with the old run.
        averages_momentum: Whether it is a gossip run whose stored means also contain the outer optimizer's state. The
            view leaves that state out. It can return the payload of such a mean only after the mean's record was read.
    """

    def __init__(self, host: Host, averages_momentum: bool = False) -> None:
        self._host = host
        self._averages_momentum = averages_momentum
        self._means: dict[str, MeanRecord] = {}

    @property
    def original(self) -> Mailbox:
        """The underlying mailbox, without translation."""
        return self._host.mailbox

    @property
    def url(self) -> str:
        """The underlying mailbox's address."""
        return self.original.url

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Read the old object that corresponds to today's ``key``, and return it translated. None if it's missing."""
        if key in self._means:
            stripped = await self._strip_outer_state(self._means[key])
            return None if stripped is None else as_bytes(memoryview(stripped.body))
        body = await self.original.get(find_old_key(key), limit=limit)
        if body is None:
            return None
        if key == MANIFEST:
            return _translate(body, translate_manifest)
        if key.startswith(COMMITS):
            return _translate(body, translate_round)
        match parse_gossip_key(key):
            case RosterKey():
                return _translate(body, translate_roster)
            case MeanKey() as mean if self._averages_momentum:
                return await self._translate_mean(body, mean)
            case _:
                return body

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the old run's objects that match ``prefix`` and ``after``, under today's keys, with the old sizes."""
        old_prefix = find_old_key(prefix)
        # The renamed folders sort differently, so the store can apply ``after`` only within one of them.
        is_one_folder = old_prefix != prefix and after.startswith(prefix)
        old_after = find_old_key(after) if is_one_folder else ""
        async for entry in self.original.list(old_prefix, after=old_after):
            key = _swap_folder(entry.key, {old: new for new, old in OLD_FOLDERS.items()})
            if key.startswith(prefix) and key > after:
                yield replace(entry, key=key)

    async def put(self, key: str, body: Body) -> None:
        """Do nothing. Readers only write to ask running nodes for a lost payload, which old nodes wouldn't see."""

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Raise :class:`RunMismatch`, because the view is read-only."""
        raise self._make_write_error()

    async def delete(self, key: str) -> None:
        """Raise :class:`RunMismatch`, because the view is read-only."""
        raise self._make_write_error()

    async def close(self) -> None:
        await self.original.close()

    def _make_write_error(self) -> RunMismatch:
        """Return the error that tells the user to migrate the run before writing to it."""
        return RunMismatch(f"The run at {self.url} can only be read.", "Convert it with gradientmail migrate.")

    async def _find_run(self) -> FoundRun:
        """Read the run's translated manifest through this view. Raises :class:`RunMismatch` if there is no run."""
        found = await find_run(replace(self._host, mailbox=self))
        if found is None:
            raise RunMismatch(f"There is no run at {self.url}.", "Check the URL, or start a node first.")
        return found

    async def _translate_mean(self, body: bytes, key: MeanKey) -> bytes | None:
        """Rewrite the record of a gossip mean, so that it names a payload without the outer optimizer's state.

        From then on, :meth:`get` also returns that payload. Returns None unless the record is that of a valid, full
        mean whose payload can be read.
        """
        record = parse_mean(body, (await self._find_run()).manifest.run, key)
        if not key.full or not isinstance(record, MeanRecord):
            return None
        stripped = await self._strip_outer_state(record)
        if stripped is None:
            return None
        self._means[record.payload.key] = record
        return replace(record, name=stripped.sha256, payload=replace(record.payload, sha256=stripped.sha256)).encode()

    async def _strip_outer_state(self, record: MeanRecord) -> _Payload | None:
        """Download the payload of a gossip mean, and encode it again without the outer optimizer's state.

        Returns None if the payload is missing or invalid.
        """
        found = await self._find_run()
        payload = record.payload
        if record.fragment >= len(found.layouts):
            return None
        layout = found.layouts[record.fragment]
        state_pieces = make_outer_layout(layout, parse_gossip(found.manifest.algorithm).outer.state_names()).pieces
        pieces = (*layout.pieces, *(replace(piece, offset=layout.size + piece.offset) for piece in state_pieces))
        section = Section("parameters", payload.key, payload.sha256, payload.codec)
        values = await get_section(self.original, self._host.clock, section, FragmentLayout(layout.fragment, pieces))
        if isinstance(values, Rejected):
            return None
        return _Payload(*encode_section("parameters", layout, get_codec("F32"), values[: layout.size]))


def find_old_key(key: str) -> str:
    """Return the key under which the first release stored the object that has ``key`` today."""
    return _swap_folder(key, OLD_FOLDERS)


def _swap_folder(key: str, folders: dict[str, str]) -> str:
    """Return ``key`` with its leading folder replaced as ``folders`` maps it, or unchanged if none matches."""
    return next((new + key.removeprefix(old) for old, new in folders.items() if key.startswith(old)), key)


def _translate(body: bytes, translate: Callable[[object], object]) -> bytes:
    """Apply ``translate`` to a JSON record, and encode the result.

    A body that isn't strict JSON is returned unchanged, so that it stays invalid.
    """
    try:
        return canonical_json(translate(load_object(bytes(body), len(body))))
    except (InvalidField, ValueError):  # the latter for a number such as 1e999
        return body
