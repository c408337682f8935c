"""Judges the records of the shared run by that of the stock run."""

import math
import os
import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import zip_longest
from statistics import stdev
from typing import Final

from gradientmail_core.cli.compare.record import Event, Record, find_all
from gradientmail_core.cli.compare.row import Row

TOLERANCE: Final = 1e-5
"""Relative. Rates and scores may have passed through fp32."""
CLEAR_GAIN, LEAST_GAIN = 6.0, 0.25
"""If the stock loss falls by six standard errors, the shared one must fall a quarter as far. Less is no lag."""
RATE_FACTOR: Final = 1.25
"""A shared counter may be off by a few steps, which changes the sum of a short schedule by less than this."""
COUNTED_AFTER_KILL: Final = 3
"""Until a kill is noticed, the schedule also counts the steps that the machine had claimed: about this many."""
LEAST_AVERAGED: Final = 0.9
"""An average that lacks the steps of one other machine gets about half of its updates."""

REPORT: Final = "Don't share this script yet, and report this to GradientMail with the result of --json."
OWN_COUNTER: Final = "Go by the trainer's step or loader.position, not by a counter of your own."
STOPPED: Final = ("Early stopping has ended a run, which depends on its scores.", "Turn it off for the comparison.")


def judge(stock: Record, shared: Sequence[Record]) -> list[Row]:
    """Return the rows of the comparison. A row is left out if neither run has anything for it."""
    rows: list[Row | None] = [exits := _check_exits(shared)]
    if exits.verdict == "agrees":
        rows.append(trainings := _check_trainings(stock, shared))
        if trainings.verdict == "agrees":
            for end in stock.find("end"):
                own, *others = (_select_training(one, end.training) for one in (stock, *shared))
                suffix = f", training {end.training}" * (len(stock.find("end")) > 1)
                found = (check(own, others) for check in _OF_EACH_TRAINING)
                rows += [replace(row, name=row.name + suffix) for row in found if row]
            rows += [_check_best(stock, shared), _check_files(stock, shared), _check_sharing(shared)]
    return [row for row in rows if row]


def _check_exits(shared: Sequence[Record]) -> Row:
    row = Row("exit codes", "0", _join("replaced" if one.is_replaced else one.code for one in shared))
    failed = [one for one in _find_survivors(shared) if one.code] or [one for one in shared if one.code is None]
    for one in failed:
        step = max((batch.step for batch in one.find("batch")), default=0)
        what = f"exits with {one.code}" if one.code else "hangs"
        is_crowded = one.code == -9 or re.search("out of memory|already in use", one.output)
        remedy = "If two nodes don't fit on this computer, pass --take-turns. " * bool(is_crowded) + "Its last output:"
        return row.reject(f"Machine '{one.name}' {what}.", f"{remedy}\n\n{one.output}", step)
    return row


def _check_trainings(stock: Record, shared: Sequence[Record]) -> Row:
    expected, *ended = ([end.training for end in one.find("end")] for one in (stock, *_find_survivors(shared)))
    row = Row("trainings", str(len(expected)), _join(map(len, ended)))
    for one, numbers in zip(_find_survivors(shared), ended, strict=True):
        if numbers != expected:
            return row.reject(
                f"Machine '{one.name}' has finished other trainings.", f"Its last output:\n\n{one.output}"
            )
    return row


def _check_sharing(shared: Sequence[Record]) -> Row:
    shared = [one for one in shared if one.name != "latecomer"]
    count = sum(bool(one.find("batch")) for one in shared)
    row = Row("machines that trained", "1", str(count))
    if count < len(shared) or shared[-1].name != "late":
        return row.doubt("The training ended before all machines took part.", "Give it about 60 steps.")
    return row


# -- each training ---------------------------------------------------------------------------------------------


