"""Records the weights and evaluations with which each node has ended a job, so that the job can check itself.

Each node writes its own record, for each length that the job has had::

    job/endings/{step:010d}-{node}
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated, Final

import numpy as np

from gradientmail_core.events import count_of, join_names
from gradientmail_core.mailbox.base import Mailbox, list_all
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.node_names import NODE_PATTERN
from gradientmail_core.protocol.parallel_transfers import transfer_each
from gradientmail_core.protocol.records import MAX_PARTICIPANTS, MAX_RECORD_BYTES, digest
from gradientmail_core.protocol.strict_json import Count, Sha256, decode, matching
from gradientmail_core.tensors.kernels import checksum
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout

ENDINGS: Final = f"{JOB}endings/"
# The lowest mantissa bits of an fp32 value, which are 0 if it was converted from the shorter format.
_BELOW_BF16 = 0xFFFF
_BELOW_FP16 = 0x1FFF


@dataclass(frozen=True, slots=True)
class Ending:
    """The record of how one node has ended a job. Comparing them shows whether all nodes got the same model.

    Attributes:
        step: The job's last step, or the step at which it was stopped early.
        weights: A digest of the node's final weights.
        precision: A digest of their number formats. Weights are comparable only if this is equal.
        evaluations: How many evaluations the job has made.
        left_out: How many further ones the node's script asks for, which the job hasn't made.
    """

    node: Annotated[str, matching(NODE_PATTERN)]
    step: Count
    weights: Sha256
    precision: Sha256
    evaluations: Count
    left_out: Count

    @property
    def key(self) -> str:
        """The mailbox key under which this record is stored."""
        return f"{ENDINGS}{self.step:010d}-{self.node}"


def digest_weights(fragments: Iterable[tuple[FragmentLayout, FlatArray]]) -> tuple[str, str]:
    """Return two digests of a model's fragments: one of the values, and one of the tensors' number formats.

    The formats (bf16, fp16 or fp32) are inferred from the lowest bits of the values.
    """
    checksums = []
    formats = []
    for layout, values in fragments:
        checksums.append(checksum(values))
        for piece in layout.pieces:
            bits = np.bitwise_or.reduce(values[piece.offset : piece.offset + piece.elements].view(np.uint32))
            # 0 for bf16, 1 for fp16, 2 for fp32
            formats.append(sum(1 for mask in (_BELOW_BF16, _BELOW_FP16) if bits & mask))
    return digest("".join(checksums)), digest(bytes(formats))


def is_sound(endings: Sequence[Ending]) -> bool:
    """Return whether all nodes that use the same number formats have ended with the same weights."""
    precisions = {ending.precision for ending in endings}
    models = {(ending.precision, ending.weights) for ending in endings}
    return len(precisions) == len(models)


def describe_endings(endings: Sequence[Ending]) -> str:
    """Return sentences for the user on how many evaluations were made, and whether the nodes' final weights agree.

    The text is empty if there is nothing to say.
    """
    sentences = []
    made, left_out = max(((ending.evaluations, ending.left_out) for ending in endings), default=(0, 0))
    if made + left_out:
        sentences.append(f"{made:,} of {count_of(made + left_out, 'evaluation')} made.")

    groups: dict[str, list[str]] = {}  # the nodes, by the digest of their weights
    for ending in endings:
        groups.setdefault(ending.weights, []).append(ending.node)
    if not is_sound(endings):
        sides = " against ".join(map(join_names, groups.values()))
        sentences.append(f"The machines ended with different weights: {sides}. `gradientmail export` gives the job's.")
    elif len(groups) > 1:
        sentences.append("The machines' weights have different number formats, so not all could be compared.")
    elif len(endings) > 1:
        sentences.append(f"The {len(endings)} machines that have ended so far have the same merged weights.")
    return " ".join(sentences)


async def read_endings(mailbox: Mailbox, step: int) -> list[Ending]:
    """Download the valid records of the nodes that have so far ended the job after ``step``."""

    async def read(key: str) -> object:
        body = await bounded_get(mailbox, key, MAX_RECORD_BYTES) or b""
        return decode(body, Ending, MAX_RECORD_BYTES)

    keys = [entry.key for entry in await list_all(mailbox, ENDINGS) if entry.key.startswith(f"{ENDINGS}{step:010d}-")]
    records = await transfer_each(keys[:MAX_PARTICIPANTS], read)
    pairs = zip(records, keys, strict=False)
    return [record for record, key in pairs if isinstance(record, Ending) and record.key == key]
