"""Information about a store beyond its objects: its clock, its settings, and writes that were never finished."""

from dataclasses import dataclass
from typing import Protocol, runtime_checkable


@dataclass(frozen=True, slots=True)
class StoreInfo:
    """A store's clock and settings. Unknown ones are None, because many stores don't report them.

    Attributes:
        clock_offset: The store's clock minus this machine's, in seconds.
        versioned: Whether deleted objects are kept as old versions.
        old_versions_expire: Whether a rule deletes old versions.
        expiration_rules: Descriptions of the rules that delete or archive objects below the prefix.
        object_lock: Whether objects can't be deleted for some time.
        uploads_expire: Whether a rule aborts unfinished uploads.
    """

    clock_offset: float | None = None
    versioned: bool | None = None
    old_versions_expire: bool | None = None
    expiration_rules: tuple[str, ...] | None = None
    object_lock: bool | None = None
    uploads_expire: bool | None = None


@dataclass(frozen=True, slots=True)
class UnfinishedWrites:
    """Number and total bytes of writes that crashed processes left unfinished. Listings don't show them."""

    count: int = 0
    size: int = 0


@runtime_checkable
class SupportsUnfinishedWrites(Protocol):
    """A mailbox whose store keeps the parts of unfinished writes."""

    async def find_unfinished_writes(self, older_than: float, *, remove: bool) -> UnfinishedWrites:
        """Count the writes that were begun and never finished, and their bytes.

        Args:
            older_than: Count only writes that began at least this many seconds ago, by the store's clock.
            remove: Also delete them. A write that was still in progress then fails, and its writer starts it again.
        """
        ...


@runtime_checkable
class SupportsStoreInfo(Protocol):
    """A mailbox whose store reports its clock or settings."""

    async def read_store_info(self) -> StoreInfo: ...
