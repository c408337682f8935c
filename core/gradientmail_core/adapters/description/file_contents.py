"""Short digests of the files that an option names, which are equal wherever those files are."""

import glob
import hashlib
import itertools
import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from gradientmail_core.protocol.training_records import Content

BLOCK_BYTES: Final = 1 << 16
FILE_BLOCKS: Final = 1024
"""A file that an option names is read whole up to 64 MiB. Of a larger one, this many evenly spaced blocks are read."""
FOLDER_BLOCKS: Final = 32
"""The same for each file of a folder, which may be on a slow network disk."""
FOLDER_FILES: Final = 100
"""How many files of a folder are read: enough for a model or some shards, but no million images."""
LISTED_FILES: Final = 10_000
"""How many files of a folder count at least by their names and sizes."""


def digest_file(path: str, blocks: int = FILE_BLOCKS) -> str:
    """Return a short digest of a file's size and content. At most ``blocks`` blocks are read."""
    size = os.path.getsize(path)
    result = hashlib.sha256()
    with open(path, "rb") as file:
        for offset in range(0, size, max(BLOCK_BYTES, size // blocks)):
            file.seek(offset)
            result.update(file.read(BLOCK_BYTES))
    result.update(str(size).encode())
    return result.hexdigest()[:12]


def digest_bytes(content: bytes) -> str:
    """Return what :func:`digest_file` gives for a small file with this ``content``."""
    return hashlib.sha256(content + str(len(content)).encode()).hexdigest()[:12]


def describe_content(text: str, started_at: float) -> Content:
    """Return digests of the files that ``text`` names: a file, a folder, a pattern, or several with commas.

    Args:
        text: The value of an option.
        started_at: When the command began to write files, in seconds since 1970. Newer files are its own.
    """
    path = os.path.expanduser(text)
    is_file = os.path.isfile(path)
    listed = [("", path)] if is_file else list(itertools.islice(_list_files(path), LISTED_FILES))
    files: list[str] = []
    written: list[str] = []
    unread = []
    for name, file in listed:
        with suppress(OSError):  # the script can't read it either
            status = os.stat(file)
            is_written = started_at <= status.st_mtime <= time.time()
            if len(files) + len(written) < FOLDER_FILES:
                digest = digest_file(file, FILE_BLOCKS if is_file else FOLDER_BLOCKS)
                (written if is_written else files).append(_digest_text(name + digest))
            elif not is_written:
                unread.append((name, status.st_size))
    if unread:
        files.append(_digest_text(repr(unread)))
    # The project's own folder also holds the logs, the results and often the mailbox.
    holds_project = os.path.join(os.getcwd(), "").startswith(os.path.join(os.path.realpath(path), ""))
    return Content(" ".join(files), " ".join(written), is_output=holds_project)


def list_change_times(text: str) -> Iterator[float]:
    """Yield when each file that ``text`` names was last changed, in seconds since 1970."""
    for _, file in itertools.islice(_list_files(os.path.expanduser(text)), LISTED_FILES):
        with suppress(OSError):
            yield os.path.getmtime(file)


def _list_files(text: str) -> Iterator[tuple[str, str]]:
    """Yield the relative name and the path of each file that ``text`` names, in a fixed order, except hidden ones."""
    for part in [text] if os.path.isdir(text) else re.split(r",(?![^{]*\})|::", text):
        if os.path.isdir(part):
            for parent, folders, names in os.walk(part, followlinks=True):
                folders[:] = sorted(name for name in folders if not name.startswith((".", "__pycache__")))
                paths = [os.path.join(parent, name) for name in sorted(names) if not name.startswith(".")]
                yield from ((os.path.relpath(path, part), path) for path in paths if os.path.isfile(path))
        elif os.sep in part or os.path.isfile(part):
            # A range such as {0..9} selects among the matches, so the pattern is a part of each name.
            for path in filter(os.path.isfile, sorted(glob.glob(re.sub(r"\{.*?\}", "*", part)))):
                yield f"{os.path.basename(part)} {os.path.basename(path)}", path


def _digest_text(text: str) -> str:
    """Return a short digest of ``text``, which may hold a file name in any encoding."""
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:10]
