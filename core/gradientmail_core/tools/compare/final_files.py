"""Checks that all machines of the shared run save the same tensors at the end."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from gradientmail_core.tools.compare.file_checks import holds_weights, is_numbered, mask_numbers
from gradientmail_core.tools.compare.record import Record, Runs, SavedFile, SavedTensor, find_all
from gradientmail_core.tools.compare.row import HAND_OVER, Row

LEAST_WEIGHT_BYTES: Final = 2
"""A file with fewer bytes for each trained parameter holds no model in fp16 or better."""
EVALUATE: Final = "Evaluate the file that you keep."


def check_final_files(runs: Runs) -> Row:
    """Check that each file from the end of the script has the same tensors on all machines that have saved it.

    Optimizer states, random states and single numbers may differ. Other copies of the weights are a difference. Any
    other tensor that differs can't be judged, and neither can a large file in an unknown format whose bytes differ.
    """
    rows = []
    for path in sorted(runs.stock.files):
        versions = _find_versions(runs, path)
        if len(versions) > 1 and (row := _compare_versions(runs, path, versions)):
            rows.append(row)
    if not rows:
        return Row.skip("final files", "none to compare")
    faults = sorted((row for row in rows if row.reason), key=lambda row: row.verdict != "differs")
    return faults[0] if faults else Row("final files", str(len(rows)), "equal tensors")


def _find_versions(runs: Runs, path: str) -> dict[str, SavedFile]:
    """Return the machines' versions of a file of the stock run, by machine, as far as they should be equal."""
    stock = runs.stock
    saved = stock.files[path]
    if saved.time > stock.find("end")[-1].time:
        found = {record.name: _find_after_end(record, path, stock) for record in runs.survivors}
        return {name: file for name, file in found.items() if file is not None}
    if saved.time <= stock.find("batch")[-1].time:
        return {}

    # The file is from the last step, or the end of the last epoch.
    records = [record for record in runs.survivors if path in record.files]
    if holds_weights(saved.tensors, [*stock.find("end"), *stock.find("evaluation"), *stock.find("validated model")]):
        # It is a checkpoint, which a machine may have saved at an earlier step.
        if stock.find("average") and not stock.find("loop"):  # a trainer's machines keep their own until the end
            return {}
        records = [record for record in records if holds_weights(record.files[path].tensors, record.find("end")[-1:])]
    elif is_numbered(path):
        return {}
    return {record.name: record.files[path] for record in records}


def _find_after_end(record: Record, path: str, stock: Record) -> SavedFile | None:
    """Return a machine's version of a file that the stock run has saved after the training, or None.

    Its name may have other digits, as with a date or a score.
    """
    if path in record.files:
        return record.files[path]
    ended_at = record.find("end")[-1].time
    similar = [
        file
        for name, file in record.files.items()
        if name not in stock.files and file.time > ended_at and mask_numbers(name) == mask_numbers(path)
    ]
    return similar[0] if len(similar) == 1 else None


def _compare_versions(runs: Runs, path: str, versions: dict[str, SavedFile]) -> Row | None:
    """Return the row for the machines' versions of one file, or None if it holds nothing to compare."""
    row = Row("final files", "", "unequal")
    begins = runs.stock.find("begin")
    files = list(versions.values())

    parameters = min((begin.parameters for begin in begins), default=0)
    unread = {file.unread_checksum for file in files}
    if unread != {None} and max(file.size for file in files) >= LEAST_WEIGHT_BYTES * parameters:
        if len(unread) == 1:
            return row
        reason = f"The machines have saved other bytes in {path}, whose format can't be read."
        return row.doubt(reason, "If it holds weights, save them with torch.save or safetensors for the comparison.")

    optimizer_states = {checksum for end in find_all(runs.survivors, "end") for checksum in end.optimizer_state}
    tensors = {
        name: [tensor for tensor in file.common_tensors if tensor.checksum not in optimizer_states]
        for name, file in versions.items()
    }
    if not any(tensors.values()):
        return None

    first, *others = tensors
    weight_shapes = {tuple(shape) for begin in begins for shape in begin.shapes}
    for other in others:
        unequal = _list_unequal(tensors[first], tensors[other])
        weights = [tensor for tensor in unequal if tensor.shape in weight_shapes]
        if not unequal:
            continue
        name = (weights or unequal)[0].name
        reason = f"'{first}' and '{other}' have saved other values in {path}" + (f", such as {name}." if name else ".")
        if not runs.stock.find("loop"):  # a trainer's script may prune or average by itself, and can hand nothing over
            return row.doubt(reason, EVALUATE)
        if weights:
            return replace(row, shared="other weights").reject(reason, HAND_OVER)
        return row.doubt(reason, f"That is harmless for a log or for random samples. {HAND_OVER}")
    return row


def _list_unequal(first: Sequence[SavedTensor], second: Sequence[SavedTensor]) -> list[SavedTensor]:
    """Return the tensors whose values only one of two files has, sorted by name."""
    common = {tensor.checksum for tensor in first} & {tensor.checksum for tensor in second}
    return sorted(tensor for tensor in (*first, *second) if tensor.checksum not in common)
