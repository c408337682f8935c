"""The numbers of the stored formats, and what a node says about a run that it can't read.

The manifest's number is the run's. Whoever changes a key, a field or the meaning of one adds a number here: old nodes
then stop before they write, instead of taking new records for damaged ones.
"""

import re
import shlex
from collections.abc import Mapping
from typing import Final

from gradientmail_core.errors import RunMismatch
from gradientmail_core.protocol.strict_json import Fields, Rejected, parse_object, parse_or_reject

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
}
"""The formats that this version reads, each with the first version of the library that does."""

READABLE_SINCE: Final = "readable_since"
"""From format 2 on, the manifest's field for that version. It keeps its name and meaning in all later formats."""

_VERSION: Final = re.compile(r"[0-9][0-9a-z.+]{0,31}\Z")


def check_format(manifest: bytes, url: str) -> None:
    """Raise :class:`RunMismatch`, with what to do, if the manifest is that of a newer format or has to be converted."""
    fields = _parse(manifest)
    if fields is None:
        return
    number = parse_or_reject(lambda: fields.count("format"))
    if isinstance(number, int) and number > max(FORMATS):
        version = parse_or_reject(lambda: fields.text(READABLE_SINCE, _VERSION))
        wanted = f"in a version that reads format {number}" if isinstance(version, Rejected) else f"{version} or newer"
        raise RunMismatch(
            f"The run at {url} has format {number}, and this version reads formats up to {max(FORMATS)}.",
            f"Use gradientmail-trainers {wanted}, as on the machine that created the run.",
        )
    if is_tape_manifest(manifest):
        raise RunMismatch(
            f"The run at {url} has the layout of an earlier version, with its commits under tape/.",
            f"Stop its nodes. Then convert it, with your script's whole URL: gradientmail migrate {shlex.quote(url)}",
        )


def is_tape_manifest(manifest: bytes) -> bool:
    """Return True for the manifest of a run with its commits under ``tape/``. It has the number 1, too."""
    fields = _parse(manifest) if b'"closers"' in manifest else None
    return fields is not None and "closers" in fields and "theta" in fields


def _parse(manifest: bytes) -> Fields | None:
    fields = parse_or_reject(lambda: parse_object(manifest, len(manifest)))
    return None if isinstance(fields, Rejected) else fields
