"""Compares the records of the shared run with those of the stock run, and returns the rows of the table."""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Final

from gradientmail_core.tools.compare.file_checks import check_best, check_files, find_unnamed_best
from gradientmail_core.tools.compare.final_files import check_final_files
from gradientmail_core.tools.compare.gradients import check_gradients
from gradientmail_core.tools.compare.loss_checks import check_loss, check_scores
from gradientmail_core.tools.compare.printed_means import find_partial_sum
from gradientmail_core.tools.compare.record import (
    LAST,
    LATECOMER,
    Event,
    Record,
    Runs,
    are_close,
    count_samples,
    find_all,
)
from gradientmail_core.tools.compare.row import OWN_COUNTER, REPORT, STOPPED, Row

KILLED: Final = -9
"""The exit code of a process that got SIGKILL."""
RATE_FACTOR: Final = 1.25
"""A shared counter may be off by a few steps, which changes the sum of a short schedule by less than this."""
COUNTED_AFTER_KILL: Final = 3
"""The schedule counts a killed machine's claimed steps: about this many, unless the job logs more."""
LEAST_AVERAGED: Final = 0.9
"""The share of its updates that a moving average must get. Without another machine's steps, it gets about half."""
DISTINCT_SPREAD: Final = 3.0
"""If samples are drawn at random, the number of distinct ones varies by less than this times its square root."""
TWIN_SHARE: Final = 0.1
"""The share of batches that may repeat. Machines that draw alike repeat about a third; chance and fp16 only a few."""


def judge(moving: Runs, still: Runs | str) -> list[Row]:
    """Compare a command's shared runs with its stock runs, and return all rows of the result table.

    If a machine has failed, only the rows up to that failure are judged.

    Args:
        moving: The runs in which the weights train as usual.
        still: The runs with the weights held still, or a text that says why there are none.
    """
    latecomer_rows = [_check_latecomer(record, moving) for record in moving.shared if record.name == LATECOMER]
    moving = moving.drop_failed_latecomer()
    rows = check_ends(moving)
    if rows[-1].reason:
        return [*rows, Row.skip("all other rows", "the run has failed")]
    if isinstance(still, Runs):
        still_end = check_ends(still)[-1]
        if still_end.reason:
            still = f"{still_end.reason} {still_end.remedy}"
    if isinstance(still, str):
        rows.append(Row("gradients", "", "").doubt("The run with still weights didn't finish.", still))

    # The rows of each training in the script.
    moving = moving.align()
    trainings = moving.split()
    still_trainings = still.align().split() if isinstance(still, Runs) else []
    for number, (runs, still_runs) in enumerate(zip_longest(trainings, still_trainings), 1):
        suffix = f", training {number}" if len(trainings) > 1 else ""
        rows += [replace(row, name=row.name + suffix) for row in _check_training(runs, still_runs)]

    # The rows of the whole script.
    sharing = _check_sharing(moving.shared)
    unnamed_best = None
    if isinstance(still, Runs):
        still_sharing = _check_sharing(still.shared)
        if still_sharing.reason:
            sharing = still_sharing
        unnamed_best = find_unnamed_best(moving.stock, still.stock)
    if partial_sum := find_partial_sum(moving):
        rows.append(partial_sum)
    rows += [unnamed_best or check_best(moving), check_final_files(moving), check_files(moving)]
    return [*rows, *latecomer_rows, sharing, _check_merges(moving.shared)]


def check_ends(runs: Runs) -> list[Row]:
    """Check that the shared run's machines exited cleanly, and finished the same trainings as the stock run.

    Returns:
        The row of the exit codes and, unless that fails, the row of the trainings. If the last row has a ``reason``,
        nothing else can be judged.
    """
    exits = _check_exits(runs)
    return [exits] if exits.reason else [exits, _check_finished_trainings(runs)]


