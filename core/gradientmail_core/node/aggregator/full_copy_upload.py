"""Uploads all parameters of a fragment, and the outer optimizer's state, while its rounds go on.

With ``commit_codec="auto"``, a commit only waits for its change. Once a full copy has arrived, the next commit names
it, and so do all later ones, until there is a newer one.

A shared job goes by the size of the changes since the last copy, because a reader downloads them all. It also makes
a copy when a joining node asks for one, and names that in a record of its own.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from gradientmail_core.algorithms.diloco import AUTOMATIC
from gradientmail_core.algorithms.full_copy_interval import (
    COPY_EVERY,
    FIRST_COPY_CHANGES,
    MAX_CHANGES,
    is_copy_due,
    measure_change,
)
from gradientmail_core.membership.run import Run
from gradientmail_core.node.aggregator.commit_builder import put_outer_state
from gradientmail_core.node.rounds.commit_reader import find_full_version, find_section
from gradientmail_core.node.rounds.fragment_state import FragmentState
from gradientmail_core.protocol.committed_payloads import put_section
from gradientmail_core.protocol.copy_records import record_copy
from gradientmail_core.protocol.keys import WantedCopyKey
from gradientmail_core.protocol.records import Section
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment

JOINING_CHANGES = 0.25
"""The size of changes that a joining node accepts on top of a full copy, as a share of that copy.

