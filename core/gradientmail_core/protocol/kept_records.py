"""The list of the merged models that a job keeps.

Created once and never changed::

    job/kept/{n:010d}       the whole list; the valid one with the highest n counts

A kept model is one version of each fragment, and needs no upload. The list also says what may be deleted. So a node
that keeps a version and one that wants to delete it create the same key, and the second learns of the first.
"""

from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.keys import JOB, MAX_ROUND
from gradientmail_core.protocol.numbered_records import find_newer_record
from gradientmail_core.protocol.records import Manifest
from gradientmail_core.protocol.strict_json import Count, Hex, Rejected, canonical_json, decode

KEPT = f"{JOB}kept/"
FORK_NODE = "gradientmail-fork"
"""The creator in the manifest of a run that begins with a kept model. It never joins."""
MAX_KEPT_BYTES = 2**24
MAX_KEPT_MODELS = 100_000
READS_OF_INVALID_LIST = 5
"""An answer may be damaged, and a node that skipped a valid list would drop the model that it added."""


@dataclass(frozen=True, slots=True)
class KeptModel:
    """An earlier merged model of a shared job that stays in the mailbox, for a save or an evaluation.

    Attributes:
        id: The number of the list that added the model.
        step: The step of the job that the model stands for.
        merged: How many steps it contains, which may differ a little from ``step``.
        versions: The version of each fragment that belongs to the model.
        starts: For each fragment, the full version from which it is loaded, by applying the changes since.
        is_saved: True if it is kept for the script's save interval, and False if it is held for an evaluation.
    """

    id: Count
    step: Count
    merged: Count
    versions: tuple[Count, ...]
    starts: tuple[Count, ...]
    is_saved: bool


@dataclass(frozen=True, slots=True)
class KeptList:
    """The record that lists a job's kept models, whose payloads cleanup must not delete.

    Attributes:
        nonce: Random hex that makes this attempt's bytes unique.
        floors: A version for each fragment. No model is added that needs an older version.
        best: The ids of the best models, by the evaluations up to ``scored_step``.
        scored_step: The step of the last evaluation that ``best`` takes into account.
    """

    run: Hex
    nonce: Hex
    floors: tuple[Count, ...]
    models: Annotated[tuple[KeptModel, ...], Meta(max_length=MAX_KEPT_MODELS)] = ()
    best: Annotated[tuple[Count, ...], Meta(max_length=MAX_KEPT_MODELS)] = ()
    scored_step: Count = 0

    def encode(self) -> bytes:
        return canonical_json(self)

    def find(self, id: int | None) -> KeptModel | None:
        """Return the kept model with this id; None if the list has none."""
        return next((model for model in self.models if model.id == id), None)

    @property
    def lasting(self) -> list[KeptModel]:
        """The saved and the best models, sorted by step. If a step has both, only its best model is included."""
        by_step = {model.step: model for model in self.models if model.is_saved}
        by_step |= {model.step: model for model in self.models if model.id in self.best}
        return [by_step[step] for step in sorted(by_step)]

    def needs(self, round: int) -> bool:
        """Return whether loading any of the kept models requires the payloads that this round has committed."""
        version, fragment = divmod(round, len(self.floors))
        return any(model.starts[fragment] <= version <= model.versions[fragment] for model in self.models)

    def frees(self, round: int) -> bool:
        """Return whether a round's payloads may be deleted, because no model of this list or a later one needs them.

        That holds if the round's version is below its fragment's floor, and no kept model needs it. It never holds for
        the initial parameters.
        """
        version, fragment = divmod(round, len(self.floors))
        return 0 < version < self.floors[fragment] and not self.needs(round)


def make_empty_list(manifest: Manifest) -> KeptList:
    """Return the list of kept models for a run that has stored none: no models, and all floors at version 0."""
    return KeptList(manifest.run, "", (0,) * len(manifest.plan))


def kept_key(number: int) -> str:
    """Return the mailbox key of a job's ``number``-th list of kept models, counted from 0."""
    return f"{KEPT}{number:010d}"


def parse_kept_list(body: bytes, run: str, fragments: int) -> KeptList | Rejected:
    """Parse a job's list of kept models; reject it if it is invalid or belongs to another run.

    Args:
        fragments: How many fragments the model has.
    """
    kept = decode(body, KeptList, MAX_KEPT_BYTES, run=run)
    if isinstance(kept, Rejected):
        return kept
    for versions in (kept.floors, *(model.versions for model in kept.models), *(model.starts for model in kept.models)):
        if len(versions) != fragments or max(versions) >= MAX_ROUND // fragments:
            return Rejected("floors, versions and starts must have one valid version for each fragment")
    return kept


async def find_newer_list(mailbox: Mailbox, manifest: Manifest, count: int) -> tuple[int, KeptList | None]:
    """Search the mailbox for a job's newest list of kept models, skipping the first ``count`` known lists.

    For n new lists this takes O(log n) requests. If the store misses one for a moment, the result is older.

    Returns:
        How many lists exist, and the newest valid one among the new ones; None if there is no such one.
    """
    return await find_newer_record(
        mailbox,
        kept_key,
        lambda body: parse_kept_list(body, manifest.run, len(manifest.plan)),
        count,
        MAX_KEPT_BYTES,
        READS_OF_INVALID_LIST,
    )


async def read_kept_list(mailbox: Mailbox, manifest: Manifest) -> KeptList:
    """Read a run's newest list of kept models from the mailbox; return an empty list if it has none."""
    newest = None
    if manifest.splits_work:
        _, newest = await find_newer_list(mailbox, manifest, 0)
    return newest or make_empty_list(manifest)
