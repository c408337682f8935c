"""Keeps merged models of a job in the store, and deletes the old versions that none of them needs."""

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from gradientmail_core.job.saving import Saving, add_model, find_saved_step, release_models
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.membership.lost_objects import MIN_FAILED_READS, read_until_lost
from gradientmail_core.membership.run import Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.ledger.job_ledger import intersect, read_merged_steps
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.commit_reader import VersionSource, load_version
from gradientmail_core.node.syncer.fragment import Fragment
from gradientmail_core.protocol.commit_log import find_latest_commit
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.kept_records import KeptList, KeptModel, find_newer_list, kept_key, make_empty_list
from gradientmail_core.protocol.keys import BLOBS, is_blob_key, parse_blob_round
from gradientmail_core.protocol.parallel_transfers import transfer_each
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils.polling import PAID

SWEEP_VERSIONS, SWEEP_SECONDS = 4, 1.0
"""Between two deletions of old versions, at least this many versions and seconds pass.

Each takes a listing and a new list of kept models, which delays a node that adds a model.
"""
PARALLEL_DELETES = 16
"""Deletions run in parallel, because one node deletes what all aggregators write."""


@dataclass(frozen=True, slots=True, eq=False)
class HeldModel:
    """A merged model that the store keeps for an evaluation, with its parameters in memory.

    Attributes:
        model: Its entry in the list of kept models.
        parameters: One array for each fragment. They must not be changed.
    """

    model: KeptModel
    parameters: list[FlatArray]


