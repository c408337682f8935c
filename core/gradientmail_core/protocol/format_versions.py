"""The version numbers of the stored format, and the errors for a run that this library can't read.

A run has the format number that is in its manifest. If you change a key, a field or the meaning of one, add a number
here. Old nodes then stop before they write, instead of taking new records for damaged ones.
``migrate/older_manifests.py`` says what each format added.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from gradientmail_core.errors import RunMismatch
from gradientmail_core.protocol.strict_json import Count, Rejected, decode, matching

FORMATS: Final[Mapping[int, str]] = {
    1: "0.1.0",
    2: "0.1.0",
    3: "0.1.0",
    4: "0.2.0",
    5: "0.3.0",
    6: "0.4.0",
    7: "0.5.0",
    8: "0.6.0",
    9: "0.7.0",
    10: "0.8.0",
    11: "0.9.0",
    12: "0.10.0",
    13: "0.11.0",
}
"""The formats that this version reads, each with the first version of the library that does."""

NEWEST_FORMAT: Final = max(FORMATS)
"""The format of every new run, and of a job's assignments. ``migrate/`` converts the older ones."""

READABLE_SINCE: Final = "readable_since"
"""The manifest's field for the first version of the library that reads the run.

It exists from format 2 on, and keeps its name and meaning in all later formats.
"""


@dataclass(frozen=True, slots=True)
class _Format:
    format: Count


@dataclass(frozen=True, slots=True)
class _FirstReader:
    readable_since: Annotated[str, matching("[0-9][0-9a-z.+]{0,31}")]


def check_format(manifest: bytes, url: str) -> int | None:
    """Return the format number of the bytes of a ``manifest.json``; None if they don't have one.

    Raises:
        RunMismatch: The format is too new for this library. The message names the run's mailbox ``url``.
    """
    stored = decode(manifest, _Format, len(manifest))
    if isinstance(stored, Rejected):
        return None
    number = stored.format
    if number > max(FORMATS):
        reader = decode(manifest, _FirstReader, len(manifest))
        if isinstance(reader, Rejected):
            wanted = f"in a version that reads format {number}"
        else:
            wanted = f"{reader.readable_since} or newer"
        raise RunMismatch(
            f"The run at {url} has format {number}, and this version reads formats up to {max(FORMATS)}.",
            f"Use gradientmail-trainers {wanted}, as on the machine that created the run.",
        )
    return number
