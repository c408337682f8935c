"""Finds out whether a stream can be divided by shards, and whether this node has that of the run."""

from typing import Any

from gradientmail_core.adapters.data_loading.batch_source import Json
from gradientmail_core.adapters.data_loading.datasets_pipeline import NotDivisible, Pipeline
from gradientmail_core.adapters.data_loading.random_states import find_own_generators, list_data_generators, preserved
from gradientmail_core.adapters.data_loading.same_samples import OWN_DATA
from gradientmail_core.adapters.data_loading.sample_digests import ROUNDED, Digests, find_changed
from gradientmail_core.errors import RunMismatch
from gradientmail_core.protocol.records import digest

_PROBE_ERRORS = (AssertionError, AttributeError, LookupError, NameError, RuntimeError, TypeError, ValueError)
"""From another version of ``datasets``, or a function that needs a worker or more rows. Not from the network."""


def describe_stream(dataset: object) -> tuple[Pipeline, dict[str, Json]]:
    """Return the parts of ``dataset``, and what the nodes compare of it. Raises :class:`NotDivisible`."""
    generators, reads = list_data_generators(), []
    try:
        pipeline = Pipeline(dataset)
        names = pipeline.list_names()
        with preserved(generators + find_own_generators(dataset)):
            pipeline.choose_reading(0)
            for seed in range(2):
                for generator in generators:
                    generator.seed(seed)
                reads.append(pipeline.probe(names.index(min(names))))
    except _PROBE_ERRORS as error:
        raise NotDivisible(f"a single shard can't be read ({error!r})") from error
    (rows, samples), (rows_again, samples_again) = reads
    if rows != rows_again or len(samples.digests) != len(samples_again.digests):
        raise NotDivisible("its rows are random")
    pairs = zip(samples.digests, samples_again.digests, strict=True)
    random = {name for pair in pairs for name in find_changed(*pair)}

    def digest_files(first_rows: list[Digests]) -> str:
        return digest(repr((sorted(names), _drop_fractions(first_rows), pipeline.shards, pipeline.seeds)))

    return pipeline, {
        "files": digest_files(rows.digests),
        "content": digest_files(rows.drop_computed()),
        "order": digest(repr(names)),
        "samples": _drop_fractions(samples.digests),
        "random": sorted(random.union(samples.computed)),
    }


def is_same_stream(own: Any, first: Any, *, may_refuse: bool) -> bool:
    """Compare two results of :func:`describe_stream`. Raises :class:`RunMismatch` for files in another order."""
    has_same_files = own["files"] == first["files"] or own["content"] == first.get("content")  # older jobs have none
    if may_refuse and has_same_files and own["order"] != first["order"]:
        raise RunMismatch(
            "The order of the stream's files differs from the run's, so some samples would be trained twice, and "
            "others never.",
            f"Sort the list of files. If each machine has its own order on purpose, pass {OWN_DATA}.",
        )
    random = {*own["random"], *first["random"]}
    if not has_same_files or own["order"] != first["order"] or len(own["samples"]) != len(first["samples"]):
        return False
    return all(find_changed(*pair) <= random for pair in zip(own["samples"], first["samples"], strict=True))


def _drop_fractions(samples: list[Digests]) -> list[Digests]:
    """Machines may round them differently, and these are too few samples to allow for that."""
    return [
        {name: text for name, text in sorted(one.items()) if not text.startswith(ROUNDED)} or one for one in samples
    ]
