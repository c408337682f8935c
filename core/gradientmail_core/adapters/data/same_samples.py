"""Checks that an index means the same sample on all nodes, because they exchange only indices.

The first node publishes digests of some samples, the *probes*. A node whose samples differ is refused: some samples
would be trained twice and others never, or the model would learn a mix.

Special cases (Data):

* Only some samples are compared, so a few changed rows can be missed. A dataset that counts its reads also counts those
  for the comparison.
* Dropout, noise and augmentation differ in each step, even with one seed on all machines. Seed a ``torch.Generator`` of
  your own with ``session.data_seed(42)``.
"""

import itertools
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeAlias, cast

from gradientmail_core.adapters.data.batch_source import JobSteps, Json, Ranks
from gradientmail_core.adapters.data.random_states import (
    Generator,
    find_own_generators,
    list_data_generators,
    preserved,
)
from gradientmail_core.adapters.data.sample_digests import (
    ROUNDED,
    Digests,
    digest_fields,
    find_changed,
    find_computed,
)
from gradientmail_core.errors import RunMismatch

logger = logging.getLogger("gradientmail")

MIN_PROBES: Final = 16
"""A few samples are enough to show another order."""
MAX_PROBES: Final = 2048
"""More samples also show a few changed rows."""
PROBE_SECONDS = 0.5
"""How long a node reads probes beyond the minimum. That hardly delays the start."""
ROUNDING_SHARE: Final = 0.02
"""The share of the samples with fractions that may differ. It is many times what rounding explains."""
OWN_DATA: Final = "own_order=False (gradientmail run --no-own-order)"

Selection: TypeAlias = tuple[tuple[str, str], ...]
"""The names and digests of the fields of a sample that are compared."""
Run: TypeAlias = Callable[[Callable[[Sequence[object]], Any]], Any]
"""Calls a function with the dataset, in a process in which the script reads it."""


@dataclass(frozen=True, slots=True)
class Probes:
    """Digests of some samples of a dataset, which the nodes compare.

    Attributes:
        samples: The digests of each sample's fields, in the order of :func:`list_places`.
        random: The names of the fields that change from read to read, and so can't be compared.
    """

    samples: list[Digests]
    random: list[str]


_taken: Final = ContextVar[dict[int, tuple[object, Probes]]]("taken")
"""By a dataset's id, the dataset and its probes."""


@contextmanager
def probing_once() -> Iterator[None]:
    """Context in which each dataset is probed only once. A join needs the probes twice, and training waits for them."""
    token = _taken.set({})
    try:
        yield
    finally:
        _taken.reset(token)


def check_samples(
    dataset: Sequence[object], job: JobSteps, ranks: Ranks, run: Run | None = None, prefix: str = ""
) -> None:
    """Compare some samples of ``dataset`` with those that the first node has at the same indices.

    All processes must call this, and rank 0 reads. It only tells the user if the samples can't be compared, or if
    just floating-point fields differ. It does nothing unless ``job.compares_data``.

    Args:
        run: Calls a function with the dataset, such as in a worker process. By default, that happens in this process.
        prefix: Tells several datasets of a job apart.

    Raises:
        RunMismatch: The dataset has other samples, or has them at other indices.
    """
    if not job.compares_data or not len(dataset):
        return
    call: Run = run or (lambda work: work(dataset))

    # Compare the probes, index by index. The job's own check refuses other lengths.
    own_probes: Probes = ranks.run_on_rank_zero(lambda: call(take_probes))
    proposal: Json = {"samples": own_probes.samples, "random": own_probes.random}
    run_probes = _parse_probes(job.agree(f"{job.edition}{prefix}samples-{len(dataset)}", proposal))
    random_fields = {*own_probes.random, *run_probes.random}
    own_samples = [_select_fields(sample, random_fields) for sample in own_probes.samples]
    run_samples = [_select_fields(sample, random_fields) for sample in run_probes.samples]
    pairs = list(zip(list_places(len(dataset)), own_samples, run_samples, strict=False))
    changed = {place: set(here) ^ set(there) for place, here, there in pairs if here != there}

    # The samples are the same, apart from a few that are rounded differently.
    tolerated = 0.0
    if all(digest.startswith(ROUNDED) for fields in changed.values() for _, digest in fields):
        tolerated = ROUNDING_SHARE * len(pairs) + (1 if len(pairs) >= MIN_PROBES else 0)
    if len(changed) <= tolerated:
        is_comparable = any(own_samples) and any(run_samples)
        if ranks.rank == 0 and own_probes != run_probes and not is_comparable:
            logger.warning(
                "GradientMail: This node's samples can't be compared with the run's, because they are random or "
                "can't be read by number. Make sure that each machine has the same samples in the same order."
            )
        return

    # Only fields differ that another kind of GPU may have computed.
    names = {name for fields in changed.values() for name, _ in fields}
    computed: list[str] = ranks.run_on_rank_zero(lambda: call(partial(_find_computed, own_samples[: len(pairs)])))
    if names.issubset(computed):
        if ranks.rank == 0:
            logger.warning(
                "GradientMail: This node has the run's samples, but other floating-point values in the fields %s. "
                "That is harmless if another kind of GPU has computed them. Otherwise, check their preprocessing.",
                sorted(names),
            )
        return

    raise RunMismatch(
        f"This machine's dataset differs from the run's in {len(changed):,} of {len(pairs):,} compared samples, "
        f"such as number {min(changed):,}. They exchange only indices, so they wouldn't train the script's data.",
        "Build it in the same way everywhere: sort lists of files, and give shuffle() and train_test_split() a "
        "seed. For other random draws, call transformers.set_seed(0) or lightning.seed_everything(0) first. "
        f"If each machine has its own data on purpose, pass {OWN_DATA}.",
    )


