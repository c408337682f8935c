"""Lets a node that joins a job ask for new full copies, instead of downloading an old one and many changes.

Regular copies at such short intervals would double the uploads of every job, also if no node ever joins it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from gradientmail_core.algorithms.full_copy_interval import COPY_EVERY
from gradientmail_core.algorithms.merge_interval import SLOW_JOIN_SECONDS
from gradientmail_core.membership.initial_model_transfer import BaseReader, HeldPart
from gradientmail_core.membership.pulse import SILENT_PULSES, choose_pulse_interval
from gradientmail_core.membership.run import Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.aggregator.full_copy_upload import JOINING_CHANGES, copies_by_size, measure_sections
from gradientmail_core.node.learner.messages import LoadedCommit
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.commit_reader import (
    HeldVersion,
    VersionSource,
    find_full_version,
    find_newest_commit,
    load_commit,
    load_fragment,
)
from gradientmail_core.protocol.keys import WantedCopyKey
from gradientmail_core.protocol.parallel_transfers import transfer_each
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils.polling import LISTING

IDLE_HEARTBEATS: Final = 1.5
"""For how many heartbeat intervals in all a joining node waits idly for new copies.

A lone node needs one interval to see a request. After this time, the joining node loads old copies while no new one is
ready, so that a slow uploader can't hold it up.
"""
CATCH_UPS: Final = 3
"""How often at most a joining node downloads the merges that it has missed. On a full link, it never catches up."""


class JoiningCommitLoader:
    """Downloads the newest commit of each fragment for a node that joins a run.

    In a shared job, an old full copy and the changes since may be a large download. Then it asks the other nodes to
    upload a new copy, and waits a while for that. After a long download, it also fetches the merges since, because
    steps from outdated weights would harm the model.

    Args:
        list_nodes: Refreshes ``run_view`` from a listing of the store.
        own: The node's own parameters by fragment, which are used if no node supplies the initial ones. May be empty.
        held: The parts of the run's initial parameters that the node has, and needn't download.
    """

    def __init__(
        self,
        run: Run,
        run_view: RunView,
        list_nodes: Callable[[], Awaitable[None]],
        own: Sequence[FlatArray],
        held: Sequence[HeldPart],
    ) -> None:
        self._run = run
        self._run_view = run_view
        host = run_view.host
        self._host = host
        self._list_nodes = list_nodes
        self._own_parameters = own
        self._base = BaseReader(host.mailbox, host.clock, run.manifest, held)
        self._loaded: dict[int, LoadedCommit] = {}
        self._requested: dict[int, float] = {}
        """For each fragment with a request, the size of its download without a new copy."""

    async def load_commits(self) -> list[LoadedCommit]:
        """Download and return the newest commit of each fragment, with its parameters.

        Raises:
            RunMismatch: The store has lost a fragment's parameters.
        """
        fragments = range(self._run.fragment_count)
        started_at = self._host.clock.now()
        await self._load_all()
        for _ in range(CATCH_UPS if self._run.has_job_rhythm else 0):
            if self._host.clock.now() - started_at < SLOW_JOIN_SECONDS:
                break
            started_at = self._host.clock.now()
            await transfer_each(fragments, self._catch_up)
            await self._list_nodes()  # otherwise the others would seem to have been silent for all that time
        return [self._loaded[fragment] for fragment in fragments]

    async def _load_all(self) -> None:
        """Download each fragment once, from a new full copy if that is much smaller and comes in time."""
        await transfer_each(range(self._run.fragment_count), self._load_or_request_copy)

        idle_seconds = 0.0
        while self._requested:
            started_at = self._host.clock.now()
            await self._list_nodes()
            # An uploader deletes a request when its copy is there.
            if ready := self._requested.keys() - self._run_view.wanted_copies:
                await transfer_each(sorted(ready), self._load_requested)
            elif idle_seconds < self._find_patience():
                await self._host.clock.sleep(LISTING.pause(idle_seconds, 1.0))
                idle_seconds += self._host.clock.now() - started_at
            else:  # out of patience: begin with the smallest download
                smallest = min(self._requested, key=lambda fragment: (self._requested[fragment], -fragment))
                await self._load_requested(smallest)

    async def _catch_up(self, fragment: int) -> None:
        """Download the changes to a fragment since it was loaded. If the store has lost them, it stays as it is."""
        host = self._host
        loaded = self._loaded[fragment]
        newest = await find_newest_commit(host, self._run, fragment, {fragment: loaded.latest.round})
        if newest.version <= loaded.latest.version or loaded.skipped_version is not None:
            return
        source = VersionSource(host.mailbox, host.clock, self._run.manifest, self._run.layouts[fragment], self._base)
        held = HeldVersion(loaded.latest.version, loaded.latest.sections, loaded.parameters)
        latest, parameters = await load_commit(host, self._run, source, newest, held)
        if not isinstance(parameters, Rejected):
            self._loaded[fragment] = LoadedCommit(latest.restart_timing(host.clock.now()), parameters, merged=False)

    def _list_uploaders(self) -> list[str]:
        """Return the other nodes that could upload a new full copy: the live ones that may aggregate."""
        return [node for node in self._run_view.nodes.live_aggregators() if node != self._host.node]

    def _find_patience(self) -> float:
        """Return for how many seconds in all to wait for the requested copies.

        The time is shorter if no uploader has shown a sign of life, because the heartbeats of crashed nodes are still
        listed.
        """
        host = self._host
        uploaders = self._list_uploaders()
        if not uploaders:
            return 0.0
        longest = IDLE_HEARTBEATS * host.timeouts.heartbeat_interval
        pulse_seconds = choose_pulse_interval(host.timeouts, host.prices, self._run.settings.budget)
        if pulse_seconds is None or any(map(self._run_view.nodes.has_shown_life, uploaders)):
            return longest
        return min(SILENT_PULSES * pulse_seconds, longest)

    async def _load_or_request_copy(self, fragment: int) -> None:
        """Download a fragment's newest commit. If that download would be large, request a new full copy instead."""
        latest = await find_newest_commit(self._host, self._run, fragment, self._run_view.hinted_rounds)
        if copies_by_size(self._run) and self._list_uploaders():
            size = await self._measure_download(latest)
            if size > 1 + JOINING_CHANGES:
                await self._host.mailbox.put(WantedCopyKey(fragment).path, b"{}")
                self._requested[fragment] = size
                return
        self._loaded[fragment] = await load_fragment(self._host, self._run, latest, self._own_parameters, self._base)

    async def _load_requested(self, fragment: int) -> None:
        """Download a fragment for which a copy was requested, and withdraw the request if it is still open."""
        del self._requested[fragment]
        if fragment in self._run_view.wanted_copies:
            await self._host.mailbox.delete(WantedCopyKey(fragment).path)
        latest = await find_newest_commit(self._host, self._run, fragment, self._run_view.hinted_rounds)
        self._loaded[fragment] = await load_fragment(self._host, self._run, latest, self._own_parameters, self._base)

    async def _measure_download(self, latest: LatestCommit) -> float:
        """Return the download size of a commit's full copy and the changes since, where 1 is the fragment in fp32."""
        layout = self._run.layouts[latest.fragment]
        source = VersionSource(self._host.mailbox, self._host.clock, self._run.manifest, layout)
        full_version = find_full_version(latest.sections, latest.fragment_count) or 0
        versions = range(max(full_version, latest.version - COPY_EVERY) + 1, latest.version + 1)
        version_sections = await asyncio.gather(*map(source.read_sections, versions))
        full_size = self._base.measure_missing(layout) if self._run.manifest.base and not full_version else 1.0
        return full_size + sum(measure_sections(sections or latest.sections) for sections in version_sections)