def _check_steps(stock: Record, shared: Sequence[Record]) -> Row:
    # A step that fp16 has skipped is like one of a killed machine: it may be trained again, or not.
    expected, *made = (len(one.find("update")) + len(one.find("overflow")) for one in (stock, *shared))
    row = Row("optimizer steps", str(expected), _join(made, " + "))
    last, ends = stock.find("end")[0].step, [one.step for one in find_all(_find_survivors(shared), "end")]
    if not expected:
        return row.doubt("No optimizer of PyTorch or MLX was seen.", "Use one for the comparison.")
    if sum(made) and len({*ends}) == 1 and _is_stopped(stock, shared):
        is_same_stop = ends[0] == last and sum(made) >= expected  # steps after the stop are taken back
        return row if is_same_stop else row.doubt(*STOPPED, min(last, *ends))
    if {*ends} != {last}:
        remedy = "Set the length with the trainer's steps or epochs, because another stop ends only one machine."
        return row.reject(f"The machines end at step {_join(ends)}, instead of {last}.", remedy, min(last, *ends))
    if not len(find_all(_find_survivors(shared), "update")) <= expected <= sum(made):
        remedy = "Leave split_work on, end no loop with break, and give each training process a command of its own."
        return row.reject(f"The machines made {sum(made)} steps, instead of {expected}.", remedy)
    return row


def _check_overflows(stock: Record, shared: Sequence[Record]) -> Row | None:
    expected, *skipped = (len(one.find("overflow")) for one in (stock, *shared))
    if not expected and not any(skipped):
        return None
    row = Row("of those, skipped by fp16", str(expected), _join(skipped, " + "), "shown")
    if any(one.find("overflow") and not one.find("update") for one in (stock, *shared)):
        return row.doubt("A machine has skipped all its steps.", "Compare more steps, or without fp16.")
    return row


def _check_samples(stock: Record, shared: Sequence[Record]) -> Row:
    learned = [_drop_skipped_batches(one) for one in _find_survivors(shared)]
    expected, seen, kept = map(_count_samples, ([stock], shared, learned))
    row = Row("samples", str(expected.total()), _join((_count_samples([one]).total() for one in shared), " + "))
    batches, largest = find_all(shared, "batch"), max((len(one.samples) for one in stock.find("batch")), default=0)
    if not largest:
        return row.doubt("No samples were seen in the batches.", "Pass tensors, or lists or dictionaries of them.")
    for one in batches:
        if len(one.samples) > largest:
            return row.reject(f"A batch has {len(one.samples)} samples, instead of {largest}.", REPORT, one.step)
    missing, extra = expected - seen, kept - expected
    if not missing and not extra:
        return row
    wrong = missing or extra
    step = next(one.step for one in (stock.find("batch") if missing else batches) if wrong.keys() & one.samples)
    if _is_stopped(stock, shared):
        return row.doubt(*STOPPED, step)
    # Lightning resumes an epoch with its first batches, so the stock run may get a full one in place of the short last.
    filled = (largest - 1) * (stock.find("batch")[0].step > 1)
    if kept.total() <= expected.total() <= seen.total() + filled:
        if seen.keys() - expected.keys():
            reason = "The number of samples is right, but their contents differ, as with augmentation or no seed."
            return row.doubt(reason, "Seed the script, turn augmentation off, and train whole epochs.", step)
        if not any(one.rank for one in stock.find("batch")) and _has_uneven_epochs(stock):  # not from padding
            reason = "The number of samples is right, but even the stock run repeats other ones in each epoch."
            return row.doubt(reason, "Compare with data that doesn't reshuffle itself or draw with replacement.", step)
        if stock.find("cycle"):
            reason = "An epoch ends amid a pass over a shorter loader, which has another order."
            return row.doubt(reason, "Compare with loaders whose lengths divide that of the longest.", step)
        epochs = max(expected.values())
        if max(kept.values(), default=0) <= epochs and missing.total() <= epochs * len(expected) - expected.total():
            reason = "An epoch is incomplete, and has another order."
            return row.doubt(reason, "Train whole epochs, without drop_last.", step)
        epochs, ranks = min(expected.values()), len({one.rank for one in stock.find("batch")})
        is_padded = ranks > 1 and expected.total() < epochs * (len(expected) + largest * ranks)
        if is_padded and min(seen[one] for one in expected) >= epochs:
            reason = "The processes fill each epoch's last batch with samples, which are others in another order."
            return row.doubt(reason, "Use a multiple of all processes' batch size as the number of samples.", step)
    reason = f"{missing.total()} samples are missing, and {extra.total()} were trained too often."
    return row.reject(reason, "Take all data from the loader's batch, and end no loop with break.", step)


