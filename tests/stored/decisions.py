"""What format 6 stores about evaluations and the stop."""

import json

from gradientmail_core.protocol.decision_log import Call, Claim, Monitor, Result, Stop, decision_key, encode_entry
from tests.core.protocol.records import RUN
from tests.released.stored_fields import list_fields


def list_stored():
    yield f"key {decision_key(0)}"
    result = Result(1, {}, (Call("log", {}),), (Monitor("loss"),), "a", 1.0, 0)
    for entry in (Claim(1, "a", "0", 1, 0), result, Stop(1, "a")):
        fields = json.loads(encode_entry(entry, RUN))
        yield from list_fields(f"decision {fields['kind']}", fields)
