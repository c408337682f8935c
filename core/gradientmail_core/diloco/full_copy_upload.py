"""Uploads all parameters of a fragment, and the outer optimizer's state, while its rounds go on.

With ``commit_codec="auto"``, a commit only waits for its change. Once a full copy has arrived, the next commit names
it, and so do all later ones, until there is a newer one. A copy that no commit names is garbage.

A shared job goes by the size of the changes since the last copy, because a joining node downloads them all.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from gradientmail_core.algorithms.diloco import AUTOMATIC
from gradientmail_core.algorithms.full_copy_interval import (
    COPY_EVERY,
    FIRST_LEAD,
    MAX_CHANGES,
    is_copy_due,
    measure_change,
)
from gradientmail_core.diloco.commit_builder import put_outer_state
from gradientmail_core.diloco.commit_reader import find_full_version, find_section
from gradientmail_core.diloco.fragment_state import FragmentState
from gradientmail_core.mapped_files import count_faults, surviving
from gradientmail_core.protocol.committed_payloads import put_section
from gradientmail_core.protocol.records import Section
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment


class FullCopies:
    """The copies that this node makes of one fragment while it aggregates it."""

    def __init__(self, state: FragmentState) -> None:
        self._state = state
        self._uploaded: tuple[Section, ...] = ()
        self._has_committed = asyncio.Event()
        self._uploading = asyncio.Lock()
        self._limits_size = state.run.splits_work and state.run.settings.full_every == COPY_EVERY
        self._change_sizes: dict[int, float] = {}
        self._lead = FIRST_LEAD

    async def make_room(self, change: InMemoryFragment | None) -> bool:
        """Wait for the copy under way if this change would be one too many. Return False if it still would."""
        size = 0.0 if change is None else measure_change(change.codec.name)
        if self._state.run.settings.commit_codec != AUTOMATIC or not self._limits_size or not size:
            return True
        await self._measure_changes()
        if self._sum_changes() + size > MAX_CHANGES:
            async with self._uploading:
                return self._sum_changes() + size <= MAX_CHANGES
        return True

    def add_to(self, sections: Sequence[Section]) -> tuple[Section, ...]:
        """Return the ``sections`` of the next version with the newest copy, if they only hold a change."""
        if self._state.run.settings.commit_codec != AUTOMATIC or find_section(sections, "parameters") is not None:
            return tuple(sections)
        newest = max(self._state.latest.sections, self._uploaded, key=self._find_version)
        if not self._find_version(newest):
            return tuple(sections)
        full = find_section(newest, "parameters") or find_section(newest, "copy")
        outer_state = find_section(newest, "outer_state")
        assert full is not None
        return (*sections, replace(full, name="copy"), *([outer_state] if outer_state is not None else []))

    def note_commit(self) -> None:
        """Let a copy begin if it is time, because this node has committed a round."""
        self._change_sizes[self._state.latest.version] = _measure(self._state.latest.sections)
        self._change_sizes.pop(self._state.latest.version - 2 * COPY_EVERY, None)
        self._has_committed.set()

    async def keep_uploading(self) -> None:
        """Upload a copy whenever the newest one is too old, until cancelled."""
        with surviving():
            while True:
                await self._has_committed.wait()
                self._has_committed.clear()
                if self._is_due():
                    due_version = self._state.latest.version
                    async with self._uploading, self._state.merges.copy_slot:
                        if self._is_due():
                            await self._upload()
                            self._lead = self._sum_changes(due_version)

    def _find_version(self, sections: Sequence[Section]) -> int:
        return find_full_version(sections, self._state.latest.fragment_count) or 0

    @property
    def _newest_copy(self) -> int:
        return max(map(self._find_version, (self._state.latest.sections, self._uploaded)))

    def _sum_changes(self, after: int | None = None) -> float:
        """Return the size of the changes after a version, by default after the newest copy."""
        after = self._newest_copy if after is None else after
        return sum(size for version, size in self._change_sizes.items() if version > after)

    async def _measure_changes(self) -> None:
        """Read the formats of the changes that other nodes have committed since the newest copy."""
        latest, known = self._state.latest, self._change_sizes
        known[latest.version] = _measure(latest.sections)
        versions = range(max(self._newest_copy, latest.version - COPY_EVERY) + 1, latest.version)
        if missing := [version for version in versions if version not in known]:
            found = await asyncio.gather(*map(self._state.source.read_sections, missing))
            known.update(zip(missing, (_measure(one or latest.sections) for one in found), strict=True))

    def _is_due(self) -> bool:
        state, settings = self._state, self._state.run.settings
        age, last = state.latest.version - self._newest_copy, _measure(state.latest.sections)
        is_large = self._limits_size and is_copy_due(self._sum_changes(), last, self._lead)
        is_wanted = settings.commit_codec == AUTOMATIC and state.is_aggregator and state.skipped_version is None
        return is_wanted and (is_large or age >= settings.full_every)

    async def _upload(self) -> None:
        state, host, faults = self._state, self._state.host, count_faults()
        await state.restore_lost_memory()
        round, parameters, outer_state = state.latest.round, state.parameters, state.outer_state
        sections = [
            await put_section(
                host.mailbox, host.clock, "copy", round, host.node, state.layout, parameters,
                uploader=host.uploader, compression=state.run.settings.compression,
            )
        ]  # fmt: skip
        if outer_state is not None and outer_state.arrays:
            sections.append(await put_outer_state(host, state.run, round, outer_state.arrays))
        if count_faults() == faults:
            self._uploaded = tuple(sections)


def _measure(sections: Sequence[Section]) -> float:
    change = find_section(sections, "change")
    return 0.0 if change is None else measure_change(change.codec)
