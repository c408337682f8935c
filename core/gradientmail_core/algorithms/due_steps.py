"""At which steps each fragment is merged.

With ``P`` fragments that are merged every ``H`` steps, fragment ``p`` is due at the steps ``k*H + floor((p+1)*H/P)``
for ``k = 0, 1, 2, ...`` (Streaming DiLoCo, arXiv 2501.18512, section 2.2). So each fragment is due once in every ``H``
steps, and uploads are spread evenly over time. All nodes compute the same schedule without communicating.
"""

from gradientmail_core.errors import ConfigurationError


def offset_in_cycle(fragment: int, fragments: int, sync_every: int) -> int:
    """Return the fragment's first due step.

    Raises :class:`ConfigurationError` if there is no such fragment, or ``sync_every`` is below 1.
    """
    if not 0 <= fragment < fragments or sync_every < 1:
        raise ConfigurationError(
            f"Fragment {fragment} of {fragments} can't be merged every {sync_every} steps.",
            "Use at least one fragment, and sync_every=1 or more.",
        )
    return (fragment + 1) * sync_every // fragments


def first_due_after(step: int, fragment: int, fragments: int, sync_every: int) -> int:
    """Return the fragment's first due step after ``step``."""
    offset = offset_in_cycle(fragment, fragments, sync_every)
    cycle = max(0, (step - offset) // sync_every + 1)
    return cycle * sync_every + offset


def is_due(step: int, fragment: int, fragments: int, sync_every: int) -> bool:
    """Return True if the fragment is due at ``step``."""
    return first_due_after(step - 1, fragment, fragments, sync_every) == step


def choose_first_step(fragment: int, fragments: int, interval: int) -> int:
    """Return at which step a fragment is merged first, if the run chooses its intervals.

    Several fragments are all due before the ``interval`` is over, because their first merges take longest: one node
    makes them all, while the initial model shares the link.
    """
    return 1 + fragment * (interval - 1) // fragments if fragments > 1 else interval


def choose_due_step(step: int, fragment: int, fragments: int, interval: int) -> int:
    """Return at which step a fragment is merged next, after a merge at ``step``, if the ``interval`` may have changed.

    One of several fragments moves towards its place in the cycle, by at most one step or an eighth of the interval.
    Fragments that travel together share the link, and all arrive late.
    """
    distance = (offset_in_cycle(fragment, fragments, interval) - step + interval // 2) % interval - interval // 2
    most = max(interval // 8, 1) if fragments > 1 else 0
    return step + interval + min(max(distance, -most), most)
