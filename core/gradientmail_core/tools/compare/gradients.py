"""The main check: with the weights held still, each step of the job has the stock run's gradient."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from gradientmail_core.tools.compare.record import LAST, Event, Record, Runs, count_samples, find_all
from gradientmail_core.tools.compare.row import REPORT, Row

TOLERANCE: Final = 1e-4
"""The allowed difference, relative to a gradient's norm. A CPU repeats its results, apart from the order of sums."""
ROUGH_TOLERANCE: Final = 5e-3
"""For GPUs and fp16: about one rounding in bf16. A second stock run shows whether a model needs more."""
NOISE_FACTOR: Final = 3.0
"""A shared step may differ by this factor times the largest difference between two stock runs."""
MOST_NOISE: Final = 0.03
"""Two stock runs that differ by more than this draw different random numbers.

A tolerance that allowed for that would pass real faults.
"""
LEAST_PROVEN: Final = 0.5
"""The share of the steps that must be equal and not zero. GRPO has a zero gradient whenever its rewards tie."""

GO_BY_STEP: Final = "Compute it from the trainer's step or loader.position, or train this script on one machine."
HAND_OVER_STATE: Final = "Or hand the object that keeps it to split(..., state=[teacher])."


@dataclass(frozen=True, slots=True)
class Step:
    """The samples and gradients of one optimizer step, as recorded by a machine's rank 0.

    Attributes:
        machine: The machine's name.
        number: The step that the trainer's counter showed.
        is_shifted: Whether the batches belong to another step than ``number``.
        samples: The checksums of the trained samples.
        gradients: One ``gradient`` event for each optimizer that stepped.
        has_overflow: Whether fp16 loss scaling skipped the step.
    """

    machine: str
    number: int
    is_shifted: bool
    samples: tuple[int, ...] = ()
    gradients: tuple[Event, ...] = ()
    has_overflow: bool = False

    @property
    def sketch(self) -> list[float]:
        """The random projections of all gradients of this step, concatenated."""
        return [value for gradient in self.gradients for value in gradient.sketch]

    @property
    def has_usable_gradient(self) -> bool:
        """Whether the gradient is finite and not zero. Only then does an equal gradient prove anything."""
        return 0 < math.hypot(*self.sketch) < math.inf


def check_gradients(runs: Runs, batches: int = 0) -> Row:
    """Check that each step of the shared run has the stock run's gradient, with the weights held still.

    Args:
        runs: The still runs of one training.
        batches: The number of batches in the stock run whose weights moved. If the script's own early stopping has
            ended the still run sooner, the missing steps count as unproven.
    """
    stock = {step.number: step for step in list_steps(runs.stock)}
    shared = sorted((step for record in runs.shared for step in list_steps(record)), key=lambda step: step.number)
    expected = [step for step in stock.values() if step.gradients]
    step_count = max(len(expected), round(len(expected) * batches / max(len(runs.stock.find("batch")), 1)))
    row = Row("gradients", f"{step_count} steps", "")
    if not expected:
        return row.doubt("No optimizer of PyTorch or MLX has made a step.", "Use one for the comparison.")

    # The tolerance depends on the device, and on how much a second stock run differs from the first.
    tolerance = ROUGH_TOLERANCE if any(event.is_rough for event in runs.stock.find("gradient")) else TOLERANCE
    control_steps = list_steps(runs.control) if runs.control else []
    noise = max((measure_distance(step, stock.get(step.number)) for step in control_steps), default=0.0)
    if noise <= MOST_NOISE:
        tolerance = max(tolerance, NOISE_FACTOR * noise)

    # Steps from before the stock run's checkpoint are dropped when the machine with that checkpoint arrives.
    comparable = [step for step in shared if not step.is_shifted and step.number >= min(stock)]
    gaps = len(find_all(runs.shared, "gap"))
    if any(end.is_early for end in runs.stock.find("end")):  # the machines are at other steps when they hear of it
        comparable = [step for step in comparable if step.number <= max(stock)]
        gaps = step_count

    wrong = [step for step in comparable if measure_distance(step, stock.get(step.number)) > tolerance]
    if wrong:
        return _explain_wrong_steps(replace(row, shared=f"{len(wrong)} others"), wrong, stock, runs, noise)
    return _check_coverage(row, expected, shared, step_count, gaps, tolerance)