class KeptModels:
    """Maintains a shared job's list of earlier merged models that stay in the store, and deletes other old versions.

    Models are kept for the script's saves and for evaluations. The list also has a *floor* for each fragment: the
    version from which on nothing is deleted. A node changes the list by creating the next one in the store.

    :meth:`Node.start` creates this object, and in a job starts :meth:`keep_saving` and :meth:`keep_sweeping`. All
    methods run on the engine thread.

    Attributes:
        saving: At which steps the script saves, and how many of these models to keep.
    """

    def __init__(self, run: Run, run_view: RunView, fragments: Sequence[Fragment]) -> None:
        self._run = run
        self._run_view = run_view
        self._host = run_view.host
        self._fragments = fragments
        self.saving = Saving()
        self._list = make_empty_list(run.manifest)
        self._list_count = 0
        self._writing = asyncio.Lock()
        self._may_save = asyncio.Event()
        self._may_sweep = asyncio.Event()

    async def read(self) -> KeptList:
        """Read the newest list of kept models from the store, and return it."""
        self._adopt_list(*await find_newer_list(self._host.mailbox, self._run.manifest, self._list_count))
        return self._list

    async def hold(self, step: int) -> HeldModel | Rejected:
        """Keep this node's newest commits in the store as the model of ``step``, until :meth:`release`.

        A node that has fallen so far behind that they may be deleted gets newer ones.

        Returns:
            The model with its parameters, or the reason why they can't be read.
        """
        in_memory = self._find_in_memory()
        model = await self._add_model(step, is_saved=False)
        assert model is not None, "only a saved model may exist already"
        parameters = await self._load_model(model, self._find_in_memory() | in_memory)
        return parameters if isinstance(parameters, Rejected) else HeldModel(model, parameters)

    async def release(self, through_step: int, best: Sequence[int] = ()) -> None:
        """Let cleanup delete the models that were held for evaluations up to ``through_step``.

        Args:
            best: The ids of the best models, which stay.
        """
        await self._change_list(lambda kept: release_models(kept, through_step, best))

    async def load(self, id: int) -> list[FlatArray] | Rejected:
        """Return the parameters of a kept model, or why they can't be read."""
        for _ in range(MIN_FAILED_READS):
            model = (await self.read()).find(id)
            if model is not None:
                return await self._load_model(model, self._find_in_memory())
            await self._host.clock.sleep(PAID.floor)
        return Rejected("no longer kept")

    def note_commit(self) -> None:
        """Wake the tasks that keep models and delete old versions, because a fragment has a new commit."""
        self._may_save.set()
        self._may_sweep.set()

    # -- loading -------------------------------------------------------------------------------------------

    def _find_in_memory(self) -> dict[tuple[int, int], FlatArray]:
        """Return this node's committed parameters by fragment and version."""
        states = (fragment.state for fragment in self._fragments if fragment.state.skipped_version is None)
        return {(state.latest.fragment, state.latest.version): state.parameters for state in states}

    async def _load_model(
        self, model: KeptModel, in_memory: dict[tuple[int, int], FlatArray]
    ) -> list[FlatArray] | Rejected:
        """Return a kept model's parameters for each fragment, or the reason why one of them can't be read.

        Args:
            in_memory: Parameters by fragment and version that needn't be downloaded.
        """

        async def load(source: VersionSource) -> FlatArray | Rejected:
            version = model.versions[source.layout.fragment]
            held = in_memory.get((source.layout.fragment, version))
            if held is not None:
                return held
            return await read_until_lost(self._host, lambda: load_version(source, version), 1.0)

        results = await transfer_each((fragment.state.source for fragment in self._fragments), load)
        parameters = [result for result in results if not isinstance(result, Rejected)]
        return next((result for result in results if isinstance(result, Rejected)), parameters)

    # -- adding --------------------------------------------------------------------------------------------

    async def keep_saving(self) -> None:
        """Add a kept model whenever the merged steps pass a step at which the script saves, until cancelled."""
        while True:
            await self._may_save.wait()
            self._may_save.clear()
            done_steps, total_steps = self._count_steps([fragment.state.latest for fragment in self._fragments])
            if done_steps >= total_steps:
                continue
            save_step = self.saving.find_last_step(done_steps, total_steps)
            if save_step > find_saved_step(self._list):
                await self._add_model(save_step, is_saved=True)

    def _count_steps(self, commits: Sequence[LatestCommit]) -> tuple[int, int]:
        """Return the job's steps that all ``commits`` contain, and the job's total steps, as two counts.

        Steps from before this run count as contained. Both numbers are 0 while the job's steps aren't known.
        """
        wanted = self._run_view.job_steps
        if not wanted:
            return 0, 0
        total_steps = wanted.ranges[-1][1]
        unmerged_steps = wanted - intersect(map(read_merged_steps, commits))
        return total_steps - len(unmerged_steps), total_steps

    async def _add_model(self, step: int, *, is_saved: bool) -> KeptModel | None:
        """Add this node's newest commits to the list of kept models as the model of ``step``, and return the entry.

        Args:
            is_saved: Whether the model is for a save of the script, and not for an evaluation. Then the result is None
                if another node has already kept this step or a later one.
        """
        commits = [fragment.state.latest for fragment in self._fragments]
        async with self._writing:
            while True:
                kept = await self.read()
                number = self._list_count
                if is_saved and step <= find_saved_step(kept):
                    return None
                keepable = await transfer_each(
                    zip(commits, kept.floors, strict=True), lambda pair: self._find_keepable_commit(*pair)
                )
                commits = [latest for latest, _ in keepable]
                starts = tuple(start for _, start in keepable)
                versions = tuple(latest.version for latest in commits)
                done_steps, _ = self._count_steps(commits)
                model = KeptModel(number, step, done_steps, versions, starts, is_saved)
                if await self._write_list(number, add_model(kept, model, self.saving.limit)):
                    return model

    async def _find_keepable_commit(self, latest: LatestCommit, floor: int) -> tuple[LatestCommit, int]:
        """Find a commit of the fragment that can be loaded without versions below ``floor``, which may be deleted.

        Returns:
            ``latest`` or a newer commit, and the version of the full copy from which it is loaded.
        """
        host = self._host
        collector = self._fragments[latest.fragment].garbage_collector
        failures = 0
        while True:
            start = await collector.find_start(latest)
            if start is not None and (start >= floor or latest.version == 0):
                break
            if 0 < floor <= latest.version and await self._fragments[latest.fragment].state.source.find_copy(floor):
                return latest, floor  # gc has made this copy, so no commit names it
            if failures == MIN_FAILED_READS:  # the floor is false, and no node deletes by it
                break
            newer = await find_latest_commit(
                host.mailbox, self._run.id, latest.fragment, latest.fragment_count, latest.version
            )
            if newer is None:
                failures += 1
                await host.clock.sleep(PAID.floor * 2**failures)
            else:
                latest = latest.advance(newer, host.clock.now())
        return latest, start or 0

    # -- deleting ------------------------------------------------------------------------------------------

    async def keep_sweeping(self) -> None:
        """Delete old versions of all fragments every few commits, until cancelled.

        Only the node that has made the first fragment's latest commit does this.
        """
        swept_version = 0
        swept_at = -math.inf
        swept_list = self._list
        while True:
            await self._may_sweep.wait()
            self._may_sweep.clear()
            latest = self._fragments[0].state.latest
            now = self._host.clock.now()
            is_due = latest.version >= swept_version + SWEEP_VERSIONS and now >= swept_at + SWEEP_SECONDS
            if is_due and latest.record is not None and latest.record.node == self._host.node:
                swept_version = latest.version
                swept_at = now
                kept = await self._raise_floors()
                if kept != swept_list and await self._delete_freed(kept):
                    swept_list = kept

    async def _raise_floors(self) -> KeptList:
        """Raise each fragment's floor in the stored list to the oldest version that its newest commits need.

        Returns:
            The list with the floors that this node has computed itself, because it doesn't trust higher ones.
        """
        floors = [
            await fragment.garbage_collector.find_oldest_needed(fragment.state.latest) for fragment in self._fragments
        ]
        kept = await self._change_list(lambda kept: replace(kept, floors=tuple(map(max, kept.floors, floors))))
        return replace(kept, floors=tuple(floors))

    async def _delete_freed(self, kept: KeptList) -> bool:
        """Delete the payloads below the list's floors that no kept model needs, also those of crashed nodes.

        Returns False if it has stopped early because a node joins.
        """
        keys_in_use = {section.key for fragment in self._fragments for section in fragment.state.latest.sections}
        keys = {
            entry.key for entry in await list_all(self._host.mailbox, BLOBS) if is_blob_key(entry.key)
        } - keys_in_use
        freed = sorted(key for key in keys if kept.frees(parse_blob_round(key) or 0))
        for first in range(0, len(freed), PARALLEL_DELETES):
            if self._run_view.nodes.has_joining_node():
                return False
            await asyncio.gather(*map(self._host.mailbox.delete, freed[first : first + PARALLEL_DELETES]))
        return True

    # -- the list ------------------------------------------------------------------------------------------

    async def _change_list(self, change: Callable[[KeptList], KeptList]) -> KeptList:
        """Apply ``change`` to the newest list of kept models, and store and return the result.

        If another node changes the list first, this starts again from that node's list.
        """
        async with self._writing:
            while True:
                kept = await self.read()
                changed = change(kept)
                if changed == kept or await self._write_list(self._list_count, changed):
                    return self._list

    async def _write_list(self, number: int, kept: KeptList) -> bool:
        """Store ``kept`` as the list with this number; return False if another node has created that one first."""
        host = self._host
        kept = replace(kept, nonce=self._host.new_nonce())
        is_created = isinstance(await create_once(host.mailbox, host.clock, kept_key(number), kept.encode()), Created)
        if is_created:
            self._adopt_list(number + 1, kept)
        return is_created

    def _adopt_list(self, count: int, kept: KeptList | None) -> None:
        """Remember a list as the newest if ``count``, the number of stored lists, has grown.

        If ``kept`` is None, only the count is updated.
        """
        if count > self._list_count:
            self._list_count = count
            self._list = kept or self._list
