"""What format 6 adds to an assignment."""

import json

from gradientmail_core.protocol.job_records import Assignment, Holder, Job
from gradientmail_core.protocol.step_sets import StepSet
from tests.core.protocol.records import RUN
from tests.released.stored_fields import list_fields


def list_stored():
    steps = StepSet.between(0, 1)
    assignment = Assignment(RUN, "0", Job(4), steps, steps, (Holder("a", "0", steps, sent=steps),))
    yield from list_fields("assignment", json.loads(assignment.encode()))
