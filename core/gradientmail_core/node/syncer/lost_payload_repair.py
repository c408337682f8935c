"""Writes committed payloads again that the store has lost.

A node that can't read a committed payload, and finds no newer version, asks for it by creating
``live/missing/{round}``, which all nodes see when they list ``live/``. A node that still holds the values writes them
again under the same key if they have the digest that the record names, so it does no harm if several nodes do. Some
payloads can't be restored, such as a change, of which nodes keep only the result. Then the next version names its
parameters in full.
"""

from collections.abc import Mapping
from functools import partial

import numpy as np

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import PayloadRestored
from gradientmail_core.node.aggregator.commit_builder import make_outer_layout
from gradientmail_core.node.rounds.fragment_state import FragmentState
from gradientmail_core.protocol.committed_payloads import encode_section
from gradientmail_core.protocol.keys import MissingPayloadKey
from gradientmail_core.protocol.records import Section
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout


class PayloadRepairer:
    """Uploads the payloads of a fragment's latest commit again when another node reports them missing."""

    def __init__(self, state: FragmentState) -> None:
        self._state = state
        self._host = state.host
        self._run = state.run
        self._run_view = state.run_view
        self._listings_with_request = 0

    async def repair(self) -> None:
        """Upload the latest commit's payloads again if a node has reported one missing, and it is this node's turn.

        Call this after each listing of the store, because turns are counted in listings. If a payload can't be
        restored, this node's next commit stores all parameters.
        """
        state = self._state
        latest = state.latest
        if state.is_aggregator:
            await self._delete_old_requests()
        if latest.round not in self._run_view.missing_payload_rounds or state.skipped_version is not None:
            self._listings_with_request = 0
            return
        self._listings_with_request += 1
        if self._listings_with_request <= self._listings_before_turn():
            return
        if not await self._rewrite_payloads():
            state.needs_full_version = True
        await self._host.mailbox.delete(MissingPayloadKey(latest.round).path)

    async def _delete_old_requests(self) -> None:
        """Delete the repair requests for earlier versions of this fragment, which a newer commit has replaced."""
        latest = self._state.latest
        for round in list(self._run_view.missing_payload_rounds):
            if round < latest.round and (latest.round - round) % latest.fragment_count == 0:
                await self._host.mailbox.delete(MissingPayloadKey(round).path)

    def _listings_before_turn(self) -> int:
        """Return how many listings this node waits: the aggregator repairs first, then the candidates in order."""
        if self._state.is_aggregator:
            return 0
        candidates = self._run_view.nodes.aggregator_candidates(self._run, self._state.latest.fragment)
        return 1 + (candidates.index(self._host.node) if self._host.node in candidates else len(candidates))

    async def _rewrite_payloads(self) -> bool:
        """Upload each payload of the latest commit that this node has in memory; return whether that was all."""
        latest = self._state.latest
        held = self._held_values()
        is_complete = True
        for section in latest.sections:
            if section.name in held and await self._rewrite_section(section, *held[section.name]):
                self._host.emit(PayloadRestored(latest.fragment, latest.round, section.key))
            else:
                is_complete = False
        return is_complete

    def _held_values(self) -> Mapping[str, tuple[FragmentLayout, FlatArray]]:
        """Return the latest commit's arrays that this node has in memory, with their layouts, by payload name."""
        layout = self._state.layout
        outer_state = self._state.outer_state
        held = {"parameters": (layout, self._state.parameters)}
        if outer_state is not None and outer_state.arrays:
            outer_layout = make_outer_layout(layout, self._run.settings.outer.state_names())
            held["outer_state"] = (outer_layout, np.concatenate(outer_state.arrays))
        if outer_state is not None and outer_state.residual is not None:
            held["residual"] = (layout, outer_state.residual)
        return held

    async def _rewrite_section(self, section: Section, layout: FragmentLayout, values: FlatArray) -> bool:
        """Encode the values and upload them if they have the section's digest; return whether they do."""
        try:
            codec = get_codec(section.codec)
        except ConfigurationError:
            return False
        body, data_digest = await self._host.clock.compute(partial(encode_section, section.name, layout, codec, values))
        if data_digest != section.sha256:
            return False
        await self._host.uploader.upload(self._host.mailbox, self._host.clock, section.key, body)
        return True