def _check_training(moving: Runs, still: Runs | None) -> Iterator[Row]:
    """Yield the table's rows for one training: gradients, steps, samples, rates, evaluations, weights and losses.

    Without ``still`` runs, the gradients aren't checked.
    """
    if still is not None:
        yield check_gradients(still, len(moving.stock.find("batch")))
    yield _check_steps(moving)
    if overflows := _check_overflows(moving):
        yield overflows
    yield _check_samples(moving)
    yield _check_rates(moving, still)
    for check in (_check_evaluations, _check_average, _check_weights):
        yield check(moving)
    yield check_loss(moving, still)
    yield check_scores(moving)


def _check_exits(runs: Runs) -> Row:
    """Check that no machine of the shared run hung, and that all exited with 0, except one that was replaced."""
    row = Row("exit codes", "0", _join("replaced" if record.is_replaced else record.code for record in runs.shared))
    crashed = [record for record in runs.survivors if record.code]
    hung = [record for record in runs.shared if record.code is None]
    if not crashed and not hung:
        return row

    failed = (crashed or hung)[0]
    step = max((batch.step for batch in failed.find("batch")), default=0)
    problem = f"exits with {failed.code}" if failed.code else "hangs"
    remedy = failed.explain_failure()
    if failed.code == KILLED or re.search("out of memory|already in use", failed.output):
        remedy = f"If two nodes don't fit on this computer, pass --take-turns. {remedy}"
    return row.reject(f"Machine '{failed.name}' {problem}.", remedy, step)


def _check_latecomer(latecomer: Record, runs: Runs) -> Row:
    """Check that the machine that started after the end, on an empty disk, has exited with 0."""
    row = Row("start after the end", "", "hangs" if latecomer.code is None else f"exits with {latecomer.code}")
    if latecomer.code == 0:
        return row
    remedy = "It trains nothing, so the code after the training must do without what the steps set or save."
    if runs.stock.find("loop"):
        remedy += " Or name that in split(), with best=, keep= or state=."
    return row.reject(f"Machine '{LATECOMER}' {row.shared}. {latecomer.explain_failure()}", f"\n\n{remedy}")


def _check_finished_trainings(runs: Runs) -> Row:
    """Check that each machine that wasn't replaced has finished the same trainings as the stock run."""
    expected = [end.training for end in runs.stock.find("end")]
    ended = [[end.training for end in record.find("end")] for record in runs.survivors]
    row = Row("trainings", str(len(expected)), _join(map(len, ended)))
    for record, numbers in zip(runs.survivors, ended, strict=True):
        if numbers != expected:
            return row.reject(
                f"Machine '{record.name}' has finished other trainings.", f"Its last output:\n\n{record.output}"
            )
    return row


def _check_sharing(shared: Sequence[Record]) -> Row:
    """Check that every machine, including the late one, has trained a batch. Otherwise the row can't be judged.

    The machines that start at the end or after it don't count.
    """
    shared = [record for record in shared if record.name not in (LAST, LATECOMER)]
    count = sum(bool(record.find("batch")) for record in shared)
    row = Row("machines that trained", "1", str(count))
    if count < len(shared) or shared[-1].name != "late":
        return row.doubt("The training ended before all machines took part.", "Give it about 60 steps.")
    return row


def _check_merges(shared: Sequence[Record]) -> Row:
    """Return the row that counts the merges with updates of several machines. Without any, it is "not tried"."""
    name = "merges of two machines"
    count = len(find_all(shared, "merge"))
    return Row(name, "", str(count)) if count else Row.skip(name)


# -- each training ---------------------------------------------------------------------------------------------


