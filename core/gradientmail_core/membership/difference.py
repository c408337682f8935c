"""One way in which a node's model differs from its run's."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Difference:
    """One way in which a joining node's model differs from the run's model.

    Attributes:
        text: The field or tensor that differs, with both its values.
        cause: The likely cause, or advice for the user.
        is_fatal: Whether the node is refused for it. Otherwise it only gets a warning.
    """

    text: str
    cause: str
    is_fatal: bool