def list_steps(record: Record) -> list[Step]:
    """Group the events of a machine's rank 0 into optimizer steps.

    A last step that was cut short because the machine was stopped is left out.
    """
    steps: list[Step] = []
    step_key = None
    for event in record.events:
        if event.rank:
            continue
        if event.kind == "batch":
            if step_key != (event.step, event.shift) or steps[-1].has_overflow:
                step_key = (event.step, event.shift)
                steps.append(Step(record.name, event.step, bool(event.shift)))
            steps[-1] = replace(steps[-1], samples=(*steps[-1].samples, *event.samples))
        elif event.kind == "gradient" and steps:
            steps[-1] = replace(steps[-1], gradients=(*steps[-1].gradients, event))
        elif event.kind == "overflow" and steps:
            steps[-1] = replace(steps[-1], has_overflow=True)

    is_cut = record.is_replaced and steps and not steps[-1].gradients
    return steps[:-1] if is_cut else steps


def measure_distance(step: Step, expected: Step | None) -> float:
    """Return the relative difference between two steps' gradients, or between their norms before clipping if larger.

    It is 0 if either step overflowed in fp16. It is infinite if ``expected`` is None, or has another number of
    gradients.
    """
    if expected is not None and (step.has_overflow or expected.has_overflow):
        return 0.0
    if expected is None or len(step.gradients) != len(expected.gradients):
        return math.inf
    distances = [_relative_distance(step.sketch, expected.sketch)]
    for gradient, expected_gradient in zip(step.gradients, expected.gradients, strict=True):
        if gradient.unclipped is not None and expected_gradient.unclipped is not None:
            distances.append(_relative_distance([gradient.unclipped], [expected_gradient.unclipped]))
    return max(distances)


def _relative_distance(first: Sequence[float], second: Sequence[float]) -> float:
    """Return the Euclidean distance of two vectors, divided by the larger norm.

    It is 0 if neither vector is finite, and infinite if only one is.
    """
    lengths = [math.hypot(*first), math.hypot(*second)]
    if not all(map(math.isfinite, lengths)):
        return math.inf if any(map(math.isfinite, lengths)) else 0.0
    return math.dist(first, second) / (max(lengths) or 1)


def _explain_wrong_steps(row: Row, wrong: Sequence[Step], stock: dict[int, Step], runs: Runs, noise: float) -> Row:
    """Return ``row`` with the likely cause of the steps whose gradients differ from the stock run's.

    The verdict is "can't judge" if the cause keeps the comparison from working, as an unseeded generator does.
    Otherwise it is "differs".

    Args:
        wrong: The shared run's steps that differ, in order.
        stock: The stock run's steps, by number.
        noise: The largest relative difference between two stock runs.
    """
    first = wrong[0]
    if noise > MOST_NOISE:
        reason = "Even two stock runs have other gradients, although the global random generators are seeded."
        return row.doubt(reason, "Seed your own generators, and let nothing depend on the time.", first.number)
    if any(event.has_moved for event in runs.stock.find("gradient")):
        reason = "The script changes trained weights outside of the optimizer's step, so they can't be held still."
        remedy = "Check that this code remembers nothing from earlier steps. Then turn it off to compare the rest."
        return row.doubt(reason, remedy, first.number)

    for step in wrong:
        if step.number not in stock:
            return row.reject(f"Machine '{step.machine}' makes a step that the stock run lacks.", REPORT, step.number)
        if step.samples == stock[step.number].samples:
            distance = measure_distance(step, stock[step.number])
            effect = f"its gradient is off by {100 * distance:.2g} %" if distance < 0.99 else "makes another update"
            if {other.machine for other in wrong} == {LAST}:
                return row.reject(
                    f"Machine '{LAST}', which joins near the end, has the stock run's batch, but {effect}. So it has "
                    "missed something that the script does once, as under `if epoch == 8`.",
                    "Test `epoch >= 8` instead, and likewise for a step.",
                    step.number,
                )
            return row.reject(
                f"Machine '{step.machine}' has the stock run's batch, but {effect}. So the step uses something that "
                "earlier steps have left, such as a counter, a memory bank, a teacher or a generator of your own.",
                f"{GO_BY_STEP} {HAND_OVER_STATE}" if runs.stock.find("loop") else GO_BY_STEP,
                step.number,
            )

    # All wrong steps have other batches than the stock run.
    if min(stock) > 1:
        reason = "The stock run resumes with other batches. Lightning, for example, repeats the first of an epoch."
        return row.doubt(reason, "Compare without the checkpoint.", first.number)
    has_same_sizes = all(len(step.samples) == len(stock[step.number].samples) for step in wrong)
    if has_same_sizes and _is_reordered(count_samples([runs.stock]), _count_samples_once(runs.shared)):
        reason = "The batches have another order, so the sampler or dataset remembers its earlier epochs."
        remedy = "That is harmless if it only shuffles one list again, but not if it goes by this machine's losses."
        return row.doubt(reason, remedy, first.number)
    return row.reject(
        f"Machine '{first.machine}' gets another batch than the stock run. So the dataset, sampler or collator uses "
        "something that differs between machines, such as a count of its calls.",
        "Make a batch depend only on its indices, the epoch and the global random generators.",
        first.number,
    )


