"""What kept models and forks store."""

import json

from gradientmail_core.protocol.kept_records import FORK_NODE, KeptList, KeptModel, kept_key
from tests.released.stored_fields import list_fields


def list_stored():
    kept = KeptList("0", "0", (1,), (KeptModel(0, 5, 5, (2,), (1,), is_saved=True),), best=(0,))
    yield f"key {kept_key(1)}"
    yield f"manifest.node={FORK_NODE}"
    yield from list_fields("kept", json.loads(kept.encode()))
