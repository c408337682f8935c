import json
from dataclasses import replace

from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.update_checks import Failure, Rate, Suspect, UpdateChecks, UpdateSize
from tests.core.protocol.records import ROUND, SNAPSHOT

SIZE = UpdateSize("a", 0.5, 2, Rate(0.1, True))
FAILURE = Failure("a", StepSet.between(2, 4))
SKIPPED = StepSet.of([5])
CHECKS = UpdateChecks((SIZE,), 0.1, (Suspect(SIZE, StepSet.between(0, 2)),), "a", 1.0, SIZE, (FAILURE,), SKIPPED)


def list_stored():
    from tests.released.stored_fields import list_fields

    yield "refusal unusual"
    yield from list_fields("commit.checks", json.loads(replace(ROUND, checks=CHECKS).encode())["checks"])
    yield from list_fields("snapshot.rate", json.loads(replace(SNAPSHOT, rate=SIZE.rate).encode())["rate"])
    yield from list_fields(
        "snapshot.skipped_steps", json.loads(replace(SNAPSHOT, skipped_steps=SKIPPED).encode())["skipped_steps"]
    )