That makes 5 bytes a parameter in all. A sixth is left for the changes that are committed while it downloads.
"""


def copies_by_size(run: Run) -> bool:
    """Return whether the run uploads full copies when the changes since the last one have grown too large.

    A shared job with the default settings does. Other runs go only by the number of versions.
    """
    return run.splits_work and run.settings.commit_codec == AUTOMATIC and run.settings.full_every == COPY_EVERY


class FullCopies:
    """Uploads full copies of one fragment's parameters in the background, so that readers needn't replay all changes.

    :meth:`keep_uploading` is a task of the node. The aggregator calls :meth:`make_room` and :meth:`add_to` for each
    commit, and the fragment's task calls :meth:`note_commit` after it. Sizes are multiples of the fragment in fp32.
    """

    def __init__(self, state: FragmentState) -> None:
        self._state = state
        self._uploaded: tuple[Section, ...] = ()  # this node's newest copy that commits may name
        self._offered: tuple[Section, ...] = ()  # its newest copy that it has recorded for a joining node
        self._has_news = asyncio.Event()
        self._uploading = asyncio.Lock()
        self._limits_size = copies_by_size(state.run)
        self._change_sizes: dict[int, float] = {}  # by version
        self._lead = FIRST_COPY_CHANGES  # the size of the changes that were committed during the last upload

    async def make_room(self, change: InMemoryFragment | None) -> bool:
        """Return whether the next commit may store only this change, without too many piling up since the last copy.

        If they would, this first waits for a copy that is being uploaded. False means that the commit has to store all
        parameters.
        """
        size = 0.0 if change is None else measure_change(change.codec.name)
        if not self._limits_size or not size:
            return True
        await self._measure_changes()
        if self._sum_changes() + size > MAX_CHANGES:
            async with self._uploading:
                return self._sum_changes() + size <= MAX_CHANGES
        return True

    def add_to(self, sections: Sequence[Section]) -> tuple[Section, ...]:
        """Return the payloads for the next commit's record, with the newest full copy and its outer state added.

        They are added only with ``commit_codec="auto"``, if ``sections`` has no full parameters, and if there is a copy
        after the initial version.
        """
        if self._state.run.settings.commit_codec != AUTOMATIC or find_section(sections, "parameters") is not None:
            return tuple(sections)
        newest = max(self._state.latest.sections, self._uploaded, key=self._find_version)
        if not self._find_version(newest):
            return tuple(sections)
        full = find_section(newest, "parameters") or find_section(newest, "copy")
        outer_state = find_section(newest, "outer_state")
        assert full is not None
        copy = replace(full, name="copy")
        return (*sections, copy) if outer_state is None else (*sections, copy, outer_state)

    def note_commit(self) -> None:
        """Record the size of the change that this node has just committed, and wake the task that uploads copies."""
        self._change_sizes[self._state.latest.version] = measure_sections(self._state.latest.sections)
        self._change_sizes.pop(self._state.latest.version - 2 * COPY_EVERY, None)
        self._has_news.set()

    async def keep_uploading(self) -> None:
        """Upload a full copy whenever the newest one is too old, or a joining node asks for one, until cancelled."""
        self._state.run_view.on_wanted_copy[self._state.latest.fragment] = self._has_news.set
        while True:
            await self._has_news.wait()
            self._has_news.clear()
            if self._is_due():
                due_version = self._state.latest.version
                async with self._uploading, self._state.merges.copy_slot:
                    if self._is_due():
                        self._uploaded = await self._upload()
                        self._lead = self._sum_changes(due_version)
            if self._is_asked():
                await self._answer_request()

    def _is_asked(self) -> bool:
        """Return whether a joining node wants a copy, and this node is the one to make it."""
        state = self._state
        nodes = state.run_view.nodes
        if state.latest.fragment not in state.run_view.wanted_copies:
            return False
        if not self._limits_size or state.skipped_version is not None:
            return False
        if nodes.unavailable_reason(state.latest.next_aggregator, state.joined_at) is None:
            return state.is_aggregator
        return nodes.aggregator_candidates(state.run, state.latest.fragment)[:1] == (state.host.node,)

    async def _answer_request(self) -> None:
        """Answer a joining node's request for a full copy, and delete the request.

        A new copy is uploaded unless a recent one exists. If no commit names the copy yet, it gets a record of its own.
        """
        state = self._state
        await self._measure_changes()
        offer = max(self._offered, self._uploaded, key=self._find_version)
        if self._sum_changes(max(self._newest_copy, self._find_version(offer))) > JOINING_CHANGES:
            async with self._uploading, state.merges.copy_slot:
                if not self._is_asked():
                    return
                # Later commits would name no state of the outer optimizer, if this node hasn't loaded that yet.
                is_complete = state.outer_state is not None
                offer = await self._upload()
                if offer and is_complete:
                    self._uploaded = offer
        if self._find_version(offer) > self._find_version(state.latest.sections):
            await record_copy(state.host.mailbox, state.host.clock, state.run.id, offer[0])
            self._offered = offer
        await state.host.mailbox.delete(WantedCopyKey(state.latest.fragment).path)
        state.run_view.wanted_copies.discard(state.latest.fragment)

    def _find_version(self, sections: Sequence[Section]) -> int:
        """Return the version of the full parameters or copy among these payloads; 0 if there is none."""
        return find_full_version(sections, self._state.latest.fragment_count) or 0

    @property
    def _newest_copy(self) -> int:
        """The version of the newest full copy that the latest commit names, or that this node has uploaded."""
        return max(map(self._find_version, (self._state.latest.sections, self._uploaded)))

    def _sum_changes(self, after: int | None = None) -> float:
        """Return the total size of the known changes after a version, by default after the newest full copy."""
        after = self._newest_copy if after is None else after
        return sum(size for version, size in self._change_sizes.items() if version > after)

    async def _measure_changes(self) -> None:
        """Note the size of each change since the newest copy, reading other nodes' records if need be."""
        latest = self._state.latest
        sizes = self._change_sizes
        sizes[latest.version] = measure_sections(latest.sections)
        versions = range(max(self._newest_copy, latest.version - COPY_EVERY) + 1, latest.version)
        missing = [version for version in versions if version not in sizes]
        if missing:
            version_sections = await asyncio.gather(*map(self._state.source.read_sections, missing))
            for version, sections in zip(missing, version_sections, strict=True):
                sizes[version] = measure_sections(sections or latest.sections)

    def _is_due(self) -> bool:
        """Return whether this node, as aggregator, should upload a full copy because the last one is too old."""
        state = self._state
        settings = state.run.settings
        age = state.latest.version - self._newest_copy
        last_change_size = measure_sections(state.latest.sections)
        is_large = self._limits_size and is_copy_due(self._sum_changes(), last_change_size, self._lead)
        is_wanted = settings.commit_codec == AUTOMATIC and state.is_aggregator and state.skipped_version is None
        return is_wanted and (is_large or age >= settings.full_every)

    async def _upload(self) -> tuple[Section, ...]:
        """Upload the latest commit's parameters, and the outer optimizer's state if it is in memory.

        Returns their sections.
        """
        state = self._state
        host = state.host
        round = state.latest.round
        parameters = state.parameters
        outer_state = state.outer_state
        sections = [
            await put_section(
                host.mailbox, host.clock, "copy", round, host.node, state.layout, parameters,
                uploader=host.uploader, compression=state.run.settings.compression,
            )
        ]  # fmt: skip
        if outer_state is not None and outer_state.arrays:
            sections.append(await put_outer_state(host, state.run, round, outer_state.arrays))
        return tuple(sections)


def measure_sections(sections: Sequence[Section]) -> float:
    """Return the size of a commit's section ``change``, as a share of the fragment's size in fp32.

    It is 0 if the commit has no such section.
    """
    change = find_section(sections, "change")
    return 0.0 if change is None else measure_change(change.codec)