def take_probes(dataset: Sequence[object]) -> Probes:
    """Return digests of samples from all over ``dataset``, and the fields that change from read to read.

    It reads for about ``PROBE_SECONDS``, and stops early if a sample can't be read or is wholly random. All random
    generators stay as they were.
    """
    taken = _taken.get({})
    if id(dataset) not in taken:
        taken[id(dataset)] = dataset, _read_probes(dataset)
    return taken[id(dataset)][1]


def _read_probes(dataset: Sequence[object]) -> Probes:
    samples = list[Digests]()
    random_fields = set[str]()
    deadline = time.monotonic() + PROBE_SECONDS
    generators = list_data_generators() + find_own_generators(dataset)
    with preserved(generators):
        places = itertools.islice(list_places(len(dataset)), MAX_PROBES)
        for sample, second_read in _digest_samples(dataset, generators, places, times=2):
            samples.append(sample)
            random_fields |= find_changed(sample, second_read)
            if random_fields.issuperset(sample) or (len(samples) >= MIN_PROBES and time.monotonic() > deadline):
                break
    return Probes(samples, sorted(random_fields))


def _find_computed(probes: Sequence[Selection], dataset: Sequence[object]) -> list[str]:
    """Return the names of the dataset's floating-point fields, whose values may depend on the kind of GPU.

    Returns no names unless the fields with text, tokens or raw pixels alone tell the ``probes`` apart.
    """
    places = itertools.islice(list_places(len(dataset)), min(len(probes), MIN_PROBES))
    with preserved(list_data_generators() + find_own_generators(dataset)):
        return find_computed((dataset[place] for place in places), [dict(probe) for probe in probes])


def _digest_samples(
    dataset: Sequence[object], generators: Sequence[Generator], places: Iterable[int], times: int
) -> Iterator[list[Digests]]:
    """Yield the digests of the sample at each of the indices ``places``: a list with one entry for each read.

    The ``generators`` get the same seed before each read, so that all nodes augment a sample alike, at whichever index.
    The iteration ends at the first sample that can't be read.

    Args:
        times: How often to digest each sample.
    """

    def read(place: int, seed: int) -> object:
        for generator in generators:
            generator.seed(seed)
        return dataset[place]

    for place in places:
        try:
            read(place, place % 2**32)  # a dataset may cache its first read, and would keep the same noise for all
            yield [digest_fields(read(place, 0)) for _ in range(times)]
        except Exception:  # its sampler may have other kinds of indices; training reports real errors
            logger.debug("Sample %d can't be compared.", place, exc_info=True)
            return


def list_places(length: int) -> Iterator[int]:
    """Return each index below ``length`` once, in a fixed order whose beginning is spread over the whole range."""
    # The golden ratio spreads the first indices evenly, however many are read. A coprime stride reaches all.
    golden_section = length * 618_034 // 10**6
    stride = next(candidate for candidate in itertools.count(golden_section) if math.gcd(candidate, length) == 1)
    return (number * stride % length for number in range(length))


def _select_fields(sample: Digests, ignored_fields: set[str]) -> Selection:
    """Return the pairs of field name and digest of a sample, sorted, without the ``ignored_fields``."""
    return tuple(sorted(item for item in sample.items() if item[0] not in ignored_fields))


def _parse_probes(stored: Json) -> Probes:
    """Return the probes that the first node has stored. Raises :class:`RunMismatch` if they are damaged."""
    match stored:
        case {"samples": list(samples), "random": list(random)} if all(type(sample) is dict for sample in samples):
            probes = Probes(cast("list[Digests]", samples), cast("list[str]", random))
            texts = itertools.chain(random, *(sample.values() for sample in probes.samples))
            if all(type(text) is str for text in texts):
                return probes
    raise RunMismatch("The run's digests of its samples can't be read.", "For a new run, use another mailbox.")
