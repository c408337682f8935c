"""Predicts what a machine transfers when it replaces a lost one, and for how long the job does without both."""

import math
from dataclasses import dataclass
from statistics import fmean
from typing import Final

from gradientmail_core.algorithms.default_codec import FORMATS, choose_lone_codec, count_bytes
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.full_copy_interval import MAX_CHANGES
from gradientmail_core.algorithms.job.rhythm import find_usual_interval
from gradientmail_core.algorithms.merge_interval import choose_lone_interval, count_busy_seconds
from gradientmail_core.node.aggregator.full_copy_upload import JOINING_CHANGES
from gradientmail_core.node.rounds.merge_cost import MergeCost
from gradientmail_core.tools.plan.processor import estimate_work_seconds
from gradientmail_core.tools.plan.request import PlanRequest

MOMENTS: Final = 20
"""Estimates are means over this many evenly spaced moments of the job, at each of which a machine may be lost."""


@dataclass(frozen=True, slots=True)
class Replacement:
    """The average cost of replacing one lost machine of a job.

    Attributes:
        bytes_down: The bytes that the new machine downloads to get the current model.
        bytes_up: The additional bytes that the other machines upload.
        seconds: The duration of the download.
    """

    bytes_down: float
    bytes_up: float
    seconds: float


def estimate_replacement(request: PlanRequest, settings: DiLoCo, merges: float) -> Replacement:
    """Estimate the traffic and the download time that replacing one lost machine causes, on average over the job.

    Early in the job, the new machine only downloads the changes to the initial model. Later these are too large, and
    another machine uploads a full copy for it.

    Args:
        merges: How often the whole model is merged during the job.
    """
    change_bytes = count_bytes(FORMATS[0], request.parameters)
    model_bytes = count_bytes("F32", request.parameters)
    max_change_bytes = (1 + JOINING_CHANGES) * model_bytes

    # In a job of two machines, the remaining one commits alone while the other is down.
    lone_cost = MergeCost(settings, request.parameters, 1, choose_lone_codec(request.parameters), request.copy_share)
    copy_bytes = lone_cost.copy_bytes
    lone_seconds = _find_lone_seconds(request, lone_cost) if request.nodes == 2 else math.inf
    missed_bytes = lone_cost.link_bytes * request.down / lone_seconds

    # The size of all changes since the initial model, at each moment at which the machine may be lost.
    backlogs = [missed_bytes + change_bytes * merges * (moment + 0.5) / MOMENTS for moment in range(MOMENTS)]
    bytes_down = fmean(copy_bytes + change_bytes if size > max_change_bytes else size for size in backlogs)

    # A copy on request postpones the regular one, by the changes since the last copy of either kind.
    lost_machines = request.steps * request.step_seconds / (request.mtbf or math.inf)
    bytes_between_losses = change_bytes * merges / max(lost_machines, 1.0)
    postponed_share = min((missed_bytes + bytes_between_losses) / (MAX_CHANGES * model_bytes), 1 / 2)
    copy_bytes_up = fmean(copy_bytes * (1 - postponed_share) if size > max_change_bytes else 0.0 for size in backlogs)

    seconds = bytes_down / request.bandwidth
    lone_bytes_up = lone_cost.bytes_up * (request.down + seconds) / lone_seconds
    return Replacement(bytes_down, copy_bytes_up + lone_bytes_up, seconds)


def _find_lone_seconds(request: PlanRequest, cost: MergeCost) -> float:
    """Estimate the seconds between the commits of a machine that trains alone while its only partner is down.

    Args:
        cost: The cost of such a commit, which has more bits per parameter than a merge of several machines.
    """
    work_seconds = estimate_work_seconds(request.parameters * request.slowdown, 1, cost.settings.fragments)
    busy_seconds = count_busy_seconds(cost.link_bytes / request.bandwidth, work_seconds, spares_processor=True)
    return max(
        busy_seconds, choose_lone_interval(math.inf), find_usual_interval(request.steps, 1, 1) * request.step_seconds
    )
