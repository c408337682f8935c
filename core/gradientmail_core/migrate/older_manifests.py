"""Reads the manifest of an older format as today's, so that no other code has to ask for a run's format.

This is what each format added, with a git commit that writes it. Formats 3 and 5 to 10 are only for jobs.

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
* 7 (e51214f): upgrades with ``origin``, ``job/endings/``, and changes of the learning rate in results.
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
  rates no ``momentum``, and snapshots no ``unmoved``. An upgraded manifest has ``conventions`` in place of ``origin``.
  Remote checkpoints, handovers and a loop's objects are safetensors files, also in a run of an older format.
  A remote checkpoint has the parts and the record of a handover.
"""

import shlex
from dataclasses import dataclass, replace
from typing import Final

from gradientmail_core.errors import RunMismatch
from gradientmail_core.protocol.records import MAX_MANIFEST_BYTES, Conventions, Manifest, digest
from gradientmail_core.protocol.strict_json import (
    Count,
    Omissible,
    Rejected,
    Sha256,
    convert,
    load_object,
    parse_or_reject,
)

# The first format with each feature.
JOBS_SINCE: Final = 3
BASE_SINCE: Final = 4
RESULT_CHECKSUMS_SINCE: Final = 4
PULSE_SINCE: Final = 6
COMPACTION_SINCE: Final = 11
SEEDS_OF_JOBS_SINCE: Final = 11
PAYLOAD_CHECKSUMS_SINCE: Final = 12
SEEDS_OF_OTHER_RUNS_SINCE: Final = 13


@dataclass(frozen=True, slots=True)
class _Origin:
    """The manifest with which a job began, if an earlier release has upgraded it."""

    format: Count
    digest: Sha256


@dataclass(frozen=True, slots=True)
class _History:
    format: Count
    origin: Omissible[_Origin | None] = None


def read_older_manifest(body: bytes, url: str) -> Manifest | Rejected:
    """Parse the manifest of an older format, and add the conventions that its run must keep.

    Raises:
        RunMismatch: The run at ``url`` is from the first release, and must be converted first.
    """
    if is_tape_manifest(body):
        raise RunMismatch(
            f"The run at {url} has the layout of an earlier version, with its commits under tape/.",
            f"Stop its nodes. Then convert it, with your script's whole URL: gradientmail migrate {shlex.quote(url)}",
        )

    def parse() -> Manifest:
        stored = load_object(bytes(body), MAX_MANIFEST_BYTES)
        history = convert(stored, _History)
        if history.format < BASE_SINCE:  # only its format said if it is a job's
            stored |= {"base": [], "splits_work": history.format == JOBS_SINCE}
        manifest = convert(stored, Manifest)

        origin = history.origin or _Origin(manifest.format, digest(body))
        seeds_since = SEEDS_OF_JOBS_SINCE if manifest.splits_work else SEEDS_OF_OTHER_RUNS_SINCE
        conventions = Conventions(
            first_digest=origin.digest,
            has_result_checksums=origin.format >= RESULT_CHECKSUMS_SINCE,
            has_payload_checksums=origin.format >= PAYLOAD_CHECKSUMS_SINCE,
            has_older_seeds=origin.format < seeds_since,
            has_pulse=manifest.format >= PULSE_SINCE,
            allows_compaction=manifest.format >= COMPACTION_SINCE,
        )
        return replace(manifest, conventions=conventions)

    return parse_or_reject(parse)


def is_tape_manifest(manifest: bytes) -> bool:
    """Return whether a manifest is from the first release, which stored a run's commits under ``tape/``.

    That layout has the format number 1 too, so it is recognized by its fields ``closers`` and ``theta``.
    """
    if b'"closers"' not in manifest:
        return False
    fields = parse_or_reject(lambda: load_object(manifest, len(manifest)))
    return not isinstance(fields, Rejected) and "closers" in fields and "theta" in fields
