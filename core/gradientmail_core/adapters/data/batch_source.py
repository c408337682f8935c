"""The interface between a shared job and its data.

In a shared job, several nodes divide the optimizer steps of one script among them. The job asks a :class:`BatchSource`
for the batches of each step that this node trains. The source reaches the other nodes through :class:`JobSteps`, and
the other processes of its own node through :class:`Ranks`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias, TypeVar

from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.shard_records import Dealt, Request
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.step_shape import StepShape
from gradientmail_core.utils.arithmetic import ceil_div

T = TypeVar("T")

Json: TypeAlias = "int | float | str | bool | Sequence[Json] | Mapping[str, Json] | None"


class Ranks:
    """This process's rank in its node, with collective operations among the node's processes.

    This base class is for a node with one process. ``loader_source.find_ranks`` returns a subclass for several.

    Attributes:
        rank: The number of this process, from 0.
        size: The number of processes in the node.
    """

    rank = 0
    size = 1

    def gather(self, value: T) -> list[T]:
        """Return the ``value`` of each process of the node, ordered by rank. All processes must call this."""
        return [value]

    def run_on_rank_zero(self, work: Callable[[], T]) -> T:
        """Run ``work`` on rank 0 only, and return its result on all ranks. All processes must call this."""
        return self.gather([work()] if self.rank == 0 else [])[0][0]


@dataclass(frozen=True, slots=True)
class StepBatches:
    """The batches of one optimizer step, for one process.

    Attributes:
        count: The number of batches. It is 0 if a sampler has fewer batches than it has announced.
        batches: The batches. They are loaded as the iterator is read.
    """

    count: int
    batches: Iterator[object]


@dataclass(frozen=True, slots=True)
class Progress:
    """This node's view of which steps of the shared job are finished or taken.

    Attributes:
        done: The steps that won't be trained again.
        elsewhere: The steps that other nodes are training.
        front: The step from which all remaining ones are unclaimed.
        has_company: Whether another node is in the run.
    """

    done: StepSet
    elsewhere: StepSet
    front: int
    has_company: bool


class JobSteps(Protocol):
    """The shared job as a :class:`BatchSource` sees it: this node's steps, and agreements with other nodes.

    ``session/driver/data.py`` implements it. The methods run on the training thread, and may wait for the store.
    All processes of a node must call them in the same order.
    """

    has_jumped: bool
    """Whether this node has ever trained a step out of sequence, as after skipping another node's step."""
    compares_data: bool
    """False with ``own_order=False``, where the script looks after each node's data and seeds itself."""
    edition: str
    """Begins the names of the first node's digests. It changes when the user continues the job with other data."""

    def upcoming(self) -> Iterator[int]:
        """Yield the step that is being trained, and then this node's later steps, for as long as it gets any.

        Reading on may claim further steps. Another node may take a step away after it was yielded.
        """

    def agree(self, name: str, proposal: Json) -> Json:
        """Propose a value under ``name``, and return the value that all nodes use: the first one proposed."""

    def agree_on_bytes(self, name: str, proposal: bytes) -> bytes:
        """Propose large, incompressible bytes under ``name``, and return the first proposal of any node.

        Only rank 0 gets the result. The other processes get empty bytes.
        """

    def look_up(self, name: str, *, waits: bool = False) -> Json:
        """Return the value that the nodes have agreed on under ``name``; None if no node has proposed one.

        Args:
            waits: Pause for a moment first, for callers that poll.
        """

    def deal(self, requests: Sequence[Request]) -> list[Dealt]:
        """Assign samples of a stream, whose shards the nodes divide, to the step that is being trained.

        Args:
            requests: One for each process of this node that reads the stream.

        Returns:
            For each request, the ranges of samples to read, and the first unmerged sample of each shard.
        """

    def find_progress(self) -> Progress:
        """Return which steps are done, which ones other nodes are training, and whether this node is alone."""

    def rest(self) -> bool:
        """Wait briefly without training: load new merges, and let no merge round wait for this node.

        Returns:
            False if the job is complete.
        """

    def warn(self, text: str) -> None:
        """Show a warning in this process's output, and on the terminal of a launcher. One process may call it alone."""


class BatchSource:
    """Base class that supplies the batches of any step of a shared job, the same ones on every node.

    A trainer's plugin or a plain loop creates the source. ``session/driver/data.py`` then calls it on the training
    thread, in all processes of the node: :meth:`follow` and :meth:`check` when the node joins, :meth:`catch_up` before
    it claims steps, :meth:`read` for each step, and :meth:`close` at the end.
    """

    depth = 0
    """How many steps the source prefetches beyond the one that is being trained."""
    shapes: tuple[StepShape, StepShape] | None = None
    """This machine's step shape (processes, batch size, accumulation), and the shape that it proposes for the job."""
    loads_in_step = False
    """Whether :meth:`read` loads only the step's own samples, and so needs the step's random numbers."""
    prefix = ""
    """The prefix of the names under which it compares its data, if the job's first node has another framework."""

    def follow(self, first: StepShape, job: JobSteps) -> "BatchSource":
        """Adopt the step shape of the job's ``first`` machine, and return the source to use from then on.

        That is this source or a replacement. Jobs of older releases have no stored shape, and don't call this.

        Raises:
            RunMismatch: The data can't be cut into such steps.
        """
        return self

    def check(self, described: Job, job: JobSteps) -> Job:
        """Compare this node's data with the run's, and return the description of the job to take part in.

        Args:
            described: The job as this node's script describes it. A source may adapt its length to the first node's.

        Raises:
            RunMismatch: The run has other data.
        """
        return described

    def call_with_dataset(self, work: Callable[[Sequence[object]], T]) -> T:
        """Return ``work(dataset)``. All processes of the node must call this.

        If the samples can't be read by index, ``work`` gets an empty sequence.
        """
        return work(())

    def continue_after(self, earlier: "BatchSource") -> None:
        """Take over the sample orders of the last epochs from the source of the job's ``earlier`` stage.

        A new stage begins when the script unfreezes layers, which may be in the middle of an epoch.
        """

    def catch_up(self, job: JobSteps) -> None:
        """Get ready for the steps that this node will claim. A stream skips to the job's unclaimed steps."""

    def read(self, step: int, job: JobSteps) -> StepBatches:
        """Return this process's batches of ``step``. The batches of the previous call must have been consumed."""
        raise NotImplementedError

    def close(self) -> None:
        """Release workers and files."""


def find_batches(step: int, batches: int, accumulate: int) -> range:
    """Return the positions of a step's batches within their epoch. An epoch's last step may have fewer.

    Args:
        step: The step, counted over all epochs.
        batches: The number of batches in an epoch.
        accumulate: The number of batches in a full step.
    """
    epoch_steps = ceil_div(batches, accumulate)
    first = (step % epoch_steps) * accumulate
    return range(first, min(first + accumulate, batches))