def _check_steps(runs: Runs) -> Row:
    """Check that the machines together made the stock run's number of optimizer steps, and ended at its last step.

    A replaced machine's lost steps may be trained again. Early stopping at another step can't be judged.
    """
    # A step that fp16 has skipped is like one of a killed machine: it may be trained again, or not.
    expected, *step_counts = (
        len(record.find("update")) + len(record.find("overflow")) for record in (runs.stock, *runs.shared)
    )
    total = sum(step_counts)
    row = Row("optimizer steps", str(expected), _join(step_counts, " + "))
    last_step = runs.stock.find("end")[0].step
    end_steps = [end.step for end in find_all(runs.survivors, "end")]

    if not expected:
        return row.doubt("No optimizer of PyTorch or MLX was seen.", "Use one for the comparison.")
    if total and len(set(end_steps)) == 1 and runs.is_stopped:
        is_same_stop = end_steps[0] == last_step and total >= expected  # steps after the stop are taken back
        return row if is_same_stop else row.doubt(*STOPPED, min(last_step, *end_steps))
    if set(end_steps) != {last_step}:
        reason = f"The machines end at step {_join(end_steps)}, instead of {last_step}."
        remedy = "Set the length with the trainer's steps or epochs, because another stop ends only one machine."
        return row.reject(reason, remedy, min(last_step, *end_steps))
    if not len(find_all(runs.survivors, "update")) <= expected <= total:
        remedy = "Check the conditions under which your script skips a batch or a step."
        if any(len(record.find("update")) >= expected for record in runs.survivors):
            remedy = "Leave split_work on, and give each training process a command of its own."
        return row.reject(f"The machines made {total} steps, instead of {expected}.", remedy)
    return row


def _check_overflows(runs: Runs) -> Row | None:
    """Return a row with the number of steps that fp16 loss scaling has skipped, or None if no run has any.

    The row can't be judged if a machine has skipped all its steps.
    """
    expected, *skipped = (len(record.find("overflow")) for record in (runs.stock, *runs.shared))
    if not expected and not any(skipped):
        return None
    row = Row("of those, skipped by fp16", str(expected), _join(skipped, " + "), "shown")
    if any(record.find("overflow") and not record.find("update") for record in (runs.stock, *runs.shared)):
        return row.doubt("A machine has skipped all its steps.", "Compare more steps, or without fp16.")
    return row


def _check_samples(runs: Runs) -> Row:
    """Check that the machines together trained about as many distinct samples as the stock run.

    This looks at the moving runs. Unlike the still ones, they use the job's own seeds and divide streams, and either
    could repeat samples.
    """
    expected = count_samples([runs.stock])
    seen = count_samples(runs.shared)
    row = Row(
        "samples", str(expected.total()), _join((count_samples([record]).total() for record in runs.shared), " + ")
    )
    if not expected:
        return Row.skip(row.name)

    spread = DISTINCT_SPREAD * math.sqrt(len(expected))
    surplus = seen.total() - expected.total()  # lost steps, or another early stop
    lacking = len(expected) + min(surplus, 0) - len(seen)
    # In a small dataset, equal draws on two machines show more clearly in whole batches.
    extra_repeats = _count_repeated_batches(runs.survivors) - 2 * _count_repeated_batches([runs.stock])
    repeats_batches = extra_repeats > TWIN_SHARE * len(runs.stock.find("batch"))

    reason = f"The machines have trained {len(seen)} distinct samples, instead of {len(expected)}."
    if lacking > spread or (lacking > 0 and repeats_batches):
        return row.reject(reason, "Choose samples by their index. A generator of your own repeats on each machine.")
    if len(seen) > len(expected) + spread + max(surplus, 0):
        return row.reject(reason, "Build the same data on each machine.")
    return row


def _count_repeated_batches(records: Sequence[Record]) -> int:
    """Count the batches of these machines that have exactly the same samples as an earlier batch."""
    batches = [tuple(batch.samples) for batch in find_all(records, "batch")]
    return len(batches) - len(set(batches))


