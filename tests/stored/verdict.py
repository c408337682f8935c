import json

from gradientmail_core.job.verdict import Verdict
from gradientmail_core.protocol.strict_json import canonical_json


def list_stored():
    verdict = Verdict(4, 4, 1.0)
    yield f"key {verdict.key}"
    yield from (f"verdict.{name}" for name in json.loads(canonical_json(verdict)) if name != "untimed_steps")
