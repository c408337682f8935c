"""The tuned numbers that decide the quality of a shared job. docs/job-rules.md has the equations that use them.

They aren't settings, and no run stores them. Only simulated nodes get other ones, to measure what a rule is worth.

The reasons below use these terms:

* *trend*: how much successive merges point the same way, beyond what noise would give.
* *delay*: how many of each other node's latest steps a node's weights lack.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from gradientmail_core.algorithms.outer_optimizers import COOLDOWN_SHARE, MIN_KEPT_COSINE, OVERSHOOT_COSINE


@dataclass(frozen=True, slots=True)
class JobRules:
    """The tuned constants of a shared job: for the learning rate, the outer step, and how many nodes train.

    Real runs always use the defaults. The simulator changes them to switch off single rules, so a rule that no number
    turns off has a bool.
    """

    # -- a node's step: algorithms/job_rate.py
    rate_exponent: float = 0.5
    """The learning rate grows with the square root of the number of nodes, as for a larger batch with Adam."""
    trend_doublings: float = 6.0
    """The rate doubles for each 1/6 of trend. Eight nodes then reach eight times the rate in a steady descent."""
    warms_up_rate: bool = True
    """Whether the rate's factor grows from 1 during ``ramp_share`` of the job, unless most of the model is frozen.

    A script's first steps are often as long as new weights bear. A CNN that began with longer ones never recovered.
    """
    ramp_share: float = 0.1
    """The share of the job during which the rate's factor grows. It is the length of a usual warm-up."""
    ignored_trend: float = 0.2
    """Warm-up, or a delay of two steps or more, causes this trend even if the rate is too high. So it is subtracted."""
    warm_up_share: float = 0.15
    """The share of the job that counts as warm-up. Recipes warm up for a tenth at most, and the trend lags."""
    max_stride: int = 8
    """The highest power to which momentum is raised: 0.9 becomes 0.43. Without momentum, the loss was much higher."""
    slow_lag: float = 2
    """A merge counts as slow if a node makes at least this number of steps during it.

    A node then takes back a part of its own delta one step after sending it (the pullback). A faster merge arrives just
    as soon.
    """

    # -- the outer step: algorithms/job_step.py
    adds_independent: bool = True
    """Whether the step adds up what the nodes have learned independently, as one machine would, or averages it."""
    continued_gain: float = 2.5
    """The weight of the part of a delta that continues the earlier merges.

    It is above 1 because the earlier merges are noisy, so a projection on them underestimates that part.
    """
    exempts_token_rows: bool = True
    """Whether embeddings and the head are never continued. Nodes agree for long on the rows of unseen tokens."""
    whitens: bool = True
    """Whether matrices are whitened, which makes up for the other nodes' steps that a node's weights lack."""
    unwhitened_share: float = 0.5
    """With two nodes, up to this share of a step isn't whitened.

    Whitening shortens a delta's strongest directions, which are all that some jobs learn. The sum of two nodes' deltas
    is too short to make up for that. Without any whitening, though, a new transformer ends worse on two nodes.
    """
    fully_whitened_nodes: float = 3.0
    """The unwhitened share falls to 0 at this number of nodes, because the sum of their deltas is longer."""
    lasting_cosine: float = OVERSHOOT_COSINE
    """From this cosine with the earlier deltas, a delta's strongest directions don't overshoot, and needn't shrink."""
    # These three are shared with Isotropic, and explained in algorithms/outer_optimizers.py.
    min_kept_cosine: float = MIN_KEPT_COSINE
    overshoot_cosine: float = OVERSHOOT_COSINE
    cooldown_share: float = COOLDOWN_SHARE

    # -- what a merge measures: diloco/ledger/job_measures.py
    usual_momentum: float = 0.9
    """Assumed for an optimizer that doesn't show its momentum. Nearly all recipes use Adam with this ``beta1``."""
    subtracts_momentum: bool = True
    """Whether the trend leaves out the optimizer's momentum, which makes even pure noise continue earlier merges."""
    rounding_share: float = 0.2
    """Two bits leave out this share of a heavy-tailed delta's squared length. With more bits, it is negligible."""
    unmoved_loss: float = 0.4
    """The share of the momentum's effect that is missing if rounding leaves nearly all weights unmoved.

    A weight in bf16 moves only at the peaks of its momentum, which pass sooner. The share was measured with pure noise,
    for 2 or 4 nodes and deltas of 1 to 4 steps.
    """
    new_weight: float = 0.3
    """A new measurement's weight in the moving averages. A short job has only 30 merges, so the last few count."""
    max_growth: float = 2.0
    """A round that was held up, as by a crash, counts as at most this multiple of the usual one."""

    # -- how many nodes train: job/capacity.py
    adapter_steps: int = 300
    """With a frozen base, more than two nodes train only if the job has this many steps for each.

    With up to 100 steps each, four of seven such jobs ended worse, with up to 39 % more loss. With 300, it was 2 %.
    """
    whole_steps: int = 600
    """The same for a whole model. With 75 to 250 steps each, five of 13 such jobs ended worse on four nodes."""
    many_merges: float = 80
    """More than two nodes train only if the job then has time and money for this many merges.

    Long jobs ended worse with about 45, on a slow link or a low budget. A job aims at 100.
    """
    min_merges: float = 10
    """If two nodes would finish a job within fewer merges, one trains alone.

    With 6 to 8 merges, two ended as well as one machine does with 55 to 85 % of the steps, so they saved no time.
    """
    tolerance: float = 1.15
    """A training node continues until its merges are too slow by this factor, because their time varies."""
    unmerged_share: float = 0.1
    """A node waits if its unmerged steps, times the other training nodes, reach this share of the job.

    Steps stay unmerged for up to twice the delay, so that doesn't happen while the nodes are within their limit.
    """
    min_unmerged: float = 8
    """No node waits with fewer unmerged steps than this. A whole model has as many on a good connection."""
    trial_steps: int = 3
    """A node that the job doesn't need still trains this number of steps, because it may turn out to be the fastest."""
    trial_spacing: int = 120
    """The trials of such nodes are this many steps of the job apart.

    A fresh optimizer makes little of their samples: five trials in 300 steps cost a whole causal model as much as
    leaving out a tenth of the job.
    """

    # -- when they merge: algorithms/job_rhythm.py
    spaces_merges: bool = True
    """Whether merges may be up to a hundredth of the job apart. Otherwise they are as frequent as possible."""

    def find_early_doubt(self, progress: float) -> float:
        """Return how much to distrust it that successive merges point the same way, which they do during any warm-up.

        It is 1 until ``progress``, the trained share of the job, reaches ``warm_up_share``. At twice that, it is 0.
        """
        return min(max(2 - progress / self.warm_up_share, 0.0), 1.0)


