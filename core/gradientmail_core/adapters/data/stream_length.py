"""Checks that each pass over a stream has the batches with which its job was planned."""

import itertools
import logging
from collections.abc import Callable, Iterable, Iterator, Sized
from typing import TypeAlias, cast

from gradientmail_core.errors import ConfigurationError

logger = logging.getLogger("gradientmail")

ReadEpoch: TypeAlias = Callable[[Iterable[object], int, int], Iterator[object]]
"""Returns an epoch's batches, given the stream, the planned length and the epoch's number."""


def find_length(loader: object) -> int | None:
    """Return ``len(loader)``; None if it has no length."""
    try:
        return len(cast(Sized, loader))
    except (TypeError, NotImplementedError):
        return None


def read_whole(stream: Iterable[object], length: int, epoch: int) -> Iterator[object]:
    """Yield all batches of ``stream``, and raise :class:`ConfigurationError` unless there are exactly ``length``.

    ``epoch`` only appears in the message. An empty stream yields nothing, without an error.
    """
    end = object()
    # Like a trainer, this reads one batch ahead. Nobody asks for another one after the job's last.
    for count, (batch, following) in enumerate(itertools.pairwise(itertools.chain(stream, [end])), 1):
        if (following is end) != (count == length):
            raise _make_length_error(f"{count:,}" if following is end else "more", length, epoch)
        yield batch


def read_first(stream: Iterable[object], length: int, epoch: int) -> Iterator[object]:
    """Yield the first ``length`` batches of ``stream``, and raise :class:`ConfigurationError` if there are fewer."""
    count = 0
    for batch in itertools.islice(stream, length):
        count += 1
        yield batch
    if count < length:
        raise _make_length_error(f"{count:,}", length, epoch)


def read_up_to(stream: Iterable[object], length: int, epoch: int) -> Iterator[object]:
    """Yield the first ``length`` batches of ``stream``, and warn if it has some but fewer."""
    count = 0
    for batch in itertools.islice(stream, length):
        count += 1
        yield batch
    if 0 < count < length:
        logger.warning(
            "GradientMail: The job's epochs have %d batches, but pass %d over the data has only %d. The next pass "
            "fills the epoch, so that is longer than on one machine. Lower limit_train_batches, or leave it out.",
            length,
            epoch + 1,
            count,
        )


def _make_length_error(actual: str, length: int, epoch: int) -> ConfigurationError:
    return ConfigurationError(
        f"The job's epochs have {length:,} batches, but the data has {actual} in epoch {epoch}.",
        "Set limit_train_batches to a number that every epoch reaches, or pass split_work=False. Use another mailbox.",
    )
