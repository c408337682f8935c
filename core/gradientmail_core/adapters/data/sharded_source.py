"""The batches of a shared job's steps, from a ``DataLoader`` over a ``datasets.IterableDataset`` with shards.

A node alone reads the stream as the script does (``undivided_stream.py``). When another node joins, it stops taking
rows, and publishes how far it got: the *cut*. From that step on, the nodes read different shards
(``divided_stream.py``), and ``job/shard_division.py`` says which samples a step has.

Special cases (Data):

* A stream with ``shuffle(seed=)``, ``map``, ``filter`` or TRL's packing is divided. With ``take``, ``repeat``,
  interleaving and the like it isn't, and a warning says why. There is no warning for a subclass or wrapper of a stream,
  a counted or limited epoch, or one of several loaders.
* A divided stream has another order than on one machine, and needs a shuffle buffer for each open shard. After
  unfreezing, or from a checkpoint in a new mailbox, it may repeat samples.
* On a machine with several GPUs, rank 0 reads the stream for all of them, so give the loader workers.
"""

import itertools
import logging
from collections.abc import Iterable, Iterator
from typing import Any, Final

from gradientmail_core.adapters.data.batch_source import JobSteps, Json, Ranks, StepBatches
from gradientmail_core.adapters.data.datasets_pipeline import NotDivisible, Pipeline
from gradientmail_core.adapters.data.dealt_stream import TurnLoader
from gradientmail_core.adapters.data.divided_stream import DividedStream
from gradientmail_core.adapters.data.random_states import find_own_generators, list_data_generators, preserved
from gradientmail_core.adapters.data.same_samples import OWN_DATA
from gradientmail_core.adapters.data.sample_digests import ROUNDED, Digests, find_changed
from gradientmail_core.adapters.data.shard_readers import Samples
from gradientmail_core.adapters.data.stream_source import CATCH_UP_SECONDS, StreamSource
from gradientmail_core.adapters.data.torch_loader_copies import set_epoch, unwrap
from gradientmail_core.adapters.data.undivided_stream import Cut, UndividedStream
from gradientmail_core.adapters.torch.parameter_names import is_a
from gradientmail_core.errors import RunMismatch
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.strict_json import MAX_COUNT
from gradientmail_core.utils.arithmetic import ceil_div

logger = logging.getLogger("gradientmail")

MAX_WORKERS: Final = 256
"""The order before the cut depends on the first node's workers, so another node may have to start as many."""
_CUT: Final = "cut"
_BAD_RECORD: Final = (ValueError, TypeError, LookupError, AttributeError)

_PROBE_ERRORS = (AssertionError, AttributeError, LookupError, NameError, RuntimeError, TypeError, ValueError)
"""From another version of ``datasets``, or a function that needs a worker or more rows. Not from the network."""


def describe_stream(dataset: object) -> tuple[Pipeline, dict[str, Json]]:
    """Take a ``datasets.IterableDataset`` apart, and read its first rows to describe it for other nodes.

    All random generators stay as they were.

    Returns:
        The pipeline that reads single shards, and a JSON description with digests of the files, their order and the
        first samples. :func:`is_same_stream` compares two descriptions.

    Raises:
        NotDivisible: The stream can't be divided by its shards, or its rows are random.
    """
    generators = list_data_generators()
    reads = []
    try:
        pipeline = Pipeline(dataset)
        names = pipeline.list_names()
        with preserved(generators + find_own_generators(dataset)):
            pipeline.choose_reading(0)
            # Two reads with different seeds show which fields are random.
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
    random_fields = {name for pair in pairs for name in find_changed(*pair)}

    def digest_files(first_rows: list[Digests]) -> str:
        return digest(repr((sorted(names), _drop_fractions(first_rows), pipeline.shards, pipeline.seeds)))

    return pipeline, {
        "files": digest_files(rows.digests),
        "content": digest_files(rows.drop_computed()),
        "order": digest(repr(names)),
        "samples": _drop_fractions(samples.digests),
        "random": sorted(random_fields.union(samples.computed)),
    }


def is_same_stream(own: Any, first: Any, *, may_refuse: bool) -> bool:
    """Return whether two results of :func:`describe_stream` have the same files, file order and first samples.

    Fields that are random on either node aren't compared.

    Args:
        own: This node's description.
        first: The description by the job's first node.
        may_refuse: Raise :class:`RunMismatch` for the same files in another order, instead of returning False.
    """
    has_same_files = own["files"] == first["files"] or own["content"] == first.get("content")  # older jobs have none
    if may_refuse and has_same_files and own["order"] != first["order"]:
        raise RunMismatch(
            "The order of the stream's files differs from the run's, so some samples would be trained twice, and "
            "others never.",
            f"Sort the list of files. If each machine has its own order on purpose, pass {OWN_DATA}.",
        )
    random_fields = {*own["random"], *first["random"]}
    if not has_same_files or own["order"] != first["order"] or len(own["samples"]) != len(first["samples"]):
        return False
    return all(find_changed(*pair) <= random_fields for pair in zip(own["samples"], first["samples"], strict=True))