def _check_rates(stock: Record, shared: Sequence[Record]) -> Row | None:
    expected, updates = defaultdict[int, list[list[float]]](list), find_all(shared, "update")
    for one in stock.find("update"):
        expected[one.step].append(one.rates)
    if not expected or not updates:
        return None
    runs = [stock], shared, _find_survivors(shared)
    total, seen, kept = (sum(max(one.rates) for one in find_all(run, "update")) for run in runs)
    row = Row("learning rate", f"mean {total / len(stock.find('update')):.3g}", f"mean {seen / len(updates):.3g}")
    # A schedule doesn't go back for the steps that are taken over from a lost machine at the very end.
    ended = min((one.time for one in updates if one.step == max(expected)), default=math.inf)
    # A trainer may hold its schedule in the steps that fp16 skips, and each machine skips others.
    ahead = len(stock.find("overflow"))
    behind = max(len(one.find("overflow")) for one in shared)
    for one in stock.find("overflow"):
        expected[one.step].append(one.rates)
    for one in updates:
        allowed = [rates for step in range(one.step - behind, one.step + ahead + 1) for rates in expected.get(step, [])]
        allowed += expected[max(expected)] * (one.time > ended)
        is_known = one.step in expected and one.step + ahead <= max(expected)
        if is_known and not any(_are_close(one.rates, rates) for rates in allowed):
            if any(cut.step <= one.step + 1 for cut in find_all([stock, *shared], "plateau")):
                return row.doubt("ReduceLROnPlateau goes by the scores.", "Turn it off for the comparison.", one.step)
            found, right = (_join(f"{rate:.6g}" for rate in rates) for rates in (one.rates, expected[one.step][0]))
            return row.reject(f"The rate is {found}, instead of {right}.", OWN_COUNTER, one.step)
    if not kept / RATE_FACTOR <= total <= seen * RATE_FACTOR and not _is_stopped(stock, shared):
        reason = f"The rates of all steps add up to {seen:.3g}, instead of {total:.3g}."
        highest = max(max(one.rates) for one in stock.find("update"))
        if any(one.is_replaced for one in shared) and 0 < total - seen <= COUNTED_AFTER_KILL * highest:
            return row.doubt(f"{reason} The killed machine's steps can explain that.", "Compare a longer schedule.")
        if abs(total - seen) <= len(find_all([stock, *shared], "overflow")) * highest:
            return row.doubt(f"{reason} The steps that fp16 has skipped can explain that.", "Compare more steps.")
        return row.reject(reason, REPORT)
    return row


def _check_evaluations(stock: Record, shared: Sequence[Record]) -> Row | None:
    last = min(one.step for one in find_all([stock, *_find_survivors(shared)], "end"))
    expected, made = (
        sorted({one.step for one in find_all(run, "evaluation") if one.step <= last}) for run in ([stock], shared)
    )
    if _find_opening_steps(stock):  # the script evaluates at each start, so also where a machine resumes
        made = sorted({*made} - ({step for one in shared[1:] for step in _find_opening_steps(one)} - {*expected}))
    row = Row("evaluations", str(len(expected)), str(len(made)))
    for right, step in zip_longest(expected, made, fillvalue=last + 2):
        if step not in (right, right + 1):  # one that is due amid accumulated batches follows their step
            reason = "An evaluation is missing." if right < step else "The stock run doesn't evaluate here."
            return row.reject(
                reason, "Evaluate less often, at an interval of steps that the trainer sets.", min(right, step)
            )
    return row if expected else None


