import json
from dataclasses import replace

from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.update_checks import Failure, Rate, Suspect, UpdateChecks, UpdateSize
from tests.core.protocol.records import ROUND, SNAPSHOT

SIZE = UpdateSize("a", 0.5, 2, Rate(0.1, True))
CHECKS = UpdateChecks((SIZE,), 0.1, (Suspect(SIZE, StepSet.between(0, 2)),), "a", 1.0, SIZE)
SINCE_FORMAT_11 = ("failures", "skipped_steps")


def list_stored():
    from tests.released.stored_fields import list_fields

    yield "refusal unusual"
    checks = json.loads(replace(ROUND, checks=CHECKS).encode())["checks"]
    yield from list_fields("commit.checks", {name: checks[name] for name in checks if name not in SINCE_FORMAT_11})
    yield from list_fields("snapshot.rate", json.loads(replace(SNAPSHOT, rate=SIZE.rate).encode())["rate"])


def list_stored_failures():
    from tests.released.stored_fields import list_fields

    steps = StepSet.between(2, 4)
    commit = replace(ROUND, checks=UpdateChecks(failures=(Failure("a", steps),), skipped_steps=steps))
    checks = json.loads(commit.encode())["checks"]
    yield from list_fields("commit.checks", {name: checks[name] for name in SINCE_FORMAT_11})
    yield from (f"snapshot.{name}" for name in json.loads(replace(SNAPSHOT, skipped_steps=steps).encode()))