def _check_rates(moving: Runs, still: Runs | None) -> Row:
    """Check that the shared run follows the stock run's learning rate schedule, at each step and in its sum.

    Weight decay and momentum are compared at each step too. The sum isn't compared after early stopping, or after a
    cut by ``ReduceLROnPlateau``.
    """
    expected = [max(update.rates) for update in moving.stock.find("update")]
    seen = [max(update.rates) for update in find_all(moving.shared, "update")]
    if not expected or not seen:
        return Row.skip("learning rate")
    row = Row("learning rate", f"mean {sum(expected) / len(expected):.3g}", f"mean {sum(seen) / len(seen):.3g}")

    # Moving weights get other scores in each run, so only the still runs cut their rates at the same evaluations.
    first_cut = min((cut.step for cut in find_all([moving.stock, *moving.shared], "plateau")), default=math.inf)
    rejections = [rejection for rejection in _find_wrong_rates(row, moving) if (rejection.step or 0) + 1 < first_cut]
    if still is not None:
        rejections += _find_wrong_rates(row, still)
    if rejections:
        return rejections[0]
    if moving.is_stopped or first_cut < math.inf:
        return row

    # Compare the sums, with slack for the steps that a replaced machine has lost or that fp16 has skipped.
    survivors_sum = sum(max(update.rates) for update in find_all(moving.survivors, "update"))
    lost_steps = COUNTED_AFTER_KILL * sum(record.is_replaced for record in moving.shared)
    if any(record.is_replaced and record.code == KILLED for record in moving.shared):
        lost_steps = max([lost_steps, *(freed.steps for freed in find_all(moving.shared, "freed"))])
    slack = max(expected) * (lost_steps + len(find_all([moving.stock, *moving.shared], "overflow")))
    lowest = min(survivors_sum / RATE_FACTOR, survivors_sum - slack)
    highest = max(sum(seen) * RATE_FACTOR, sum(seen) + slack)
    if not lowest <= sum(expected) <= highest:
        return row.reject(f"The rates of all steps add up to {sum(seen):.3g}, instead of {sum(expected):.3g}.", REPORT)
    return row


def _find_wrong_rates(row: Row, runs: Runs) -> Iterator[Row]:
    """Yield a rejected copy of ``row`` for each step's rate, weight decay or momentum that isn't the stock run's."""
    stock_updates = defaultdict[int, list[Event]](list)
    for update in (*runs.stock.find("update"), *runs.stock.find("overflow")):
        stock_updates[update.step].append(update)
    last_step = max(stock_updates, default=0)
    updates = find_all(runs.shared, "update")
    ended_at = min((update.time for update in updates if update.step == last_step), default=math.inf)
    # A trainer may hold its schedule in the steps that fp16 skips, and each machine skips others.
    ahead = len(runs.stock.find("overflow"))
    behind = max(len(record.find("overflow")) for record in runs.shared)
    first_cut = min((cut.step for cut in runs.stock.find("plateau")), default=math.inf)

    for update in find_all((_keep_comparable_updates(record, first_cut) for record in runs.shared), "update"):
        if update.step not in stock_updates or update.step + ahead > last_step:
            continue
        steps = [update.step, *range(update.step - behind, update.step + ahead + 1)]
        # A schedule doesn't go back for the steps that are taken over from a lost machine at the very end.
        if update.time > ended_at:
            steps.append(last_step)
        allowed = [{"rate": stock.rates, **stock.settings} for step in steps for stock in stock_updates.get(step, [])]

        for name, values in {"rate": update.rates, **update.settings}.items():
            if any(are_close(values, settings.get(name, [])) for settings in allowed):
                continue
            seen = _join(f"{value:.6g}" for value in values)
            expected = _join(f"{value:.6g}" for value in allowed[0].get(name, []))
            remedy = OWN_COUNTER
            if name == "rate" and runs.stock.find("plateau"):
                remedy = "Let ReduceLROnPlateau go by a validation that all machines share."
            elif update.has_scheduler and name == "rate":
                remedy = f"If only a stock scheduler sets it, the fault is ours. {REPORT}"
            groups = " of each parameter group" if len(values) > 1 else ""
            yield row.reject(f"The {name}{groups} is {seen}, instead of {expected}.", remedy, update.step)


