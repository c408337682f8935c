"""When a node gives up because its training has diverged, as with a loss of NaN."""

from gradientmail_core.errors import SessionFailed

MAX_POISONED = 3
"""A node leaves after so many results in a row that are not finite, or far too large."""


def make_divergence_error(node: str) -> SessionFailed:
    """Return the error with which such a node leaves."""
    return SessionFailed(
        f"{node} has trained {MAX_POISONED} times in a row to values that can't be merged: "
        "they are not finite, or far too large.",
        "Check its learning rate, data, precision and hardware before it joins again.",
    )
