"""Compares the files that the shared run's machines have saved with those of the stock run."""

import os
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from gradientmail_core.tools.compare.record import Event, Record, Runs, are_close, find_all
from gradientmail_core.tools.compare.row import HAND_OVER, OWN_COUNTER, REPORT, STOPPED, Row

SAVE_AT_END: Final = "Let the trainer keep the best model, and save the final one after the training."
NAME_BEST: Final = 'Name the variable of the best score, as in split(..., best="best_loss").'


def check_best(runs: Runs) -> Row:
    """Check that each machine's best checkpoint and final model files hold the right weights.

    A best checkpoint must hold the weights that got its score. A result such as ``best.pt``, or a file from after the
    training, must hold evaluated or final weights if it does in the stock run. Tensors are matched by their checksums.
    """
    stock = runs.stock
    evaluations = find_all(runs.shared, "evaluation")
    validated = [*evaluations, *find_all(runs.shared, "validated model")]
    stock_validated = [*stock.find("evaluation"), *stock.find("validated model")]
    label = "as scored" if stock_validated else "final"
    row = Row("best and saved weights", label, label)
    wrong = replace(row, shared="others")
    remedy = HAND_OVER if stock.find("loop") else SAVE_AT_END

    stock_best = _verify_scores(stock, stock.find("evaluation"))
    if not all(stock_best.values()):
        reason = "Even in the stock run, the best checkpoint can't be matched with an evaluation."
        return Row(row.name, "", "").doubt(reason, "Monitor the validation loss for the comparison.")

    # A numbered checkpoint may hold a machine's own weights. A file such as best.pt is a result.
    result_paths = [
        path
        for path, file in stock.files.items()
        if not is_numbered(path) and holds_weights(file.tensors, [*stock_validated, *stock.find("end")])
    ]
    for record in runs.survivors:
        verified = _verify_scores(record, evaluations)
        if stock_best and not verified:
            return wrong.reject(f"Machine '{record.name}' has no best checkpoint.", REPORT)
        for path, is_right in verified.items():
            if not is_right:
                reason = f"On '{record.name}', {path or 'the model'} lacks the weights that got its score."
                return wrong.reject(reason, REPORT)
        for path in sorted(record.files.keys() & result_paths):
            if holds_weights(record.files[path].tensors, [*validated, *record.find("end")]):
                continue
            # A loop's own validation isn't seen, and its best epoch needn't be the last, as in the stock run.
            if not evaluations and record.files[path].time < record.find("end")[-1].time:
                if len({other.files[path].tensors for other in runs.survivors if path in other.files}) == 1:
                    row = replace(row, shared="earlier")
                    continue
                reason = f"Each machine has saved other weights in {path}, and their scores weren't seen."
                return wrong.doubt(reason, "Evaluate the file that you keep.")
            reason = f"On '{record.name}', {path} has weights that are neither scored nor final."
            return wrong.reject(reason, remedy, _find_batch(record, path).step)

    # After the training, a name with digits is no checkpoint's. It has a date, for example, or a model's name.
    stock_finals = _find_final_models(stock, stock_validated)
    for record in runs.survivors:
        lacking = stock_finals - _find_final_models(record, validated)
        for path in _list_final_files(record):
            if mask_numbers(path) in lacking:
                reason = f"On '{record.name}', {path} has weights that are neither scored nor final."
                return wrong.reject(reason, remedy, record.find("end")[-1].step)

    has_final = any(stock_finals & _find_final_models(record, validated) for record in runs.survivors)
    return row if stock_best or result_paths or has_final else Row.skip(row.name, "none recognized")