def _find_opening_steps(record: Record) -> list[int]:
    """Return the step of the first evaluation, if it came before the first batch."""
    begun = min((one.time for one in record.find("batch")), default=math.inf)
    return [one.step for one in record.find("evaluation")[:1] if one.time < begun]


def _check_average(stock: Record, shared: Sequence[Record]) -> Row | None:
    updates = stock.find("average")
    row = Row("updates of the average", str(len(updates)), _join(len(one.find("average")) for one in shared))
    for one in shared:
        steps = [batch.step for batch in one.find("batch")] or [0]
        if len(one.find("average")) < LEAST_AVERAGED * sum(steps[0] < due.step < steps[-1] for due in updates):
            reason = f"The moving average of '{one.name}' lacks the steps of the others, so it lags."
            return row.reject(reason, "Update it once for each step that the counter has advanced.", steps[0])
    return row if updates else None


def _check_weights(stock: Record, shared: Sequence[Record]) -> Row | None:
    ends = find_all(_find_survivors(shared), "end")
    models = {tuple(one.weights) for one in ends}
    row = Row("final weights", "", f"equal on {len(ends)} machines" if len(models) == 1 else "unequal")
    if not all(models):
        return row.doubt("The weights can't be read.", "Compare without sharding.")
    if len(models) > 1 and stock.find("average") and "" in ends[0].best:
        return row.doubt("Each machine loads the best of its own averages.", "Turn it off for the comparison.")
    if len(models) > 1:
        remedy = "Check that no callback changes or unfreezes weights on one machine only."
        return row.reject("The machines end with different models.", remedy, ends[0].step)
    return row if len(ends) > 1 else None


