"""Values on which the nodes of a job agree, such as the order of an epoch. The first proposal counts.

Created once, and changed only by an upgrade::

    job/orders/{name}-{slot}        the digest of the value

Written with a plain put::

    job/orders/{sha256}             the value, in zlib's format
"""

import zlib

from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.strict_json import SHA256
from gradientmail_core.utils.clock import Clock

ORDERS = f"{JOB}orders/"
FOUNDER = "founder"
TRIAL = "trial-step"
ALONE = "one-machine"
BUFFERS = "buffers"
"""The names of the first machine's settings, of a trial step's result, of a reason to train alone, and of buffers."""
EDITION = "edition"
"""Numbers the starts that have continued the job with another script. Each has its own of the first three."""
OF_TRAINING = tuple(f"{ORDERS}{name}-" for name in (FOUNDER, TRIAL, ALONE, BUFFERS, EDITION))
"""A fork doesn't copy these, because it may continue with another script."""
MAX_ORDER_BYTES = 2**31
"""The indices of about 400 million samples."""
ORDER_READS = 8
ORDER_RETRY_SECONDS = 0.1
"""An order is written before its digest. With pauses that double, a store that is late gets 25 s to show it."""


async def agree_on_bytes(
    mailbox: Mailbox, clock: Clock, name: str, proposal: bytes, *, compresses: bool = True
) -> bytes:
    """Propose a value under a name in the mailbox, and return the first value that any node has proposed for it.

    Args:
        proposal: This node's value. Empty bytes only look the value up; the result is then empty if there is none.
        compresses: Whether to compress the stored value. It has zlib's format either way.

    Raises:
        ConfigurationError: The proposal has more than about 2 GB.
        RunMismatch: The store has lost the agreed value.
    """
    if len(proposal) > 0.99 * MAX_ORDER_BYTES:  # zlib adds a little
        raise ConfigurationError("The order of an epoch needs more than 2 GB.", "Use a stream, or shorter epochs.")
    own_digest = await clock.compute(lambda: digest(proposal))
    level = 1 if compresses else 0

    slot = 0
    while True:
        key = f"{ORDERS}{name}-{slot}"
        stored_digest = await bounded_get(mailbox, key, len(own_digest))
        if stored_digest is None:
            if not proposal:
                return proposal
            await mailbox.put(f"{ORDERS}{own_digest}", await clock.compute(lambda: zlib.compress(proposal, level)))
            outcome = await create_once(mailbox, clock, key, own_digest.encode())
            stored_digest = own_digest.encode() if isinstance(outcome, Created) else outcome.body

        agreed_digest = stored_digest.decode("ascii", "replace")
        if SHA256.match(agreed_digest):
            return proposal if agreed_digest == own_digest else await _read_order(mailbox, clock, agreed_digest)
        slot += 1  # this slot holds something other than a digest


async def _read_order(mailbox: Mailbox, clock: Clock, sha256: str) -> bytes:
    """Download and decompress the agreed value that has this digest, and retry while it is missing or damaged.

    Raises :class:`RunMismatch` after :data:`ORDER_READS` attempts.
    """
    key = f"{ORDERS}{sha256}"
    for attempt in range(ORDER_READS):
        body = await bounded_get(mailbox, key, MAX_ORDER_BYTES) or b""
        try:
            plain = zlib.decompressobj().decompress(body, MAX_ORDER_BYTES)
        except zlib.error:
            plain = b""
        if digest(plain) == sha256:
            return plain
        await clock.sleep(ORDER_RETRY_SECONDS * 2**attempt)
    raise RunMismatch(
        f"The order of the data, {key}, is missing or damaged at {mailbox.url}.",
        "Export the model, and continue from it with another mailbox.",
    )