def _count_samples_once(shared: Sequence[Record]) -> Counter[int]:
    """Count the machines' samples. A step that a replacement has trained again counts only there."""
    batches = [(record.name, batch) for record in shared for batch in record.find("batch")]
    owners = {(batch.step, batch.shift): name for name, batch in batches}
    return Counter(
        sample for name, batch in batches if owners[batch.step, batch.shift] == name for sample in batch.samples
    )


def _is_reordered(expected: Counter[int], seen: Counter[int]) -> bool:
    """Return whether the ``seen`` counts of samples could come from the ``expected`` ones in another order.

    That requires that no sample is new, and none occurs more often than the most frequent expected one.
    """
    return seen.keys() <= expected.keys() and max(seen.values(), default=0) <= max(expected.values(), default=0)


def _check_coverage(
    row: Row, expected: Sequence[Step], shared: Sequence[Step], step_count: int, gaps: int, tolerance: float
) -> Row:
    """Check that the shared run has trained all steps, and that enough of them prove anything.

    It is called when no gradient differs. Returns ``row`` with the number of equal steps and the verdict.

    Args:
        expected: The stock run's steps that have a gradient.
        shared: The steps of all machines.
        step_count: The steps of the whole training, including any that early stopping has cut off.
        gaps: The number of steps that may be missing without a fault.
        tolerance: The relative difference up to which gradients are equal.
    """
    trained = [step for step in shared if step.gradients and not step.has_overflow]
    equal = {step.number for step in trained if not step.is_shifted}
    may_miss = gaps + sum(step.has_overflow for step in shared)
    # Each machine's last step gets the job's last number. Its gradient may rightly depend on that.
    for step in trained:
        if step.is_shifted:
            matches = {other.number for other in expected if measure_distance(step, other) <= tolerance}
            if matches <= equal:
                may_miss += 1
            else:
                equal.add(min(matches - equal))

    missing = [step for step in expected if step.number not in equal]
    proven = sum(step.has_usable_gradient for step in expected if step.number in equal)
    unproven = f", {step_count - proven} unproven" if proven < step_count else ""
    row = replace(row, shared=f"{proven} equal{unproven}")
    if len(missing) > may_miss:
        return row.reject(f"No machine has trained {len(missing) - may_miss} of the steps.", REPORT, missing[0].number)

    unusable = sum(not step.has_usable_gradient for step in expected)
    if unusable > LEAST_PROVEN * len(expected):
        reason = f"At the initial weights, {unusable} gradients are all zero or not finite, which proves nothing."
        return row.doubt(reason, "Begin with a model that has a gradient, such as a checkpoint of this training.")
    if proven < LEAST_PROVEN * step_count and len(expected) < step_count:
        reason = f"The scores of still weights don't improve, so the script has stopped after {len(expected)} steps."
        return row.doubt(reason, "Raise its patience for the comparison.")
    if proven < LEAST_PROVEN * step_count:
        return row.doubt("Too few steps could be compared.", "Give the training about 60 steps.")
    return row
