"""The processes with which a node trains: one, or the ranks of ``torchrun``, Lightning's DDP or ``mlx.launch``.

One of them, the leader, takes part in the run. The others repeat what it does to the model, so all of them hold the
same parameters.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from typing import Any, Final, Protocol, TypeVar

from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.tensors.model import RestorableModel

T = TypeVar("T")


class NodeProcesses(Protocol):
    """The processes of one node, and how they communicate. Each training framework has an implementation.

    One process, the leader, takes part in the run. Methods marked *collective* are called by all, in the same order.
    """

    @property
    def size(self) -> int:
        """The number of processes."""
        ...

    @property
    def is_leader(self) -> bool:
        """Whether this process takes part in the run."""
        ...

    @property
    def model(self) -> RestorableModel:
        """The model that the leader merges. Use it only inside :meth:`run`."""
        ...

    def sum_samples(self, samples: int) -> int:
        """Collective. Return the sum of ``samples`` over all processes. Only the leader's result is correct."""
        ...

    def run(self, work: Callable[[], T]) -> T:
        """Collective. Run ``work`` on the leader, and return its result on all processes.

        The other processes repeat what ``work`` does to :attr:`model`. The result must be a value that JSON can hold.
        An error is raised unchanged on the leader, and as :class:`SessionFailed` on the others.
        """
        ...

    def close(self) -> None:
        """Collective. Release the resources through which the processes communicate."""
        ...

    def abandon(self) -> None:
        """Stop communicating, and restore parameters that are still set aside in this process. Never waits."""
        ...


class SingleProcess:
    """The :class:`NodeProcesses` of a node with one process, which is its own leader and needs no communication."""

    size: Final = 1
    is_leader: Final = True

    def __init__(self, model: RestorableModel) -> None:
        self.model = model

    def sum_samples(self, samples: int) -> int:
        """Return ``samples``, because no other process adds any."""
        return samples

    def run(self, work: Callable[[], T]) -> T:
        """Call ``work`` in this process, and return its result."""
        return work()

    def close(self) -> None:
        """Do nothing, because a single process has no connections to release."""

    def abandon(self) -> None:
        """Do nothing, because a single process has no communication to stop."""


@dataclass(frozen=True, slots=True)
class LeaderStatus:
    """The properties of the leader's :class:`Participant` that all processes know. By default, there is no run."""

    node: str = ""
    mailbox_url: str = ""
    splits_work: bool = False
    is_joined: bool = False
    has_ended: bool = False
    global_step: int = 0
    rounds_seen: int = 0
    versions: Sequence[int] = ()
    merged_tokens: int = 0
    batch_size: int | None = None
    batch_part: BatchPart | None = None
    rank: int | None = None

    def find_changes(self, leader: object) -> dict[str, Any]:
        """Return the leader's values that differ from these. A short message needs only one broadcast."""
        values = {field.name: getattr(leader, field.name) for field in fields(self)}
        return {name: value for name, value in values.items() if value != getattr(self, name)}
