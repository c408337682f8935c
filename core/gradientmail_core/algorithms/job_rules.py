"""The numbers that decide the quality of a shared job. docs/job-rules.md has the equations that use them.

They are no setting, and no run stores them. Only simulated nodes get other ones, to measure what a rule is worth.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from gradientmail_core.algorithms.outer_optimizers import COOLDOWN_SHARE, MIN_KEPT_COSINE, OVERSHOOT_COSINE


@dataclass(frozen=True, slots=True)
class JobRules:
    """The tuned numbers, and a switch for each rule that no number turns off."""

    # -- a node's step: algorithms/job_rate.py
    rate_exponent: float = 0.5
    """The learning rate grows with the root of the nodes, as for a larger batch with Adam."""
    trend_weight: float = 2.0
    """The trend was 0.1 to 0.3 at recipes' rates, and -0.07 at the best ones. Eight nodes need 4 to 8 there, and 2."""
    trend_nodes: int = 8
    """A trend corrects the rate of fewer nodes by as much as that of this number. It says how far the rate is from the
    right one, whatever their number. Otherwise two nodes fall behind one machine while the loss drops steeply."""
    warm_up_share: float = 0.15
    """Recipes warm up for a tenth of the job at most, and the trend lags."""
    warm_up_trend: float = 0.15
    """While a rate warms up, the trend reaches this value even if the full rate is too high."""
    max_stride: int = 8
    """A ``beta1`` of 0.9 then becomes 0.43. Without any momentum, the loss was much higher."""

    # -- the outer step: algorithms/job_step.py
    adds_independent: bool = True
    continued_gain: float = 1.5
    """The earlier merges are noisy, so a projection on them underestimates the lasting part of a delta."""
    exempts_token_rows: bool = True
    whitens: bool = True
    min_kept_cosine: float = MIN_KEPT_COSINE
    whitened_nodes: int = 4
    steep_trend: float = 0.15
    """Whitening slows the few directions of a steep descent: two nodes then fell behind one machine by a third of the
    job. Fewer than ``whitened_nodes`` have little to make up for, so they leave a part of it out as the trend rises to
    this value. At a high rate, whose trend is about 0, they need all of it."""
    overshoot_cosine: float = OVERSHOOT_COSINE
    cooldown_share: float = COOLDOWN_SHARE
    lone_exponent: int = 2
    """A node that has trained nearly alone has lost nothing that a longer or whitened step should make up for."""

    # -- what a merge measures: diloco/job_measures.py
    usual_momentum: float = 0.9
    """The aggregator doesn't know the optimizer. Nearly all recipes use Adam with this ``beta1``."""
    subtracts_momentum: bool = True
    rounding_share: float = 0.12
    """Two bits leave out a third of a delta's length. With more bits, the share of its square is negligible."""
    new_weight: float = 0.3
    """A short job has only 30 merges, so the measures follow the last few."""
    max_growth: float = 2.0
    """A round that was held up, as by a crash, counts as at most this multiple of the usual one."""

    # -- how many nodes train: job/capacity.py
    limits_unknown: bool = True
    unknown_share: float = 0.035
    """Most fine-tunes are as good as alone with this share of their steps unknown. A whole causal model isn't."""
    first_share: float = 0.01
    ramp_share: float = 0.18
    """The model changes fastest at first, and all nodes learn the same. So the share grows in this part of the job."""
    assumed_delay: float = 4.0
    """Until merges were measured: that of a whole model on a good link."""
    root_share: float = 0.5
    """Even without a delay, a larger batch stops helping. 32 nodes were too many for 1,000 and 2,000 steps, and eight
    were fine for 300. So the other nodes are at most this share of the root of the steps."""
    full_trend: float = 0.08
    low_trend_weight: float = 5.0
    min_trend_factor: float = 0.4
    """Below ``full_trend``, the nodes' rates stay too low to keep up with the schedule. So they become fewer: at a
    job's best rate, whose trend is about -0.07, less than half as many."""
    tolerance: float = 1.15
    """The delay varies, and grows with the nodes. One that trains continues until they are too many by this factor."""
    unmerged_share: float = 0.1
    min_unmerged: float = 8
    """Steps stay unmerged for up to twice the delay, so nodes within the capacity don't reach ``unmerged_share`` of the
    job, or ``min_unmerged`` steps each. If they do, they wait."""
    trial_steps: int = 3
    trial_spacing: float = 0.02
    """A spare node trains ``trial_steps``, because it may be the fastest. Such nodes do so this share of the job apart.

    A fresh optimizer makes little of their samples: five trials in 300 steps cost a whole causal model as much as
    leaving out a tenth of the job. So in a short job, they are far enough apart to stay within the unknown share."""

    # -- when they merge: algorithms/job_rhythm.py
    spaces_merges: bool = True


RULES: Final = JobRules()

WITHOUT: Final[Mapping[str, JobRules]] = {
    "root_rate": JobRules(rate_exponent=0.0),
    "trend_rate": JobRules(trend_weight=0.0),
    "few_nodes": JobRules(trend_nodes=1),
    "warm_up": JobRules(warm_up_trend=0.0),
    "short_momentum": JobRules(max_stride=1),
    "independent_sum": JobRules(adds_independent=False),
    "continuation": JobRules(continued_gain=0.0),
    "token_rows": JobRules(exempts_token_rows=False),
    "whitening": JobRules(whitens=False),
    "whitened_length": JobRules(min_kept_cosine=1.0),
    "steep_descent": JobRules(steep_trend=math.inf),
    "overshoot": JobRules(overshoot_cosine=math.inf),
    "cooldown": JobRules(cooldown_share=0.0),
    "nearly_alone": JobRules(lone_exponent=0),
    "momentum_noise": JobRules(subtracts_momentum=False),
    "rounding_noise": JobRules(rounding_share=0.0),
    "smoothing": JobRules(new_weight=1.0, max_growth=math.inf),
    "delay_limit": JobRules(limits_unknown=False),
    "ramp": JobRules(first_share=RULES.unknown_share),
    "root_limit": JobRules(root_share=math.inf),
    "low_trend": JobRules(min_trend_factor=1.0),
    "tolerance": JobRules(tolerance=1.0),
    "waiting": JobRules(min_unmerged=math.inf),
    "trials": JobRules(trial_steps=0),
    "merge_spacing": JobRules(spaces_merges=False),
}
"""For each rule, the numbers that switch it off."""
