"""Turns the arguments of :meth:`Session.split` into a job."""

import itertools
import sys
from collections.abc import Iterable, Sequence, Sized
from dataclasses import dataclass, replace
from typing import Self, cast

from gradientmail_core.adapters.data.batch_source import BatchSource, Ranks
from gradientmail_core.adapters.data.stream_source import SequenceSource, StreamSource
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.utils.arithmetic import ceil_div


@dataclass(frozen=True, slots=True)
class LoopJob:
    """The job that a hand-written loop describes with the arguments of :meth:`Session.split`.

    Attributes:
        data: The script's loader, list, range or stream.
        batches: The batches in one epoch; None if the data has no length.
        accumulate: The batches in one optimizer step.
        job: The job's size, which all nodes must agree on.
        source: Reads the batches of any step.
    """

    data: Iterable[object]
    batches: int | None
    accumulate: int
    job: Job
    source: BatchSource

    @classmethod
    def open(
        cls, data: Iterable[object], epochs: int | None, steps: int | None, accumulate: int, processes: int
    ) -> Self:
        """Compute the job's length from the arguments of ``split``, and open the source of its batches.

        ``processes`` is the number of processes in this node. Raises :class:`ConfigurationError` if the arguments are
        invalid, or give the job no length.
        """
        batches, job = measure_job(data, epochs, steps, accumulate)
        source, samples = _open_source(data, batches, accumulate, job.steps, processes)
        return cls(data, batches, accumulate, replace(job, samples=samples), source)


def measure_job(
    data: Iterable[object], epochs: int | None, steps: int | None, accumulate: int
) -> tuple[int | None, Job]:
    """Return the batches in an epoch (None if ``data`` has no length), and the job that these arguments describe.

    Raises :class:`ConfigurationError` if the arguments are invalid, or give the job no length.
    """
    if isinstance(data, range) and steps is None and epochs is None:
        epochs = 1
    batches = _count_batches(data)
    # This rounds up, because an epoch's last step may have fewer batches.
    epoch_steps = ceil_div(batches, accumulate) if batches is not None and accumulate > 0 else 0
    steps = _count_steps(epochs, steps, accumulate, epoch_steps if batches is not None else None)
    return batches, Job(steps, epoch_steps)


def _count_batches(data: Iterable[object]) -> int | None:
    """Return ``len(data)``, at most ``sys.maxsize``; None if the data has no length."""
    try:
        return len(cast(Sized, data))
    except TypeError:
        return None
    except OverflowError:
        return sys.maxsize


def _count_steps(epochs: int | None, steps: int | None, accumulate: int, epoch_steps: int | None) -> int:
    """Return the optimizer steps of the whole job. If both ``epochs`` and ``steps`` are given, the shorter one counts.

    Args:
        epoch_steps: The steps in one epoch; None if the data has no length. Empty data gives a job of 0 steps.

    Raises:
        ConfigurationError: If a number is invalid, or if the job's length is unknown.
    """
    for name, value in (("epochs", epochs), ("steps", steps), ("accumulate", accumulate)):
        if value is not None and (type(value) is not int or value < 1):
            raise ConfigurationError(f"{name} is {value!r}.", "Use a whole number from 1.")
    if epoch_steps is None:
        if steps is None or epochs not in (None, 1):
            raise ConfigurationError(
                "The data has no length, so the job's length is unknown.",
                "Give its optimizer steps instead of epochs: session.split(data, steps=...).",
            )
        return steps
    if epochs is None and steps is None:
        raise ConfigurationError(
            "split() needs the length of the whole job.",
            "Call it once, before the loop over the epochs: loader = session.split(loader, epochs=3), or steps=1000.",
        )
    if not epoch_steps:
        return 0
    steps_of_epochs = epochs * epoch_steps if epochs else sys.maxsize
    return min(steps_of_epochs, steps or sys.maxsize)


def _open_source(
    data: Iterable[object], batches: int | None, accumulate: int, steps: int, processes: int
) -> tuple[BatchSource, int]:
    """Return the object that reads each step's batches from ``data``, and the dataset's samples (0 if unknown)."""
    if "torch" not in sys.modules:  # the core has to work without PyTorch
        if isinstance(data, Sequence):
            return SequenceSource(data, accumulate), 0
        return StreamSource(lambda _: itertools.islice(data, batches), accumulate, Ranks()), 0
    from gradientmail_core.adapters.data.loader_source import count_dataset, find_ranks, open_loader

    if isinstance(data, Sequence):
        return SequenceSource(data, accumulate, find_ranks(processes)), 0
    source = open_loader(data, batches=batches, accumulate=accumulate, steps=steps, ranks=find_ranks(processes))
    return source, count_dataset(data)
