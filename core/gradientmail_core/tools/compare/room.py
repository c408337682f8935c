"""Estimates whether a comparison fits into this computer's memory and temporary disk."""

import shutil
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from gradientmail_core.errors import GradientMailError
from gradientmail_core.tools.compare.limits import find_free_memory
from gradientmail_core.tools.compare.record import Event, Record
from gradientmail_core.tools.compare.startup.gradientmail_observer.old_optimizers import OPTIMIZER_FILES
from gradientmail_core.utils import large_arrays
from gradientmail_core.utils.number_formatting import format_bytes

MOST_MEMORY: Final = 0.4
"""The share of the memory that one node may use if two are to fit. The rest is for loader workers and GPU copies."""
MERGE_BYTES: Final = 22
"""The bytes that a node adds for each trained parameter, in memory or files. See ``docs/results.md``."""
MAILBOX_BYTES: Final = 12
"""The mailbox's size for each trained parameter: the first model in fp32, and the changes of about 30 merges."""
SPARE_BYTES: Final = 1 << 27
"""The space that stays free, because other programs fail on a full disk. A fast disk writes this between two checks."""
RETRY_SHARE: Final = 0.2
"""The share of the free disk for copies of large files. Two machines need them, besides their checkpoints."""


def require_disk(folder: Path, needed: float, purpose: str, remedy: str = "") -> None:
    """Raise :class:`GradientMailError` unless the disk of ``folder`` has ``needed`` bytes free, plus a reserve.

    Args:
        purpose: The subject of the error message, such as "The shared run".
        remedy: Further advice for that message.
    """
    free = shutil.disk_usage(folder).free
    if free < needed + SPARE_BYTES:
        raise GradientMailError(
            f"{purpose} needs at least {format_bytes(needed + SPARE_BYTES)} more, but the temporary disk has only "
            f"{format_bytes(free)} free.",
            f"Free some space, or set TMPDIR to a folder on a larger disk. {remedy}".strip(),
        )


def require_room_for_model(folder: Path, events: Iterable[Event]) -> None:
    """Raise :class:`GradientMailError` if the disk or the memory is too small for even one node to merge the model.

    The model's size is read from a machine's ``events``.
    """
    parameters = _count_parameters(events)
    require_disk(folder, MAILBOX_BYTES * parameters, "Sharing this model")
    needed = _estimate_merge_memory(folder, parameters, 1, MAILBOX_BYTES * parameters)
    free = find_free_memory()
    if needed > free:
        raise GradientMailError(
            f"Merging this model needs about {format_bytes(needed)} of memory, but only {format_bytes(free)} are free.",
            "Compare a smaller model. On Linux, a larger local disk in TMPDIR can take the place of that memory.",
        )


def choose_copies(folder: Path, files: Collection[Path]) -> set[Path]:
    """Return the smallest of the ``files`` that together fit into a fifth of the free space in ``folder``."""
    remaining_bytes = RETRY_SHARE * shutil.disk_usage(folder).free
    chosen = set()
    for size, path in sorted((path.stat().st_size, path) for path in files if path.exists()):
        remaining_bytes -= size
        if remaining_bytes >= 0:
            chosen.add(path)
    return chosen


def estimate_disk(stock: Record, disks: int, keeps_files: bool) -> int:
    """Estimate the bytes of disk that a shared run needs, from the files of the stock run.

    Args:
        disks: The number of copies of the project, each with the files that the command saves.
        keeps_files: Whether older checkpoints keep their optimizer's state in any case.
    """
    bytes_per_disk = stock.copied_bytes + sum(file.size for file in stock.files.values())
    if drops_optimizers(stock, keeps_files):
        bytes_per_disk -= sum(
            [file.size for path, file in stock.files.items() if Path(path).match(OPTIMIZER_FILES)][1:]
        )
    return disks * bytes_per_disk + MAILBOX_BYTES * _count_parameters(stock.events)


def drops_optimizers(stock: Record, keeps_files: bool) -> bool:
    """Return whether the optimizer files of older checkpoints may be emptied to save disk space.

    Not if the user keeps the files, or if the script has a second training, which could resume from any checkpoint.
    """
    return not keeps_files and len(stock.find("begin")) == 1


def find_reason_for_turns(stock: Record, folder: Path, keeps_files: bool, fleets: int = 1) -> str:
    """Return why two nodes can't run at the same time on this computer, or an empty text if they can.

    The reason is a shared vLLM server, or too little GPU memory, disk or memory, judged from the ``stock`` run.

    Args:
        fleets: The number of such pairs of nodes that would run at once.
    """
    ends = {event.rank: event for event in stock.events if event.kind == "end"}.values()
    if stock.find("server"):
        return "Two nodes would load their weights into the same vLLM server."
    if any(fleets * end.gpu_share > MOST_MEMORY for end in ends):
        return "Two nodes don't fit into the GPU's memory."

    disk = fleets * estimate_disk(stock, 2, keeps_files)
    if disk + SPARE_BYTES > shutil.disk_usage(folder).free:
        return f"Two nodes need about {format_bytes(disk)}, which don't fit on the temporary disk. TMPDIR chooses it."
    memory = sum(end.host_bytes for end in ends)
    if not stock.find("join"):  # otherwise that was a node already
        memory += _estimate_merge_memory(folder, _count_parameters(stock.events), 2 * fleets, disk) / (2 * fleets)
    free = find_free_memory()
    if fleets * memory > MOST_MEMORY * free:
        return f"Two nodes of about {format_bytes(memory)} each are too much for {format_bytes(free)} of free memory."
    return ""


def _estimate_merge_memory(folder: Path, parameters: int, nodes: int, other_files: int) -> int:
    """Estimate the bytes of memory that several nodes need for merging: the part of their arrays that no disk holds.

    Args:
        other_files: The bytes that the comparison's other files will take on the disk of ``folder``.
    """
    disk_room = 0
    directory = large_arrays.find_disk_directory()
    if directory is not None and Path(directory).stat().st_dev == folder.stat().st_dev:
        reserved = large_arrays.MIN_FREE_BYTES + max(other_files, large_arrays.CHECKPOINT_BYTES * parameters)
        disk_room = max(shutil.disk_usage(folder).free - reserved, 0)
    return max(nodes * MERGE_BYTES * parameters - disk_room, 0)


def _count_parameters(events: Iterable[Event]) -> int:
    """Return the trainable parameters of the largest model in a machine's events, or 0 if no training has begun."""
    return max((event.parameters for event in events if event.kind == "begin"), default=0)
