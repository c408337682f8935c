"""Finds out whether this machine computes the same step as another, or as it would with whole batches.

Special cases (Models):

* The trial step has up to four samples, and fixed weights in place of the trained ones. A difference that only other
  samples show is missed, and so is one that a hook makes later.
* There is no trial step for streams, hand-written and Accelerate loops, mlx-lm, trainers that generate, Lightning's
  manual optimization or several loaders, sharded models, ``DataParallel``, or machines that resume from different
  checkpoints. These join on the other comparisons.
* In the trial step, your code runs once more, or a few times in 16 bits or if the results differ. Its attributes,
  buffers and random numbers are restored afterwards, and it prints and logs nothing through its trainer. Files that it
  writes stay.
"""

from dataclasses import asdict
from typing import Final, Protocol

from gradientmail_core.protocol.step_result import FLOAT32, Gap, StepResult, add_noise, measure_gap
from gradientmail_core.session.driver.session_job import OnLeader
from gradientmail_core.utils.arithmetic import ceil_div

SAMPLES: Final = 4
"""The batch of a trial step. It is the smallest in whose halves samples can still affect each other."""
MOST_PASSES: Final = 12
"""The passes that measure the spread of a step with unseeded draws. With one, a sound machine is often refused."""


class StepTrial(Protocol):
    """Runs the script's training step on fixed weights and samples, and leaves no trace. All processes call it."""

    @property
    def batch(self) -> int:
        """The most samples that this machine trains at once; 0 if its sampler decides that."""

    @property
    def is_halved(self) -> bool:
        """Whether this machine cuts the script's batches, because its memory is too small for them."""

    def run(self, samples: int, piece: int, *, seed: int = 0, nudge: float = 0.0) -> StepResult | None:
        """Return the result for a batch of ``samples``; None if the step fails, or can't be repeated.

        Args:
            piece: The most samples that are trained at once.
            seed: For the random numbers of the step and its data.
            nudge: The share by which some weights are moved, so that all that follows is rounded differently.
        """

    def trust_pieces(self) -> None:
        """Note that the pieces of a batch have proved to give the whole batch's gradient."""


class StepProof:
    """Makes this machine's trial steps, and compares their results. All processes call the methods in the same order.

    Args:
        job_batch: The samples in a batch of the job's first machine; 0 if its sampler decides that.

    Attributes:
        has_other_batches: Whether this machine divides a step's samples into other batches than the job does.
    """

    def __init__(self, on_leader: OnLeader, trial: StepTrial, job_batch: int) -> None:
        self._on_leader = on_leader
        self._trial = trial
        self._samples = min(SAMPLES, job_batch or SAMPLES)
        self.has_other_batches = trial.is_halved or trial.batch != job_batch

    def measure(self) -> StepResult | None:
        """Return this machine's result for the job's trial step; None if it has none."""
        return self._run(self._samples, self._choose_piece(self._samples))

    def add_noise(self, own: StepResult) -> StepResult:
        """Return the result of :meth:`measure` with its noise, if that is too large for another machine to ignore."""
        if own.precision == FLOAT32:
            return own
        nudged = self._run(self._samples, self._choose_piece(self._samples), nudge=own.precision)
        return own if nudged is None else add_noise(own, nudged)

    def compare(self, own: StepResult, first: StepResult) -> Gap | None:
        """Return the gap between the result of :meth:`measure` and another machine's; None if it proves nothing."""
        return self._compare(own, first, self._samples) if own.start == first.start else None

    def compare_with_halves(self) -> Gap | None:
        """Return the gap between the largest batch that fits here and its two halves; None if it proves nothing."""
        samples = min(self._samples, self._trial.batch or SAMPLES)
        whole = self._run(samples, samples) if samples > 1 else None
        halves = self._run(samples, self._choose_piece(samples)) if whole is not None else None
        return None if whole is None or halves is None else self._compare(halves, whole, samples)

    def trust_pieces(self) -> None:
        """Note that this machine's batches give the gradient of the job's."""
        self._trial.trust_pieces()

    def _compare(self, own: StepResult, other: StepResult, samples: int) -> Gap | None:
        """Return the gap between two results. A large one is examined with further passes, which may void it."""
        gap = measure_gap(own, other)
        if not gap.is_real:
            return gap

        # The step may amplify rounding, or draw random numbers that no seed fixes.
        piece = self._choose_piece(samples)
        previous = None
        gaps = []
        for _ in range(MOST_PASSES):
            if (nudged := self._run(samples, piece, nudge=own.precision)) is None:
                return None
            gaps.append(measure_gap(add_noise(own, nudged), other))
            repeats_itself = previous is not None and not measure_gap(previous, nudged).is_real
            if repeats_itself or not gaps[-1].is_real:
                break
            previous = nudged
        gap = min(gaps, key=lambda gap: gap.size / gap.tolerance)

        # One seed gives other numbers on another device, in another precision, or in other pieces.
        if gap.is_real and (own.device, own.precision, own.pieces) != (other.device, other.precision, other.pieces):
            reseeded = self._run(samples, piece, seed=1)
            if reseeded is None or measure_gap(own, reseeded).is_real:
                return None
        return gap

    def _choose_piece(self, samples: int) -> int:
        """Return the most samples to train at once. With other batches than the job's, the trial's batch is cut."""
        return min(ceil_div(samples, 2), self._trial.batch or samples) if self.has_other_batches else samples

    def _run(self, samples: int, piece: int, *, seed: int = 0, nudge: float = 0.0) -> StepResult | None:
        """Run the trial on all processes, and return the first one's result."""
        self._on_leader(lambda job: job.model.lend())
        result = self._trial.run(samples, piece, seed=seed, nudge=nudge)
        self._on_leader(lambda job: job.model.restore())
        return StepResult.parse(self._on_leader(lambda _: None if result is None else asdict(result)))
