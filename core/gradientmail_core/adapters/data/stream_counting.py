"""Counts the batches of a loader without a length, and undoes what reading has changed."""

import copy
import itertools
import logging
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from torch.utils.data import DataLoader, Dataset, Sampler

from gradientmail_core.adapters.data.loader_group import LoaderGroup
from gradientmail_core.adapters.data.random_states import (
    SEARCHED_ITEMS,
    find_own_generators,
    list_model_generators,
    list_python_generators,
    preserved,
)
from gradientmail_core.adapters.data.stream_source import fingerprint
from gradientmail_core.errors import ConfigurationError

logger = logging.getLogger("gradientmail")

COUNT_SECONDS: Final = 600.0
"""How long counting may take. Nothing else tells an endless stream from a long one."""
_REMEDY: Final = "Set max_steps instead of max_epochs, give an epoch's limit_train_batches, or pass split_work=False."


def count_batches(loader: Iterable[object], limit: int | None) -> int:
    """Count the batches of ``loader`` by reading it once, and undo the effects of reading as far as possible.

    It warns if the loader begins with another batch afterwards.

    Args:
        limit: Stop counting at this number; None for no limit.

    Raises:
        ConfigurationError: Counting takes too long, or uses the data up.
    """
    loaders = loader.loaders if isinstance(loader, LoaderGroup) else [loader]
    count = 0
    deadline = time.monotonic() + COUNT_SECONDS
    first_digests = [*map(_digest_first_batch, loaders)]
    with _undoing_reads(loaders):
        for _ in itertools.islice(loader, limit):
            count += 1
            if time.monotonic() > deadline:
                raise ConfigurationError(
                    f"The train loader has no length, and hasn't ended after {count:,} batches in "
                    f"{COUNT_SECONDS:.0f} s, so split_work can't tell how many steps its epochs have.",
                    _REMEDY,
                )

    # Check that each loader can be read from its start again.
    for member, digest_before in zip(loaders, first_digests, strict=True):
        digest_after = _digest_first_batch(member)
        if digest_after == digest_before:
            continue
        if digest_after is None or isinstance(member, Iterator):
            raise ConfigurationError(
                "The train loader has no length and can be read only once, so split_work can't count its batches.",
                _REMEDY,
            )
        logger.warning(
            "GradientMail: The train loader begins with another batch after it was counted. That is harmless if it is "
            "random. If it continues where it was, the counted batches aren't trained. %s",
            _REMEDY,
        )
    return count


def _digest_first_batch(loader: Iterable[object]) -> str | None:
    """Return a digest of the loader's first batch, or None if it has none. The effects of reading are undone."""
    with _undoing_reads([loader]):
        return next(map(fingerprint, loader), None)


@contextmanager
def _undoing_reads(loaders: Iterable[object]) -> Iterator[None]:
    """When the context ends, restore the random generators and the attributes of ``loaders``.

    That includes their datasets and samplers, and the contents of the plain containers that these have as attributes.
    """
    owners = list(loaders)
    seen = set[int]()
    generators = list_python_generators() + list_model_generators() + find_own_generators(owners)
    with preserved(generators), ExitStack() as stack:
        for owner in owners:  # the list grows meanwhile
            if id(owner) in seen:
                continue
            seen.add(id(owner))
            attributes = getattr(owner, "__dict__", {})
            for value in (attributes, *attributes.values()):
                if type(value) in (dict, set, list, deque):  # many streams shuffle their list of files in place
                    stack.callback(_refill, value, copy.copy(value))
                inner = value[:SEARCHED_ITEMS] if type(value) in (list, tuple) else [value]
                owners += [child for child in inner if isinstance(child, DataLoader | Dataset | Sampler)]
        yield


def _refill(container: Any, contents: Any) -> None:
    """Replace the items of a dict, set, list or deque by ``contents``, in place."""
    container.clear()
    if isinstance(container, dict | set):
        container.update(contents)
    else:
        container.extend(contents)
