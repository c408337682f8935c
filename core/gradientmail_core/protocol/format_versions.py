"""The version numbers of the stored format, and the errors for a run that this library can't read.

A run has the format number that is in its manifest. If you change a key, a field or the meaning of one, add a number
here. Old nodes then stop before they write, instead of taking new records for damaged ones.

This is what each format added, with a git commit that writes it. Formats 3 and 5 to 10 are only for jobs.
Every new run has the newest format.

* tape (c57d8d8): its commits are under ``tape/``. See ``is_tape_manifest``.
* 1 (985eea5): the protocol without the additions below. Nodes compare only the names and shapes of the trained
  parameters, and one digest of all frozen ones.
* 2 (a8ce6dc): ``descriptions/``, and the manifest's ``readable_since``.
* 3 (a8ce6dc): assignments, orders as JSON, and ``job_steps`` in snapshots and commits.
* 4 (387cbfd): ``base/``, the manifest's ``base`` and ``splits_work``, number formats that vary by round, and the
  section ``copy``. A change's result has a checksum in place of its SHA-256.
* 5 (8ec43ce): ``measures`` in commits, and ``since`` in assignments.
* 6 (be0e48f): evaluations, kept models, checks of updates, overdue steps, compact orders, divided streams,
  ``job/once/`` and ``job/verdicts/``.
* 7 (e51214f): upgrades, ``job/endings/``, and changes of the learning rate in results.
* 8 (391a589): ``job/trainings/``, ``job/best/``, ``job/replaced``, the step shape and the date, and the unit in
  heartbeats.
* 9 (b2a3a70): ``job/weights/``, ``job/logs/``, the order ``completions``, and the call ``swapped`` in results.
* 10 (c0d830a7): ``overlap`` and ``redundant`` in the measures, and ``momentum`` in rates.
* 11 (ea9779ec): ``descriptions/{run}.files``, in runs that begin with a model of transformers or PEFT; ``job/state/``;
  ``identity.evidence`` and ``instead_of`` in trainings; ``failures`` and ``skipped_steps`` in checks; ``unmoved`` and
  ``skipped_steps`` in snapshots; ``steps_on_rest`` in the step shape; ``untimed_steps`` in verdicts; digests of streams
  and held-out data without computed fields.
* 12 (ca2b53d0): PEFT's names and shapes for mlx-lm's adapters, with ``is_mlx_adapter`` in the manifest; ``output`` and
  ``lora_scales`` in the description; a run's preset, and the merge ``Mean``; the agreements between frameworks; all
  options, ``paths``, ``adapter`` and ``is_guest`` in trainings; ``job/reports/``; a loop's objects; checksums of
  deltas and changes, without a secret; ``slow_speed`` and ``transfer_seconds`` in assignments.
* 13: ``start`` and ``is_removed`` in trainings, ``job/stopped``, and claims of ``job/once/`` for each training; the
  orders ``founder``, ``trial-step``, ``one-machine``, ``edition`` and ``buffers``; ``job/state/buffers``; reductions
  in reports; ``is_game`` in rates and measures. The measures no longer have ``overlap``, ``redundant`` and ``trend``,
  rates no ``momentum``, and snapshots no ``unmoved``.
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
    13: "0.11.0",
}
"""The formats that this version reads, each with the first version of the library that does."""

NEWEST_FORMAT: Final = max(FORMATS)
"""The format of every new run, and of a job's assignments. ``compat/job_upgrade.py`` converts older jobs."""

READABLE_SINCE: Final = "readable_since"
"""The manifest's field for the first version of the library that reads the run.

It exists from format 2 on, and keeps its name and meaning in all later formats.
"""

_VERSION: Final = re.compile(r"[0-9][0-9a-z.+]{0,31}\Z")


def check_format(manifest: bytes, url: str) -> None:
    """Raise :class:`RunMismatch` if a run's format is too new for this library, or must be migrated first.

    The error tells the user what to do. A manifest that isn't valid JSON passes this check.

    Args:
        manifest: The bytes of the run's ``manifest.json``.
        url: The run's mailbox, for the message.
    """
    fields = _parse_fields(manifest)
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
    """Return whether a manifest has the old layout, in which a run's commits are stored under ``tape/``.

    That layout has the format number 1 too, so it is recognized by its fields ``closers`` and ``theta``.
    """
    fields = _parse_fields(manifest) if b'"closers"' in manifest else None
    return fields is not None and "closers" in fields and "theta" in fields


def _parse_fields(manifest: bytes) -> Fields | None:
    """Return the fields of a manifest in any format; None if it isn't a valid JSON object."""
    fields = parse_or_reject(lambda: parse_object(manifest, len(manifest)))
    return None if isinstance(fields, Rejected) else fields
