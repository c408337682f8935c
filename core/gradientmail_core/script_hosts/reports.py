"""Reports from a script to the launcher that watches over it.

Each report is a line of JSON in a file, with changes to the fields of ``hosts/agent/node_state.py``.
"""

import json
import os
import re
from contextlib import suppress
from typing import Final

from gradientmail_core.utils.launch_environment import REPORT

FAILED_ALLOCATION: Final = re.compile(
    r"out of memory|can't allocate memory|_STATUS_\w*ALLOC(ATION)?_FAILED|CUFFT_ALLOC_FAILED|Invalid buffer size"
    r"|unable to find an engine to execute|Unable to find a valid cuDNN algorithm|Insufficient Memory|metal::malloc"
    r"|NVML_SUCCESS == r INTERNAL ASSERT FAILED",
    re.IGNORECASE,
)
"""Metal, the CPU's allocator and CUDA's libraries raise a plain ``RuntimeError``. cuDNN finds no way without room.

On a part of a card (MIG), PyTorch fails an assertion while it writes its usual message.
"""


def report(**changes: object) -> None:
    """Tell the launcher about changes to this node's state, by appending a line of JSON to its report file.

    The keywords are fields of ``NodeState``. Without a launcher, this does nothing. A full disk loses only the line.
    """
    if path := os.environ.get(REPORT):
        with suppress(OSError), open(path, "ab", buffering=0) as file:
            file.write(json.dumps(changes).encode() + b"\n")