def _check_loss(stock: Record, shared: Sequence[Record]) -> Row | None:
    expected, losses = ([one.loss for one in find_all(run, "loss")] for run in ([stock], shared))
    if (count := min(len(expected), len(losses)) // 4) < 2:
        return None
    first, right, found = (sum(part) / count for part in (expected[:count], expected[-count:], losses[-count:]))
    row = Row("training loss, last quarter", f"{right:.4g}", f"{found:.4g}", "shown")
    if not math.isfinite(first + right):
        return row.doubt("The stock run's loss isn't finite.", "Lower the learning rate.")
    error = math.hypot(stdev(expected[:count]), stdev(expected[-count:])) / math.sqrt(count)
    is_clear = first - right > CLEAR_GAIN * error and not _is_stopped(stock, shared)
    missing = LEAST_GAIN * (first - right) - (first - found) if is_clear else 0.0
    if 0 < missing <= losses[0] - expected[0]:  # no update has been made by then
        reason = "The shared run began with a higher loss, as when a new layer is initialized without a seed."
        return row.doubt(reason, "Set a seed before you create the model.")
    if not math.isfinite(found) or missing > 0:
        return row.reject("The shared run doesn't learn as the stock run does.", "Try a lower rate, or a warm-up.")
    return row


def _show_score(stock: Record, shared: Sequence[Record]) -> Row | None:
    expected, found = (
        {name: value for one in find_all(run, "evaluation") for name, value in one.metrics.items()}
        for run in ([stock], shared)
    )
    names = [name for name in expected if "loss" in name and name in found]
    return next((Row(f"last {name}", f"{expected[name]:.4g}", f"{found[name]:.4g}", "shown") for name in names), None)


_OF_EACH_TRAINING: Final = (
    *(_check_steps, _check_overflows, _check_samples, _check_rates, _check_evaluations),
    *(_check_average, _check_weights, _check_loss, _show_score),
)

# -- the disks -------------------------------------------------------------------------------------------------


def _check_best(stock: Record, shared: Sequence[Record]) -> Row | None:
    scored, right = find_all(shared, "evaluation"), "as scored" if stock.find("evaluation") else "final"
    row = Row("best and saved weights", right, right)
    wrong, claims = replace(row, shared="others"), _verify_scores(stock, stock.find("evaluation"))
    if not all(claims.values()):
        reason = "Even in the stock run, the best checkpoint can't be matched with an evaluation."
        return Row(row.name, "", "").doubt(reason, "Monitor the validation loss for the comparison.")
    # A numbered checkpoint may hold a machine's own weights. A file such as best.pt is a result.
    results = [
        path
        for path, file in stock.files.items()
        if not _is_numbered(path) and _holds(file.tensors, [*stock.find("evaluation"), *stock.find("end")])
    ]
    for one in _find_survivors(shared):
        verified = _verify_scores(one, scored)
        if claims and not verified:
            return wrong.reject(f"Machine '{one.name}' has no best checkpoint.", REPORT)
        for path in (path for path, is_right in verified.items() if not is_right):
            return wrong.reject(f"On '{one.name}', {path or 'the model'} lacks the weights that got its score.", REPORT)
        for path in sorted(one.files.keys() & results):
            if not _holds(one.files[path].tensors, [*scored, *one.find("end")]):
                reason = f"On '{one.name}', {path} has weights that are neither scored nor final."
                remedy = "Let the trainer keep the best model, and save the final one after the training."
                return wrong.reject(reason, remedy, _find_batch(one, path).step)
    # A script may convert the final model as it saves it. PyTorch's files may also hold a machine's own optimizer.
    for path in sorted(stock.files.keys() - results):
        is_final = not _is_numbered(path) and stock.files[path].time > stock.find("batch")[-1].time
        models = {one.files[path].tensors for one in _find_survivors(shared) if path in one.files}
        if path.endswith(".safetensors") and is_final and len(models) > 1:
            reason = f"Each machine has saved other weights in {path}, as with pruning or a moving average."
            return Row(row.name, "", "unequal").doubt(reason, "Evaluate the file that you keep.")
    return row if claims or results else None


def _check_files(stock: Record, shared: Sequence[Record]) -> Row:
    saved = {path for one in shared for path in one.files}
    row = Row("saved files", str(len(stock.files)), str(len(saved)))
    best = [path for end in find_all([stock, *shared], "end") for path in end.best]
    paths = [path for path in stock.files if not any(_is_inside(path, folder) for folder in best)]
    paths.sort(key=lambda path: stock.files[path].time)
    late = next((one for one in shared if one.name == "late"), shared[-1])
    before = next((one.files for one in shared if one.is_replaced and one.disk == late.disk), {})
    joined = min(((one.training, one.step) for one in late.find("batch")), default=(0, 0))
    for path in paths:
        batch, is_changed = (
            _find_batch(stock, path),
            path in before and late.files.get(path) not in (None, before[path]),
        )
        if is_changed and frozenset() < before[path].tensors <= late.files[path].tensors:
            continue  # with accumulation, Lightning saves the checkpoint that it resumes once more
        if is_changed and _is_numbered(path) and (0, 0) < (batch.training, batch.step) < joined:
            # A result that came after the restart gives its checkpoint the weights that were scored.
            folder = os.path.dirname(path) if not _is_numbered(os.path.basename(path)) else path
            tensors = {one for name, file in late.files.items() if _is_inside(name, folder) for one in file.tensors}
            if not _holds(tensors, (one for one in find_all(shared, "evaluation") if one.step == batch.step)):
                return row.reject(f"The replacement has written {path} again.", OWN_COUNTER, batch.step)
    # Names with a time or a score differ between any two runs.
    ours, theirs = ({part for path in run for part in _mask_numbers(path).split("/")} for run in (stock.files, saved))
    mask = partial(_mask_folders, ours & theirs)
    missing = Counter(map(mask, paths)) - Counter(map(mask, saved))
    for path in paths:
        if path not in saved and mask(path) in missing:
            if _is_stopped(stock, shared):
                return row.doubt(*STOPPED)
            return row.reject(f"No machine has saved {path}.", OWN_COUNTER, _find_batch(stock, path).step)
    return row


def _verify_scores(record: Record, evaluations: Sequence[Event]) -> dict[str, bool]:
    """Return for each best checkpoint of the last training whether an evaluation of its weights gave its score."""
    end, verified = record.find("end")[-1], {}
    for path, score in end.best.items():
        saved = {one for name, file in record.files.items() if _is_inside(name, path) for one in file.tensors}
        scored = [one for one in evaluations if any(_are_close([score], [value]) for value in one.metrics.values())]
        verified[path] = _holds(saved if path else end.weights, scored)
    return verified


def _holds(tensors: Iterable[int], events: Iterable[Event]) -> bool:
    return any(one.weights and {*one.weights}.issubset(tensors) for one in events)


def _find_batch(record: Record, path: str) -> Event:
    """Return the last batch before a file was written."""
    before = [one for one in record.find("batch") if one.time <= record.files[path].time]
    return before[-1] if before else Event(training=0, step=0)


def _is_inside(path: str, folder: str) -> bool:
    return f"{path}/".startswith(f"{folder}/")


def _is_numbered(path: str) -> bool:
    return _mask_numbers(path) != path


def _mask_folders(common: set[str], path: str) -> str:
    """Also mask the folders that aren't ``common`` to both runs. Loggers name theirs at random."""
    *folders, name = _mask_numbers(path).split("/")
    return "/".join([*(one if one in common else "#" for one in folders), name])


def _mask_numbers(path: str) -> str:
    return re.sub(r"[A-Za-z]*\d[A-Za-z\d]*", "#", path)


# -- records ---------------------------------------------------------------------------------------------------


def _select_training(record: Record, number: int) -> Record:
    return replace(record, events=[one for one in record.events if one.training == number])


def _find_survivors(shared: Sequence[Record]) -> list[Record]:
    return [one for one in shared if not one.is_replaced]


def _drop_skipped_batches(record: Record) -> Record:
    is_skipped: dict[int, bool] = {}
    events = []
    for one in reversed(record.events):
        if one.kind in ("update", "overflow"):
            is_skipped[one.rank] = one.kind == "overflow"
        if one.kind != "batch" or not is_skipped.get(one.rank):
            events.append(one)
    return replace(record, events=events[::-1])


def _is_stopped(stock: Record, shared: Sequence[Record]) -> bool:
    """Return whether a training has ended early in one of the runs, right after an evaluation."""
    last = {one.training: one.step for one in stock.find("end")}
    early = [one for one in stock.find("end") if one.is_early]
    early += [one for one in find_all(_find_survivors(shared), "end") if one.step < last[one.training]]
    evaluated = {(one.training, one.step) for one in stock.find("evaluation")}
    return any((one.training, one.step) in evaluated for one in early)


def _has_uneven_epochs(record: Record) -> bool:
    """Return whether two epochs of the same length repeat different samples. Only Accelerate loops note epochs."""
    starts, epochs = [one.step for one in record.find("epoch")], defaultdict[int, Counter[int]](Counter)
    for batch in record.find("batch"):
        epochs[bisect_left(starts, batch.step)].update(batch.samples)
    repeats = {(one.total(), frozenset((one - Counter(one.keys())).items())) for one in epochs.values()}
    return len(repeats) > len({length for length, _ in repeats})


def _count_samples(records: Sequence[Record]) -> Counter[int]:
    return Counter(sample for one in find_all(records, "batch") for sample in one.samples)


def _are_close(found: Sequence[float], right: Sequence[float]) -> bool:
    pairs = zip_longest(found, right, fillvalue=math.nan)
    return all(math.isclose(one, other, rel_tol=TOLERANCE, abs_tol=1e-12) for one, other in pairs)


def _join(values: Iterable[object], separator: str = ", ") -> str:
    return separator.join("none" if one is None else str(one) for one in values)