def find_unnamed_best(moving: Record, still: Record) -> Row | None:
    """Detect a hand-written loop that saves or copies its best model without passing ``best=`` to ``split``.

    Still weights never beat their first score, so such a file is last written in the first half of the training. A
    checkpoint at any fixed interval is saved in the second half, too. A copy in memory shows by the steps at which
    only moving weights are copied.

    Args:
        moving: The record of the normal stock run.
        still: The record of the stock run whose weights were held still.

    Returns:
        A row that can't be judged, or None if there is no such file or copy.
    """
    row = Row("best and saved weights", "", "score unnamed")
    problem = "only with a better score, but a late machine has no earlier one."
    saves = [_find_batch(moving, path) for path in moving.files.keys() - still.files.keys()]
    for loop in still.find("loop without names"):
        training = still.select(loop.training)
        batches = training.find("batch")
        if not batches or training.find("evaluation"):
            continue
        for path, file in sorted(still.files.items()):
            is_early = batches[0].time < file.time < batches[len(batches) // 2].time
            if is_early and not is_numbered(os.path.basename(path)) and holds_weights(file.tensors, [loop]):
                return row.doubt(f"The loop seems to save {path} {problem}", NAME_BEST)

        # A file with its own name for each better score is harmless: a late machine only saves one more.
        extra = Counter(copy.step for copy in moving.select(loop.training).find("copy"))
        extra -= Counter(event.step for event in (*training.find("copy"), *saves) if event.training == loop.training)
        if extra and min(extra) <= batches[-1].step:
            return row.doubt(f"The loop seems to copy its model {problem}", NAME_BEST, min(extra))
    return None


def check_files(runs: Runs) -> Row:
    """Check that some machine has saved each file of the stock run, and that a replacement rewrote no older checkpoint.

    Numbers in file names are ignored when files are matched. The best checkpoints are left to :func:`check_best`.
    """
    stock = runs.stock
    shared = runs.shared
    saved = {path for record in shared for path in record.files}
    row = Row("saved files", str(len(stock.files)), str(len(saved)))
    best_paths = [path for end in find_all([stock, *shared], "end") for path in end.best]
    paths = [path for path in stock.files if not any(_is_inside(path, folder) for folder in best_paths)]
    paths.sort(key=lambda path: stock.files[path].time)

    # The replacement must not write a numbered file again that belongs to a step before its first one.
    late = next((record for record in shared if record.name == "late"), shared[-1])
    inherited = next((record.files for record in shared if record.is_replaced and record.disk == late.disk), {})
    joined_at = min(((batch.training, batch.step) for batch in late.find("batch")), default=(0, 0))
    for path in paths:
        batch = _find_batch(stock, path)
        is_changed = path in inherited and late.files.get(path) not in (None, inherited[path])
        if is_changed and frozenset() < inherited[path].tensors <= late.files[path].tensors:
            continue  # with accumulation, Lightning saves the checkpoint that it resumes once more
        if is_changed and is_numbered(path) and (0, 0) < (batch.training, batch.step) < joined_at:
            # A result that came after the restart gives its checkpoint the weights that were scored.
            checkpoint = path if is_numbered(os.path.basename(path)) else os.path.dirname(path)
            evaluations = (event for event in find_all(shared, "evaluation") if event.step == batch.step)
            if not holds_weights(_collect_tensors(late, checkpoint), evaluations):
                return row.reject(f"The replacement has written {path} again.", OWN_COUNTER, batch.step)

    # No file may be missing. Names with a time or a score differ between any two runs, so they are masked.
    stock_parts, shared_parts = (
        {part for path in run for part in mask_numbers(path).split("/")} for run in (stock.files, saved)
    )
    mask = partial(_mask_folders, stock_parts & shared_parts)
    missing = Counter(map(mask, paths)) - Counter(map(mask, saved))
    for path in paths:
        if path not in saved and mask(path) in missing:
            if runs.is_stopped:
                return row.doubt(*STOPPED)
            remedy = OWN_COUNTER if is_numbered(path) else "Check the condition under which your script writes it."
            return row.reject(f"No machine has saved {path}.", remedy, _find_batch(stock, path).step)
    return row if stock.files else Row.skip(row.name)


def _verify_scores(record: Record, evaluations: Sequence[Event]) -> dict[str, bool]:
    """Return for each best checkpoint of a machine's last training whether it holds the weights that got its score.

    The keys are the checkpoints' paths. An empty path stands for the model in memory at the end.
    """
    end = record.find("end")[-1]
    verified = {}
    for path, score in end.best.items():
        tensors = _collect_tensors(record, path) if path else end.weights
        with_score = [
            event for event in evaluations if any(are_close([score], [value]) for value in event.metrics.values())
        ]
        verified[path] = holds_weights(tensors, with_score)
    return verified


def _collect_tensors(record: Record, path: str) -> set[int]:
    """Return the checksums of all tensors that a machine has saved in the file or folder ``path``."""
    return {checksum for name, file in record.files.items() if _is_inside(name, path) for checksum in file.tensors}


def _list_final_files(record: Record) -> list[str]:
    """Return the paths of the files that a machine has written after its last training ended."""
    ended_at = record.find("end")[-1].time
    return sorted(path for path, file in record.files.items() if file.time > ended_at)


def _find_final_models(record: Record, validated: Sequence[Event]) -> set[str]:
    """Return the files from after the last training that hold validated or final weights, with numbers masked.

    Args:
        validated: Events with the checksums of weights that were evaluated.
    """
    models = [*validated, *record.find("end")]
    return {
        mask_numbers(path) for path in _list_final_files(record) if holds_weights(record.files[path].tensors, models)
    }


def holds_weights(tensors: Iterable[int], events: Iterable[Event]) -> bool:
    """Return whether the checksums in ``tensors`` include all weights of at least one of the ``events``."""
    return any(event.weights and {*event.weights}.issubset(tensors) for event in events)


def _find_batch(record: Record, path: str) -> Event:
    """Return the last batch that a machine began before it wrote a file, or a placeholder with step 0."""
    before = [batch for batch in record.find("batch") if batch.time <= record.files[path].time]
    return before[-1] if before else Event(training=0, step=0)


def _is_inside(path: str, folder: str) -> bool:
    """Return whether ``path`` equals ``folder`` or is below it."""
    return f"{path}/".startswith(f"{folder}/")


def is_numbered(path: str) -> bool:
    """Return whether a path contains a digit, as a checkpoint's with its step does."""
    return mask_numbers(path) != path


def _mask_folders(common: set[str], path: str) -> str:
    """Replace with ``#`` the words with digits in a path, and the folders whose names aren't in ``common``.

    Loggers name their folders at random, so only names that both runs have are kept.
    """
    *folders, name = mask_numbers(path).split("/")
    return "/".join([*(folder if folder in common else "#" for folder in folders), name])


def mask_numbers(path: str) -> str:
    """Replace each word with a digit by ``#``, so that ``checkpoint-20`` becomes ``checkpoint-#``."""
    return re.sub(r"[A-Za-z]*\d[A-Za-z\d]*", "#", path)
