"""Uploads all parameters of a fragment, and the outer optimizer's state, while its rounds go on.

With ``commit_codec="auto"``, a commit only waits for its change. Once a full copy has arrived, the next commit names
it, and so do all later ones, until there is a newer one. A copy that no commit names is garbage.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from gradientmail_core.algorithms.diloco import AUTOMATIC
from gradientmail_core.diloco.commit_builder import put_outer_state
from gradientmail_core.diloco.commit_reader import find_full_version, find_section
from gradientmail_core.diloco.fragment_state import FragmentState
from gradientmail_core.mapped_files import count_faults, surviving
from gradientmail_core.protocol.committed_payloads import put_section
from gradientmail_core.protocol.records import Section


class FullCopies:
    """The copies that this node makes of one fragment while it aggregates it."""

    def __init__(self, state: FragmentState) -> None:
        self._state = state
        self._uploaded: tuple[Section, ...] = ()
        self._has_committed = asyncio.Event()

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
        self._has_committed.set()

    async def keep_uploading(self) -> None:
        """Upload a copy whenever the newest one is ``full_every`` versions old, until cancelled."""
        with surviving():
            while True:
                await self._has_committed.wait()
                self._has_committed.clear()
                if self._is_due():
                    async with self._state.merges.copy_slot:
                        if self._is_due():
                            await self._upload()

    def _find_version(self, sections: Sequence[Section]) -> int:
        return find_full_version(sections, self._state.latest.fragment_count) or 0

    def _is_due(self) -> bool:
        state, settings = self._state, self._state.run.settings
        age = state.latest.version - max(map(self._find_version, (state.latest.sections, self._uploaded)))
        is_wanted = settings.commit_codec == AUTOMATIC and state.is_aggregator and state.skipped_version is None
        return is_wanted and age >= settings.full_every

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
