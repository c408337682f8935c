"""The states of earlier releases are read or rejected. ``tests/released`` has their checkpoints and handovers."""

import base64
import zlib
from collections import deque

import numpy as np
import pytest
import torch

from gradientmail_core.adapters.objects.packed_state import unpack
from gradientmail_core.migrate.older_states import read_state, upgrade_object
from gradientmail_core.protocol.strict_json import Rejected

OBJECT_OF_FORMAT_12 = (
    "eJxljk0OwiAQhcG1hyCsXbQ0catbz1C7wAJKQkELLHo7j+ZAmwjpW72Zb37eEaOsvqdCj4GeCDhl+NODpffYgIK03s2koQNQOjkhzQ62G5Tc7hhb"
    "mRb7m92KDPf5NRXyE2VyN6u01WEBzAZQzhXcPL7SjYdzKULfQV9x42WVrMnVf1gZx0N7TgusWrBxei9pRNuNd+kXKoQRLkv0vZBr1QB+KKof7p9QGA=="
)


def test_object_of_format_12_is_read():
    old = np.frombuffer(zlib.decompress(base64.b64decode(OBJECT_OF_FORMAT_12)), np.uint8)
    weight = torch.zeros(2)
    expected = {
        "flags": torch.tensor([True, False, True]),
        "model": weight,
        "mean": torch.tensor([1.5, 2.5], dtype=torch.bfloat16),
        "ids": np.arange(3, dtype=np.int16),
        "last": deque([float("inf")], 2),
    }
    assert repr(unpack(upgrade_object(old), [weight], lambda tensor: tensor)) == repr(expected)


@pytest.mark.parametrize(
    "header",
    [
        b"{",
        b'{"arrays":[],"plain":[]}',
        b'{"arrays":[["a","float32",[999999999999]]],"plain":{}}',
        b'{"arrays":[["a","float32",[-1]]],"plain":{}}',
        b'{"arrays":[["a","object",[1]]],"plain":{}}',
        b'{"arrays":[["a","float32",[65536,65536,65536,65536,65536]]],"plain":{}}',
        b'{"arrays":[],"plain":{}}',
    ],
)
def test_invalid_headers_are_rejected(header):
    assert isinstance(read_state(len(header).to_bytes(8, "little") + header + b"1234"), Rejected)
