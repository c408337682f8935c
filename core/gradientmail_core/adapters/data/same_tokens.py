"""Checks that the datasets of two frameworks, PyTorch and MLX, contain the same tokens.

Their samples have other fields: mlx-lm has a pair of tokens and an offset, and a ``Trainer`` has ``input_ids``. One may
also cut or pad a row in its dataset, and the other only in the batch. So two rows are the same if one begins with the
other. The order of the rows doesn't matter, because each framework draws its own batches.
"""

import hashlib
import itertools
import logging
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, TypeAlias

from gradientmail_core.adapters.data.random_states import find_own_generators, list_data_generators, preserved
from gradientmail_core.adapters.data.same_samples import MIN_PROBES, PROBE_SECONDS, list_places

logger = logging.getLogger("gradientmail")

SEARCH_SECONDS: Final = 20.0
"""How long a node looks for the samples of another. It stays well below the timeouts of the other nodes."""
MAX_ROWS: Final = 128
"""If 3 % of a dataset's rows differ, a sample of this size finds one 49 times in 50."""
SHORTEST_PREFIX: Final = 8
"""Many unrelated texts begin with the same few tokens."""
MIN_EXPECTED_FINDS: Final = 8
"""A search that runs out of time counts only if equal data would have given at least this many matches."""

RowProbe: TypeAlias = dict[str, str]
"""The digests of some prefixes of a row of tokens, by their lengths. The last one is the whole row."""


def probe_tokens(dataset: Sequence[object]) -> list[RowProbe]:
    """Return digests of the tokens of some samples of ``dataset``, and of prefixes of these tokens.

    The list is empty unless the samples have tokens. All random generators stay as they were.
    """
    probes: list[RowProbe] = []
    deadline = time.monotonic() + PROBE_SECONDS
    with preserved(list_data_generators() + find_own_generators(dataset)):
        for row in _read_rows(dataset, itertools.islice(list_places(len(dataset)), MAX_ROWS)):
            doublings = (SHORTEST_PREFIX << power for power in range(len(row).bit_length()))
            # mlx-lm adds an end-of-text token, which a script for PyTorch may leave out.
            lengths = {length for length in (*doublings, len(row) - 1) if SHORTEST_PREFIX <= length < len(row)}
            probes.append({str(length): _digest(row[:length]) for length in sorted({*lengths, len(row)})})
            if len(probes) >= MIN_PROBES and time.monotonic() > deadline:
                break
    return _drop_common_prefixes(probes)


def count_missing_rows(probes: Sequence[RowProbe], dataset: Sequence[object]) -> int | None:
    """Estimate how many of the rows of tokens that ``probes`` describe aren't anywhere in ``dataset``.

    Args:
        probes: The result of :func:`probe_tokens` on another node.

    Returns:
        The estimate; None if there are no probes, or if too few rows can be read to tell.
    """
    with preserved(list_data_generators() + find_own_generators(dataset)):
        rows = list(_read_rows(dataset, itertools.islice(list_places(len(dataset)), len(probes))))
        if not probes or len(rows) < len(probes):
            return None
        missing = sum(not _matches(probe, row, {}) for probe, row in zip(probes, rows, strict=True))
        has_same_order = 2 * missing < len(probes)
        return missing if has_same_order else _search(probes, dataset)


def parse_probes(stored: object) -> list[RowProbe]:
    """Return a stored result of :func:`probe_tokens`, cut to ``MAX_ROWS``; an empty list if it is damaged."""

    def is_probe(probe: object) -> bool:
        # The limit keeps int() from refusing a length.
        return isinstance(probe, dict) and all(length.isdecimal() and len(length) < 10 for length in probe)

    return stored[:MAX_ROWS] if isinstance(stored, list) and all(map(is_probe, stored)) else []


def _search(probes: Sequence[RowProbe], dataset: Sequence[object]) -> int | None:
    """Search ``dataset`` for the rows that ``probes`` describe, and return how many of them are missing.

    If the search ends early, as after ``SEARCH_SECONDS``, the result is an estimate, or None if it has seen too little.
    """
    missing = list(probes)
    searched = 0
    deadline = time.monotonic() + SEARCH_SECONDS
    for row in _read_rows(dataset, list_places(len(dataset))):
        digests: dict[int, str] = {}
        missing = [probe for probe in missing if not _matches(probe, row, digests)]
        searched += 1
        if not missing or searched == len(dataset):
            return len(missing)
        if time.monotonic() > deadline:
            break

    # The search is incomplete. Compare its finds with those that equal data would have given.
    expected_finds = len(probes) * searched / len(dataset)
    finds = len(probes) - len(missing)
    if expected_finds < MIN_EXPECTED_FINDS:
        return None
    # Chance explains a smaller gap.
    return 0 if finds >= expected_finds / 4 else round(len(probes) * (1 - finds / expected_finds))


def _matches(probe: RowProbe, row: list[int], digests: dict[int, str]) -> bool:
    """Return whether a row of tokens begins like the row from which a probe was made.

    A probe has digests of several prefixes of its row. The longest one that fits into ``row`` is compared.

    Args:
        digests: Caches the digests of the row's prefixes by their lengths, for further probes.
    """
    length = max((length for length in map(int, probe) if length <= len(row)), default=None)
    if length is None:
        return False
    if length not in digests:
        digests[length] = _digest(row[:length])
    return digests[length] == probe.get(str(length))


def _drop_common_prefixes(probes: list[RowProbe]) -> list[RowProbe]:
    """Return the probes without the prefixes that different rows share. Each keeps the digest of its whole row.

    Otherwise a common system prompt would match any data.
    """
    distinct = {tuple(probe.values()) for probe in probes}
    uses = Counter(itertools.chain.from_iterable(distinct))
    kept = []
    for probe in probes:
        whole_row = [*probe.values()][-1]
        kept.append({length: digest for length, digest in probe.items() if uses[digest] == 1 or digest == whole_row})
    return kept


def _read_rows(dataset: Sequence[object], places: Iterable[int]) -> Iterator[list[int]]:
    """Yield the tokens of the samples at the indices ``places``, until a sample has none or can't be read."""
    for place in places:
        try:
            row = _find_tokens(dataset[place])
        except Exception:  # its sampler may have other kinds of indices; training reports real errors
            logger.debug("The tokens of sample %d can't be read.", place, exc_info=True)
            return
        if row is None:
            return
        yield row


def _find_tokens(sample: Any) -> list[int] | None:
    """Return a sample's tokens; None if it has none.

    These are a mapping's ``input_ids`` without padding, or else the sample's first field, or the sample itself.
    """
    if isinstance(sample, Mapping):
        tokens = _to_whole_numbers(sample.get("input_ids"))
        mask = _to_whole_numbers(sample.get("attention_mask"))
        return list(itertools.compress(tokens, mask)) if tokens and mask else tokens
    has_fields = isinstance(sample, tuple | list) and len(sample) > 0 and not isinstance(sample[0], int)
    return _to_whole_numbers(sample[0] if has_fields else sample)


def _to_whole_numbers(value: Any) -> list[int] | None:
    """Return a flat list, tuple, array or tensor of integers as a list; None for any other value."""
    if getattr(value, "ndim", None) == 1:
        value = value.tolist()
    is_row = isinstance(value, tuple | list) and all(isinstance(number, int) for number in value)
    return list(value) if is_row else None


def _digest(tokens: list[int]) -> str:
    """Return a hash of ``tokens`` with 12 hexadecimal digits."""
    return hashlib.sha256(repr(tokens).encode()).hexdigest()[:12]
