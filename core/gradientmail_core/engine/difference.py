"""One way in which a node's model differs from its run's."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Difference:
    """A field or tensor with both its values, and the likely cause."""

    text: str
    cause: str
    is_fatal: bool
