"""Estimates the speed-up that a stopwatch around the whole command would show. In doubt, it errs on the low side."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, median
from typing import Final

from gradientmail_core.algorithms.speed_up_estimate import LONGEST_STEP, estimate_alone_seconds

LIBRARY_SECONDS: Final = 1.5
"""Of a script's time before it joins, importing this library and looking for the stored training take about this."""
END_SECONDS: Final = 2.0
"""After the verdict, the machines compare their weights, and the launcher waits for its hosts and their files."""
QUIET_SHARE: Final = 0.25
"""This part of the steps, with the least merging beside them, shows how fast a machine is by itself."""
LEAST_QUIET_STEPS: Final = 3
"""The mean of fewer steps is mostly chance."""


@dataclass(frozen=True, slots=True)
class OutsideTraining:
    """The seconds of a command before its job's first step, and after its last merge.

    Attributes:
        own_seconds: What the script needs without sharing, too, such as loading the model.
        added_seconds: What sharing has added.
    """

    own_seconds: float = 0.0
    added_seconds: float = 0.0

    @property
    def seconds(self) -> float:
        """Both kinds of time together."""
        return self.own_seconds + self.added_seconds

    def find_speed_up(self, alone_seconds: float, shared_seconds: float) -> float:
        """Return the whole command's speed-up, from how long its training takes alone, and has taken shared."""
        return (self.own_seconds + alone_seconds) / (self.seconds + shared_seconds)


def divide_command(
    script_seconds: float, queued_seconds: float, launcher_seconds: float, joining_seconds: float
) -> OutsideTraining:
    """Return the time outside the first job of a script that a launcher looks after.

    Args:
        script_seconds: How long the script had run when it began to join, without any wait for its launcher.
        queued_seconds: How long it has waited for a core. The launcher and ssh may have taken that.
        launcher_seconds: For how long the launcher has delayed it.
        joining_seconds: The time from then until the job was open.
    """
    own_seconds = max(script_seconds - queued_seconds - LIBRARY_SECONDS, 0.0)
    all_seconds = launcher_seconds + max(script_seconds, 0.0) + joining_seconds + END_SECONDS
    return OutsideTraining(own_seconds, all_seconds - own_seconds)


def estimate_from_quiet_steps(step_seconds: Sequence[float], background_seconds: Sequence[float], steps: int) -> float:
    """Estimate how many seconds ``steps`` steps would take if none were slower than those with little merging.

    Merging also slows a step in ways that no processor clock shows: through memory, Python's lock, and ssh.

    Args:
        step_seconds: The duration of each step that this machine has trained.
        background_seconds: For each of them, how long the node's other threads have worked meanwhile.
        steps: The number of steps to estimate the time for.
    """
    measured = estimate_alone_seconds(step_seconds, steps, 0.0, 0.0)
    longest = LONGEST_STEP * median(step_seconds or [0.0])
    pairs = zip(step_seconds, background_seconds, strict=True)
    usual = [(background / seconds, seconds) for seconds, background in pairs if 0 < seconds <= longest]
    usual.sort(key=lambda pair: pair[0])  # not by duration, which would pick the short batches among equally quiet ones
    quiet = usual[: int(QUIET_SHARE * len(usual))]
    if len(quiet) < LEAST_QUIET_STEPS:
        return measured
    return measured * min(fmean(seconds for _, seconds in quiet) / fmean(seconds for _, seconds in usual), 1.0)
