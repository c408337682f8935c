"""A node of several MLX processes (``mlx.launch``): rank 0 is the leader and holds the session, the others copy it.

MLX trains data-parallel: every rank holds the whole model and averages gradients, so only writes have to be repeated.
The leader finishes its work alone. Then all ranks exchange one message of fixed length: whether the work succeeded,
which tensors it wrote, and whether it reset the optimizer. The result and the tensors follow. So all ranks hold the
same parameters after each call, and an error of the leader is raised on all of them. Otherwise they would wait forever
in a collective.

MLX has no broadcast. A message is therefore the sum of the leader's integers and the other ranks' zeros, which also
keeps every bit of a float.
"""

import json
from collections.abc import Callable, Sequence
from typing import Final, TypeAlias, TypeVar, cast

import mlx.core as mx
import numpy as np

from gradientmail_core.adapters.mlx.model import MlxModel
from gradientmail_core.errors import SessionFailed

T = TypeVar("T")
Integers: TypeAlias = np.ndarray[tuple[int], np.dtype[np.int64]]

_LEADER: Final = 0
_UNSIGNED_DTYPES: Final = {2: mx.uint16, 4: mx.uint32, 8: mx.uint64}
"""The unsigned integer type for each size of an element in bytes."""

_HEADER_FIELDS: Final = 3
"""The numbers that begin the leader's first message: has failed, has reset the optimizer, and the text's length.

A flag for each tensor follows.
"""


class MlxProcesses:
    """Makes the ranks of an ``mlx.core.distributed`` group act as one node, which rank 0 (the *leader*) represents.

    It implements ``session.processes.NodeProcesses``. Each rank creates one, and uses it on its training thread.
    """

    def __init__(self, model: MlxModel, group: mx.distributed.Group) -> None:
        self.model = model
        self.size = group.size()
        self.is_leader = group.rank() == _LEADER
        self._group = group
        self._names = [tensor.name for tensor in model.schema.tensors]

    def sum_samples(self, samples: int) -> int:
        """Collective. Return the sum of all ranks' ``samples``."""
        return int(self._sum(np.array([samples], np.int64))[0])

    def run(self, work: Callable[[], T]) -> T:
        """Collective. Run ``work`` on rank 0, and return its result on all ranks. JSON must be able to hold it.

        Afterwards the other ranks repeat what ``work`` has done to the model. An error is raised unchanged on rank 0,
        and as :class:`SessionFailed` on the others.
        """
        if not self.is_leader:
            return cast(T, json.loads(self._follow_leader()))
        self.model.written_names.clear()
        self.model.was_reset = False
        try:
            result = work()
            text = json.dumps(result)
        except BaseException as error:
            self._send(str(error) or type(error).__name__, failed=True)
            raise
        self._send(text, failed=False)
        return result

    def close(self) -> None:
        """Do nothing, because an MLX group has nothing to release."""

    def abandon(self) -> None:
        """Do nothing: only rank 0 backs up parameters, and it restores them without the other ranks."""

    def _send(self, text: str, *, failed: bool) -> None:
        """Send the outcome of rank 0's work to the other ranks, with the arrays that the work has written.

        Args:
            text: The result as JSON, or the error's message if the work has ``failed``.
        """
        body = np.frombuffer(text.encode(), np.uint8)
        is_written = [name in self.model.written_names for name in self._names]
        self._sum(np.array([failed, self.model.was_reset, body.size, *is_written], np.int64))
        self._sum(body.astype(np.int64))
        for name in self._select_names(is_written):
            self._broadcast(self.model.array(name))

    def _follow_leader(self) -> str:
        """Wait for the outcome of rank 0's work, repeat its changes to the model, and return its result as JSON.

        Raises :class:`SessionFailed` if that work has failed.
        """
        header = self._sum(np.zeros(_HEADER_FIELDS + len(self._names), np.int64))
        failed, was_reset, length, *is_written = header.tolist()
        text = self._sum(np.zeros(length, np.int64)).astype(np.uint8).tobytes().decode()
        names = self._select_names(is_written)
        self.model.set_arrays({name: self._broadcast(mx.zeros_like(self.model.array(name))) for name in names})
        if was_reset:
            self.model.reset_optimizer()
        if failed:
            raise SessionFailed(f"The node's leading process failed: {text}", "See its output for the cause.")
        return text

    def _select_names(self, is_written: Sequence[bool | int]) -> list[str]:
        """Return the names of the model's tensors whose flag in ``is_written`` is set."""
        return [name for name, written in zip(self._names, is_written, strict=True) if written]

    def _broadcast(self, array: mx.array) -> mx.array:
        """Collective. Return rank 0's ``array`` on all ranks, bit for bit. The other ranks must pass zeros."""
        total = mx.distributed.all_sum(array.view(_UNSIGNED_DTYPES[array.itemsize]), group=self._group, stream=mx.cpu)
        mx.eval(total)
        return total.view(array.dtype)

    def _sum(self, numbers: Integers) -> Integers:
        """Collective. Return the elementwise sum of all ranks' ``numbers``."""
        return np.array(mx.distributed.all_sum(mx.array(numbers), group=self._group, stream=mx.cpu))
