"""Checks the models that a job keeps.

1. Every model of the newest list can be loaded, whatever was deleted meanwhile.
2. The list has its best models. A model leaves it only if it was released, or displaced by a newer saved one.
3. Old payloads are deleted, so the store's size doesn't grow with the length of the job.
"""

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence

from gradientmail_core.job.saving import find_saved_step
from gradientmail_core.node.rounds.commit_reader import VersionSource, load_version
from gradientmail_core.node.syncer.kept_models import SWEEP_SECONDS, SWEEP_VERSIONS
from gradientmail_core.protocol.kept_records import KeptList, KeptModel, kept_key, make_empty_list, parse_kept_list
from gradientmail_core.protocol.keys import BLOBS, commit_key, parse_blob_round
from gradientmail_core.protocol.strict_json import Rejected
from tests.simulator.deletion_checks import DeletionChecker
from tests.simulator.resource_checks import DELETION_RESUME_SECONDS

MISSED_SWEEPS = 4
"""How many sweeps (deletions of old versions) a payload may survive. One may lose its node, or list incompletely."""


class KeptChecker:
    """Checks that a job's kept models (earlier merged models that stay in the store) survive, and nothing else does.

    Args:
        write_times: The time of every object that was written so far. The caller keeps it up to date.
        deletions: Tells when nodes were joining, which postpones deletions.
    """

    def __init__(self, write_times: Mapping[str, float], deletions: DeletionChecker) -> None:
        self._write_times = write_times
        self._deletions = deletions
        self._lists_read = 0
        self._list: KeptList | None = None
        self._unneeded_since: dict[str, tuple[float, int]] = {}  # by key: the time, and fragment 0's version then
        self._loaded: dict[KeptModel, set[str]] = {}  # the payloads that each model may have been loaded from
        self._version = 0  # of fragment 0

    async def find_violations(self, sources: Sequence[VersionSource]) -> AsyncIterator[str]:
        """Yield a message for each kept model that was dropped or can't be loaded, and if old payloads aren't deleted.

        A run without a shared job keeps no models, so nothing is checked.

        Args:
            sources: A reader of the stored versions for each fragment.
        """
        if not sources or not sources[0].manifest.splits_work:
            return
        kept, violations = await self._read_new_lists(sources[0])
        keys = [entry.key async for entry in sources[0].mailbox.list(BLOBS)]
        for model in kept.models:
            if model in self._loaded and self._loaded[model].issubset(keys):
                continue
            # Loading takes time, and only the loss of a payload up to the model's versions can change the result.
            places = {key: divmod(parse_blob_round(key) or 0, len(sources)) for key in keys}
            self._loaded[model] = {
                key for key, (version, fragment) in places.items() if version <= model.versions[fragment]
            }
            for source, version in zip(sources, model.versions, strict=True):
                if isinstance(await load_version(source, version), Rejected):
                    violations.append(f"the kept model of step {model.step} has lost a payload")
        for violation in (*violations, *self._find_leaks(sources[0], kept, keys)):
            yield violation

    async def _read_new_lists(self, source: VersionSource) -> tuple[KeptList, list[str]]:
        """Read the lists of kept models that were stored since the last call.

        Returns:
            The newest list, and a message for each model that a list has dropped without a reason.
        """
        manifest = source.manifest
        violations = list[str]()
        kept = self._list or make_empty_list(manifest)
        while (body := await source.mailbox.get(kept_key(self._lists_read))) is not None:
            self._lists_read += 1
            newer = parse_kept_list(body, manifest.run, len(manifest.plan))
            if isinstance(newer, KeptList):
                violations += _find_dropped(kept, newer)
                kept = newer
                self._list = newer
        return kept, violations

    def _find_leaks(self, source: VersionSource, kept: KeptList, keys: Sequence[str]) -> Iterator[str]:
        """Yield one message if an old payload that no kept model needs has survived several rounds of cleanup.

        The count starts again when a node joins, because payloads are kept for joining nodes.
        """
        fragments = len(kept.floors)
        now = source.clock.now()
        full_every = source.manifest.algorithm["full_every"]
        assert isinstance(full_every, int)
        while commit_key((self._version + 1) * fragments, 0) in self._write_times:
            self._version += 1
        if self._deletions.earliest_join(now - DELETION_RESUME_SECONDS) <= now:
            self._unneeded_since.clear()

        for key in keys:
            round = parse_blob_round(key) or 0
            # Two full versions have followed by then, even if each took twice as long as usual.
            is_old = commit_key(round + 4 * full_every * fragments, 0) in self._write_times
            if round >= fragments and is_old and not kept.needs(round):
                since, version = self._unneeded_since.setdefault(key, (now, self._version))
                is_overdue_in_time = now > since + MISSED_SWEEPS * SWEEP_SECONDS
                is_overdue_in_versions = self._version > version + MISSED_SWEEPS * SWEEP_VERSIONS
                if is_overdue_in_time and is_overdue_in_versions:
                    yield "old payloads are not deleted"
                    return


def _find_dropped(before: KeptList, after: KeptList) -> Iterator[str]:
    """Yield a message for each model that a new list of kept models has wrongly lost, compared with the one before.

    The best models must stay. A saved model may only give way to a newer saved one, and a model that was held for an
    evaluation may only go after it was scored.
    """
    if any(after.find(id) is None for id in after.best):
        yield "the best model is not kept"
    has_newer_save = find_saved_step(after) > find_saved_step(before)
    for model in before.models:
        may_be_dropped = has_newer_save if model.is_saved else model.step <= after.scored_step
        if model not in after.models and not may_be_dropped:
            yield f"the model of step {model.step} was dropped from the list"
