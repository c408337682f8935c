"""Where a job stores the buffers that training changes and that no merge contains, in the format of safetensors::

job/state/buffers                       the newest ones, after the step that they belong to
job/orders/buffers-{step}-{slot}        those on which the machines have agreed for an evaluation, or at the end
"""

import struct
from typing import Final

from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.order_records import BUFFERS, MAX_ORDER_BYTES, agree_on_bytes
from gradientmail_core.utils.clock import Clock

NEWEST_BUFFERS: Final = f"{JOB}state/buffers"
_STEP: Final = struct.Struct("<q")


def encode_newest(step: int, buffers: bytes) -> bytes:
    """Return the object for :data:`NEWEST_BUFFERS`."""
    return _STEP.pack(step) + buffers


async def read_newest(mailbox: Mailbox, after: int = 0) -> bytes:
    """Return the newest stored buffers; empty bytes unless they are from a later step than ``after``."""
    body = bytes(await bounded_get(mailbox, NEWEST_BUFFERS, MAX_ORDER_BYTES) or b"")
    return body[_STEP.size :] if len(body) > _STEP.size and _STEP.unpack_from(body)[0] > after else b""


async def agree_on_buffers(mailbox: Mailbox, clock: Clock, step: int, proposal: bytes = b"") -> bytes:
    """Return the first buffers that a machine has proposed for ``step``. Without a ``proposal``, there may be none."""
    return bytes(await agree_on_bytes(mailbox, clock, f"{BUFFERS}-{step}", proposal))


async def read_buffers(mailbox: Mailbox, clock: Clock, step: int) -> bytes:
    """Return the buffers for the job's model of ``step``: the agreed ones, or else the newest. They may be empty."""
    return await agree_on_buffers(mailbox, clock, step) or await read_newest(mailbox)
