"""Checks the arguments of a session, so that mistakes are reported before the run is joined or a step is counted."""

import operator

from gradientmail_core.errors import ConfigurationError


def parse_sample_count(samples: object) -> int:
    """Return ``samples`` as an int. Any kind of integer is accepted, such as numpy's or a tensor with one element."""
    try:
        count = operator.index(samples)  # type: ignore[arg-type]  # raises for anything but an integer
    except TypeError:
        raise ConfigurationError(
            f"step({samples!r}) has no valid number of samples.", "Give a whole number, such as len(batch)."
        ) from None
    if count < 0:
        raise ConfigurationError(f"step({count}) has a negative number of samples.", "Give 0 or more.")
    return count


def length_of(batch: object) -> int:
    """Return the length of a batch, or 1 if it has none."""
    try:
        return len(batch)  # type: ignore[arg-type]  # raises for anything without a length
    except TypeError:
        return 1


def check_numbers(min_nodes: int, lease_timeout: float, progress_timeout: float) -> None:
    """Raise :class:`ConfigurationError` if one of these values can't work."""
    if min_nodes < 1:
        raise ConfigurationError(f"min_nodes is {min_nodes}.", "Use 1 or more.")
    for name, seconds in (("lease_timeout", lease_timeout), ("progress_timeout", progress_timeout)):
        if seconds <= 0:
            raise ConfigurationError(f"{name} is {seconds}.", "Use a number of seconds above 0.")