def _keep_comparable_updates(record: Record, first_cut: float) -> Record:
    """Return a machine's record with only the optimizer updates whose rate should equal the stock run's.

    That leaves out steps made while catching up, as in an earlier epoch, and steps made before the machine got the
    result by which ``ReduceLROnPlateau`` cuts their rate.

    Args:
        first_cut: The step of the stock run's first cut. A replaced machine's steps from there on are left out.
    """
    cuts = [(cut.step, cut.time) for cut in record.find("plateau")]
    if record.is_replaced:
        cuts.append((first_cut, math.inf))
    updates = [update for update in record.find("update") if not update.is_catching_up]
    comparable = [update for update in updates if all(update.step < step or update.time > time for step, time in cuts)]
    return replace(record, events=comparable)


def _check_evaluations(runs: Runs) -> Row:
    """Check that the shared run evaluates at the same steps as the stock run, up to the earliest end of any run."""
    last_step = min(end.step for end in find_all([runs.stock, *runs.survivors], "end"))

    def list_evaluated_steps(records: Sequence[Record]) -> list[int]:
        return sorted({event.step for event in find_all(records, "evaluation") if event.step <= last_step})

    expected = list_evaluated_steps([runs.stock])
    seen = list_evaluated_steps(runs.shared)
    if _find_opening_steps(runs.stock):  # the script evaluates at each start, so also where a machine resumes
        opening_steps = {step for record in runs.shared[1:] for step in _find_opening_steps(record)}
        seen = sorted(set(seen) - (opening_steps - set(expected)))

    row = Row("evaluations", str(len(expected)), str(len(seen)))
    for expected_step, step in zip_longest(expected, seen, fillvalue=last_step + 2):
        if step not in (expected_step, expected_step + 1):  # one that is due amid accumulated batches follows them
            reason = "An evaluation is missing." if expected_step < step else "The stock run doesn't evaluate here."
            remedy = "Evaluate at an interval of steps that the trainer sets, and not every few steps."
            return row.reject(reason, remedy, min(expected_step, step))
    return row if expected else Row.skip(row.name)


def _find_opening_steps(record: Record) -> list[int]:
    """Return a list with the step of a machine's first evaluation if that came before its first batch, or else []."""
    first_batch_at = min((batch.time for batch in record.find("batch")), default=math.inf)
    return [evaluation.step for evaluation in record.find("evaluation")[:1] if evaluation.time < first_batch_at]


def _check_average(runs: Runs) -> Row:
    """Check that each machine updates its moving average of the weights (EMA, SWA) for the others' steps too."""
    updates = runs.stock.find("average")
    row = Row("updates of the average", str(len(updates)), _join(len(record.find("average")) for record in runs.shared))
    for record in runs.shared:
        steps = [batch.step for batch in record.find("batch")] or [0]
        due_updates = sum(steps[0] < update.step < steps[-1] for update in updates)
        if len(record.find("average")) < LEAST_AVERAGED * due_updates:
            reason = f"The moving average of '{record.name}' lacks the steps of the others, so it lags."
            return row.reject(reason, "Update it once for each step that the counter has advanced.", steps[0])
    return row if updates else Row.skip(row.name)


def _check_weights(runs: Runs) -> Row:
    """Check that all machines that weren't replaced end with the same trainable weights."""
    ends = find_all(runs.survivors, "end")
    models = {tuple(end.weights) for end in ends}
    row = Row("final weights", "", f"equal on {len(ends)} machines" if len(models) == 1 else "unequal")
    if not all(models):
        return row.doubt("The weights can't be read.", "Compare without sharding.")
    # The key "" says that the trainer has loaded its best model at the end.
    if len(models) > 1 and runs.stock.find("average") and "" in ends[0].best:
        return row.doubt("Each machine loads the best of its own averages.", "Turn it off for the comparison.")
    if len(models) > 1:
        remedy = "Check that no callback changes or unfreezes weights on one machine only."
        return row.reject("The machines end with different models.", remedy, ends[0].step)
    return row if len(ends) > 1 else Row.skip(row.name, "one machine ended")


def _join(values: Iterable[object], separator: str = ", ") -> str:
    """Join values into a text, with "none" for None."""
    return separator.join("none" if value is None else str(value) for value in values)