RULES: Final = JobRules()

WITHOUT: Final[Mapping[str, JobRules]] = {
    "root_rate": JobRules(rate_exponent=0.0),
    "trend_rate": JobRules(trend_doublings=0.0),
    "rate_warm_up": JobRules(warms_up_rate=False),
    "ignored_trend": JobRules(ignored_trend=0.0),
    "short_momentum": JobRules(max_stride=1),
    "independent_sum": JobRules(adds_independent=False),
    "continuation": JobRules(continued_gain=0.0),
    "token_rows": JobRules(exempts_token_rows=False),
    "whitening": JobRules(whitens=False),
    "whitened_length": JobRules(min_kept_cosine=1.0),
    "overshoot": JobRules(overshoot_cosine=math.inf),
    "cooldown": JobRules(cooldown_share=0.0),
    "momentum_noise": JobRules(subtracts_momentum=False),
    "rounding_noise": JobRules(rounding_share=0.0),
    "smoothing": JobRules(new_weight=1.0, max_growth=math.inf),
    "length_limit": JobRules(adapter_steps=1, whole_steps=1),
    "merge_limit": JobRules(many_merges=0),
    "tolerance": JobRules(tolerance=1.0),
    "waiting": JobRules(min_unmerged=math.inf),
    "few_merges": JobRules(min_merges=0),
    "trials": JobRules(trial_steps=0),
    "merge_spacing": JobRules(spaces_merges=False),
}
"""For ablations: the constants with one rule switched off, by the rule's name in docs/job-rules.md."""
