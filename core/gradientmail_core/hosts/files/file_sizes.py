"""Says in a few words which files make up an amount of data."""

import os
import shlex
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

from gradientmail_core.events import join_names
from gradientmail_core.hosts.files.exclusions import escape
from gradientmail_core.hosts.files.listing import File
from gradientmail_core.utils.number_formatting import format_bytes

MENTIONED_BYTES: Final = 1_000_000
NOTICEABLE_BYTES: Final = 30_000_000
"""More than this keeps a host waiting for over five seconds at 50 Mbit/s, so it is worth trimming."""
MOST_NAMES: Final = 3


def name_largest(files: Collection[File], folder: Path) -> str:
    """Return the one or two largest entries of a folder, as in ``data (4 MB)``; nothing if all are small."""
    least = max(MENTIONED_BYTES, sum(file.size for file in files) / 10)
    sizes = _sum_by_entry(files, str(folder)).most_common(2)
    return ", ".join(f"{name} ({format_bytes(size)})" for name, size in sizes if size >= least)


def advise_excluding(files: Collection[File], tops: Sequence[Path]) -> str:
    """Return a sentence with the option that leaves out the largest part of some files; nothing if that is small.

    Args:
        files: The files that would be sent.
        tops: The folders that are sent. Only what is below them can be left out.
    """
    if sum(file.size for file in files) <= NOTICEABLE_BYTES:
        return ""
    entries = [(size, f"{top}/{name}") for top in tops for name, size in _sum_by_entry(files, str(top)).items()]
    size, path = max(entries, default=(0, ""))
    if size <= NOTICEABLE_BYTES:
        return ""
    # An old checkpoint may lie beside data that is needed, so the advice names as little as it can.
    while inner := [entry for entry in _sum_by_entry(files, path).items() if entry[1] > 0.8 * size]:
        path = f"{path}/{inner[0][0]}"
        size = inner[0][1]
    name = os.path.relpath(path)
    pattern = shlex.quote(escape(name if "/" in name else f"./{name}"))
    return f"If the script doesn't read {name} ({format_bytes(size)}), add --exclude {pattern}"


def name_briefly(paths: Iterable[str]) -> str:
    """Return a few names for any number of paths: the files themselves, or else the folders that hold them."""
    split_paths = [Path(path).parts for path in paths]
    names: list[str] = []
    for depth in range(1, max(map(len, split_paths), default=0) + 1):
        deeper = {parts[:depth] for parts in split_paths}
        if names and len(deeper) > MOST_NAMES:
            break
        names = sorted(os.path.join(*parts) for parts in deeper)
    return join_names(names)


def _sum_by_entry(files: Iterable[File], folder: str) -> Counter[str]:
    """Return the bytes of these files in each entry of a folder."""
    prefix = f"{folder}/"
    sizes = Counter[str]()
    for file in files:
        if file.path.startswith(prefix):
            sizes[file.path[len(prefix) :].partition("/")[0]] += file.size
    return sizes
