"""How many steps lie between two merges, if the run chooses that itself (``sync_every=0``)."""

import math

SHORTEST_INTERVAL = 5
"""A full fine-tune of 100 steps gained 1.6 with merges every 5 steps, 1.4 with 10, and 0.3 with 25."""
LONGEST_INTERVAL = 500
"""Published studies found little loss up to this number of steps."""
LINK_SHARE = 0.75
"""Merges may occupy a connection for this share of the time. The rest is for full copies. Queues would delay merges."""
WORK_SHARE = 0.75
"""The share of the time for which merges may occupy the thread that encodes, merges and decodes."""
SPARING_WORK_SHARE = 0.125
"""Replaces that share if training loses the time, as on a CPU, or if no other node needs the merges."""
STEPS_PER_INTERVAL = 100
"""The longer a model has trained, the less a step changes it. So merges may be a hundredth of the training apart."""
SLOW_JOIN_SECONDS = 3.0
"""A node that takes longer to join counts as downloading the model. Without that, it only makes a few requests."""
JOINING_SHARE = 0.25
"""The time between commits, as a share of the time that a node has been joining. More would leave it older weights."""
LONGEST_JOINING_INTERVAL = 20.0
"""The limit of that time in seconds, because a crash loses the steps since the last commit."""
LONGEST_RESTING_INTERVAL = 120.0
"""In seconds. A resting node may have timed an outage, and a crash loses the steps since the last commit."""
BACKUP_SECONDS_PER_PARAMETER = 1e-6
"""A lone node's commit takes about 20 ns for each parameter. At this distance, that is 2 % of one core."""
LONGEST_BACKUP_INTERVAL = 120.0
"""In seconds. A crash loses the steps since the last commit."""
FRESH_STEPS = 3
"""A new node may begin without this many steps of the others, as it would lack them after a merge too."""
END_STRETCH = 0.25
"""The last interval may be longer by this part, which saves a round. The end is estimated, so it can be longer yet."""


def choose_interval(step: int, busy_steps: float = 0.0, lag_steps: float = 0.0) -> int:
    """Return after how many steps to merge again, if the run chooses the interval itself.

    Early in a training, nodes learn most from each other if they merge often. So the interval is a hundredth of the
    steps so far, unless a merge needs longer. It stays between :data:`SHORTEST_INTERVAL` and :data:`LONGEST_INTERVAL`.

    Args:
        step: The step that the run has reached.
        busy_steps: The steps between merges that connection and processor need; see :func:`count_busy_seconds`.
        lag_steps: The usual steps until a commit arrives. A fragment can't be published again before that.
    """
    needed = math.ceil(max(lag_steps, busy_steps))
    return min(max(step // STEPS_PER_INTERVAL, needed, SHORTEST_INTERVAL), LONGEST_INTERVAL)


def avoid_the_end(due_step: int, last_step: int | None, lag_steps: float, reached_step: int | None = None) -> int:
    """Return the step of the next merge, moved away from the end of the training if it is too close to that.

    If the merge's commit might not arrive before the last step, the final snapshots would have to wait for it, and then
    need a round of their own. So the merge is moved past the end, which leaves it out. If that would stretch the last
    interval too much, it comes earlier instead.

    Args:
        due_step: The planned step of the merge.
        last_step: The step at which training ends; None if it is unknown.
        lag_steps: The usual steps until a commit arrives.
        reached_step: The step at which the current interval began. With None, the merge never comes earlier.
    """
    margin = round(lag_steps) + 1  # nodes don't end at the same step
    if last_step is None or abs(due_step - last_step) > margin:
        return due_step

    before_end = last_step - margin - 1
    after_end = last_step + margin + 1
    if reached_step is None or before_end <= reached_step + lag_steps:
        return after_end
    stretches_too_much = last_step - due_step > END_STRETCH * (due_step - reached_step)
    return before_end if stretches_too_much else after_end


def count_busy_seconds(transfer_seconds: float, work_seconds: float, *, spares_processor: bool = False) -> float:
    """Return how many seconds must lie between two merges, so that they overload neither connection nor processor.

    Args:
        transfer_seconds: How long a node's uploads and downloads for one merge take.
        work_seconds: How long it encodes, merges and decodes for one merge.
        spares_processor: Leave most of the processor's time to the training.
    """
    work_share = SPARING_WORK_SHARE if spares_processor else WORK_SHARE
    return max(transfer_seconds / LINK_SHARE, work_seconds / work_share)


def choose_lone_interval(seconds_since_join: float) -> float:
    """Return how many seconds pass between the commits of a node that trains alone: from one to ten.

    Only joining nodes need these commits, and they most likely come soon after this node has joined. So the time grows.
    """
    return min(max(seconds_since_join / 10, 1.0), 10.0)


def choose_backup_interval(parameters: float) -> float:
    """Return the seconds between commits that only a restart would need; 0 if they cost next to nothing."""
    seconds = min(BACKUP_SECONDS_PER_PARAMETER * parameters, LONGEST_BACKUP_INTERVAL)
    return seconds if seconds > choose_lone_interval(0.0) else 0.0


def choose_resting_interval(transfer_seconds: float) -> float:
    """Return how many seconds pass between commits while one node trains, and a resting one takes this long for each.

    It has to download them all, and the job's end waits for its last step. With half of its time left over, it also
    catches up after a delay.
    """
    return min(2 * transfer_seconds, LONGEST_RESTING_INTERVAL)


def choose_joining_interval(joining_seconds: float) -> float:
    """Return how many seconds pass between commits while a node has been joining for this long.

    It has to download them all. So the time grows, until it catches up even over a slow connection.
    """
    return min(JOINING_SHARE * joining_seconds, LONGEST_JOINING_INTERVAL)