def _drop_fractions(samples: list[Digests]) -> list[Digests]:
    """Return each sample's digests without those of fields with fractions, unless the sample has only such fields.

    Machines may round fractions differently, and these are too few samples to allow for that.
    """
    return [
        {name: text for name, text in sorted(sample.items()) if not text.startswith(ROUNDED)} or sample
        for sample in samples
    ]


class ShardedSource(StreamSource):
    """Supplies a shared job's batches from a ``datasets.IterableDataset``, whose shards it divides among the nodes.

    While the node is alone, it reads the stream in the script's order. Once another node is there, they agree on a
    *cut*, after which each reads different shards. If the stream can't be divided, every node reads all of it.
    """

    def __init__(self, loader: Iterable[object], accumulate: int, ranks: Ranks) -> None:
        super().__init__(self._read_undivided, accumulate, ranks)
        self._loader = loader
        self._original: Any = unwrap(loader)
        self._is_dispatched = is_a(loader, "DataLoaderDispatcher")
        reads_for_all = self._is_dispatched and not any(
            vars(loader).get(option) for option in ("split_batches", "submesh_tp")
        )
        self._joined = ranks.size if reads_for_all else 1
        """How many batches of the PyTorch loader its wrapper reads for each one that it yields."""
        if isinstance(loader, TurnLoader):
            self._is_dispatched = True
            self._joined = loader.joined
        self._pipeline: Pipeline | None = None
        """Set by :meth:`check` if the nodes can divide the stream."""
        self._undivided: UndividedStream | None = None
        self._divided: DividedStream | None = None
        self._workers = 0
        """The number of loader workers of the job's first node."""
        self._job_steps = 0
        self._cut_step = 0
        """The first step whose samples come from the divided stream."""
        self._obstacle = ""
        """Why the stream can't be divided; empty if it can."""

    def check(self, described: Job, job: JobSteps) -> Job:
        """Find out whether the nodes can divide the stream, and return ``described`` unchanged.

        They can if this node's stream is divisible and equals the first node's. If the first node's is divisible and
        this one differs, this node reads its own stream, with a warning.

        Raises:
            RunMismatch: The files are the run's in another order, or the run's description is damaged.
        """
        pipeline = None
        description = None
        try:
            pipeline, description = describe_stream(self._original.dataset)
            if not pipeline.has_fixed_shards and (hasattr(self._loader, "set_epoch") or self._original.dataset.epoch):
                raise NotDivisible("its processes get other shards in each epoch")
        except NotDivisible as error:
            self._obstacle = str(error)
        self._obstacle = max(self._ranks.gather(self._obstacle))  # an obstacle in any process counts for all

        # Compare the stream of each process that reads with the first node's.
        streams = []
        if not self._obstacle:
            streams = self._ranks.gather(description)
            if self._is_dispatched:  # only rank 0 reads
                streams = streams[:1]
        shape = [self._original.batch_size, self._accumulate * self._joined]
        first: Any = job.agree("stream", {"streams": streams, "shape": shape, "workers": self._original.num_workers})
        try:
            if not first["streams"]:
                return described
            pairs = zip(streams, first["streams"], strict=False)
            is_same = all(is_same_stream(*pair, may_refuse=job.compares_data) for pair in pairs)
            is_same &= (len(streams), shape) == (len(first["streams"]), first["shape"])
            self._workers = min(_parse_count(first["workers"]), MAX_WORKERS)
            self._job_steps = described.steps
        except _BAD_RECORD as error:
            raise _make_record_error("description") from error

        if is_same:
            self._pipeline = pipeline
            self._undivided = self._open_undivided()
            self.depth = ceil_div(self._undivided.ahead, self._accumulate)
        else:
            self._use_own_stream(job)
        return described

    def catch_up(self, job: JobSteps) -> None:
        """Skip to the job's unclaimed steps if the stream can't be divided, and warn of that. Otherwise do nothing."""
        if self._pipeline is not None:
            return
        if self._obstacle and self._is_same_stream and job.find_progress().has_company and self._ranks.rank == 0:
            logger.warning("GradientMail: Each machine reads the whole stream, because %s.", self._obstacle)
        super().catch_up(job)

    def read(self, step: int, job: JobSteps) -> StepBatches:
        """Return this process's batches of ``step``. If another node has joined, the stream is divided first."""
        if self._pipeline is not None and self._divided is None:
            self._divide_unless_alone(step, job)
        if self._divided is None or step < self._cut_step:
            return super().read(step, job)
        self._rewind()  # releases the undivided stream
        return StepBatches(self._accumulate, self._divided.read(job))

    def close(self) -> None:
        """Release the workers and files of the undivided and the divided stream, and drop the cached batches."""
        super().close()
        if self._divided is not None:
            self._divided.close()

    def _rewind(self) -> None:
        """Close the undivided stream and release its workers. Reading it again begins at step 0."""
        super()._rewind()
        if self._undivided is not None:
            self._undivided.close()
        self._undivided = None

    def _read_undivided(self, lap: int) -> Iterator[object]:
        """Return the batches of pass number ``lap`` in the script's order. A divisible stream counts its rows."""
        if self._pipeline is None:
            set_epoch(self._loader, lap)
            return iter(self._loader)
        self._undivided = self._undivided or self._open_undivided()
        return self._undivided.read_pass(lap)

    def _open_undivided(self) -> UndividedStream:
        """Return a new reader of the stream in the script's order, with as many workers as the first node has."""
        assert self._pipeline is not None
        return UndividedStream(self._loader, self._pipeline, self._workers, self._joined)

    def _compare_first(self, batch: object, number: int, job: JobSteps) -> None:
        """Compare a pass's first batch with the first node's, unless :meth:`check` has compared the streams."""
        if self._pipeline is None and self._is_same_stream:
            super()._compare_first(batch, number, job)

    def _divide_unless_alone(self, step: int, job: JobSteps) -> None:
        """Switch to reading separate shards if the run has a cut already, or if another node has joined.

        The *cut* is the step from which the nodes divide the stream. Without one, this node reads up to the first step
        that it can give away, and proposes that. If another node is quicker, its cut is adopted.

        Args:
            step: The step that this node is about to train.
        """
        is_reading = self._step_batches is not None
        continues_in_order = is_reading and step == self._next_step
        if not continues_in_order and self._adopt_cut(job.look_up(_CUT)):
            return
        if not job.find_progress().has_company:
            # The batches that the loader begins can't be taken apart again, so their steps must be this node's.
            list(itertools.islice(job.upcoming(), self.depth + 1))
            if not job.find_progress().has_company:
                return

        # Read up to the cut, unless another node makes it first.
        undivided = self._undivided or self._open_undivided()
        self._undivided = undivided
        undivided.prepare_cut()
        cut_step = min(self._next_step + self.depth, self._job_steps) if is_reading else step
        while True:
            progress = job.find_progress()
            # A node with earlier steps is nearer to the cut, and makes it as soon as it sees this one.
            waits = not is_reading and bool((progress.elsewhere - progress.done) & StepSet.between(0, step))
            end_of_done_steps = progress.done.ranges[-1][1] if progress.done else 0
            cut_step = max(cut_step, end_of_done_steps)
            if not waits and self._read_until(cut_step, job, CATCH_UP_SECONDS):
                break
            if self._adopt_cut(job.look_up(_CUT, waits=waits)):
                return

        # Propose the cut. The samples in this node's buffers are only of use if its proposal counts.
        cut, leftover = undivided.cut()
        proposal: Json = {
            "step": cut_step,
            "cuts": self._ranks.gather([cut.lap, cut.batches, [*map(list, cut.rows.items())]]),
        }
        agreed = job.agree(_CUT, proposal)
        self._rewind()
        self._adopt_cut(agreed, leftover if agreed == proposal and cut.rows else None)

    def _adopt_cut(self, stored: Any, leftover: Samples | None = None) -> bool:
        """Set up the reading of separate shards from the run's cut, the step from which the stream is divided.

        Args:
            stored: The run's record of the cut; None if it has none yet.
            leftover: The samples that were in the stream's buffers, if this node has made the cut.

        Returns:
            False if ``stored`` is None.

        Raises:
            RunMismatch: The record is damaged.
        """
        if stored is None:
            return False
        assert self._pipeline is not None
        try:
            lap, batches, rows = stored["cuts"][0 if self._is_dispatched else self._ranks.rank]
            cut = Cut(_parse_count(lap), _parse_count(batches), {shard: _parse_count(count) for shard, count in rows})
            self._cut_step = _parse_count(stored["step"])
        except _BAD_RECORD as error:
            raise _make_record_error("division") from error
        self._divided = DividedStream(
            self._loader,
            self._pipeline,
            self._ranks,
            cut,
            leftover,
            lambda: self._open_undivided().repeat_cut(cut),
            accumulate=self._accumulate,
            joined=self._joined,
        )
        return True


def _parse_count(value: object) -> int:
    """Return ``value`` if it is a whole number from 0; otherwise raise :class:`ValueError`."""
    if type(value) is not int or not 0 <= value <= MAX_COUNT:
        raise ValueError("not a count")
    return value


def _make_record_error(subject: str) -> RunMismatch:
    """Return the error for a damaged record about the stream. ``subject`` names that record in the message."""
    return RunMismatch(f"The run's {subject} of the stream can't be read.", "For a new run, use another mailbox.")
