"""The tuned numbers that decide the quality of a shared job. docs/job-rules.md has the equations that use them.

They aren't settings, and no run stores them. Only simulated nodes get other ones, to measure what a rule is worth.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from gradientmail_core.algorithms.outer_optimizers import COOLDOWN_SHARE, MIN_KEPT_COSINE


@dataclass(frozen=True, slots=True)
class JobRules:
    """The tuned constants of a shared job: for the learning rate, the outer step, and how many nodes train.

    Real runs always use the defaults. The simulator changes them to switch off single rules, so a rule that no number
    turns off has a bool.
    """

    warm_up_share: float = 0.1
    """A whole model's longer steps grow during this share of the job, which is the length of a usual warm-up.

    A script's first steps are often as long as new weights bear. A CNN that began with longer ones never recovered.
    """

    # -- a node's step: algorithms/job/rate.py
    raises_rate: bool = True
    """Whether the learning rate grows with the number of nodes."""
    max_stride: int = 8
    """The highest power to which momentum is raised: 0.9 becomes 0.43. Without momentum, the loss was much higher."""
    slow_lag: float = 2
    """A merge counts as slow if a node makes at least this number of steps during it.

    A node then takes back a part of its own delta one step after sending it (the pullback). A faster merge arrives just
    as soon.
    """

    # -- the outer step: algorithms/job/step.py
    adds_independent: bool = True
    """Whether the step adds up what the nodes have learned independently, as one machine would, or averages it."""
    whitens: bool = True
    """Whether matrices are whitened, which makes up for the other nodes' steps that a node's weights lack."""
    adds_lasting: bool = True
    """Whether a part of a delta that continues the earlier merges is added up as it is, without whitening.

    Whitening shortens a delta's strongest directions, which are all that a model with few outputs learns.
    """
    continued_gain: float = 2.5
    """The weight of a delta's projection on the earlier merges.

    It is above 1 because the earlier merges are noisy, so the projection underestimates what continues them.
    """
    exempts_token_rows: bool = True
    """Whether embeddings and the head are never continued. Nodes agree for long on the rows of unseen tokens."""
    knows_games: bool = True
    """Whether a game of several losses, such as a GAN, is only averaged. Longer outer steps make it circle."""
    # These two are shared with Isotropic, and explained in algorithms/outer_optimizers.py.
    min_kept_cosine: float = MIN_KEPT_COSINE
    cooldown_share: float = COOLDOWN_SHARE

    # -- how many nodes train: job/capacity.py
    adapter_steps: int = 300
    """With a frozen base, more than two nodes train only if the job has this many steps for each.

    With up to 100 steps each, four of seven such jobs ended worse, with up to 39 % more loss. With 300, it was 2 %.
    """
    whole_steps: int = 1000
    """The same for a whole model. With about 600 steps each, three such jobs ended worse on four to six nodes.

    Adam needs this many steps to learn the size of rare gradients, such as a rare token's, and each node learns alone.
    """
    first_steps: int = 160
    """Only two nodes train this many steps at the start of a whole model, while its weights change fastest.

    With 120 such steps, four nodes did half the harm to a CNN without warm-up. One node for 48 steps did no better.
    """
    many_merges: float = 80
    """More than two nodes train only if the job then has time and money for this many merges.

    Long jobs ended worse with about 45, on a slow link or a low budget. A job aims at 100.
    """
    min_merges: float = 10
    """If two nodes would finish a job within fewer merges, one trains alone. If merges turn out that rare, nodes wait.

    With 6 to 8 merges, two ended as well as one machine does with 55 to 85 % of the steps, so they saved no time.
    """
    min_unmerged: float = 8
    """No node waits with fewer unmerged steps than this. A whole model has as many on a good connection."""
    tolerance: float = 1.15
    """A training node continues until its merges are too slow by this factor, because their time varies."""
    tries_spares: bool = True
    """Whether a node that the job doesn't need trains until its step is timed, because it may be the fastest."""

    def find_warm_up(self, progress: float, *, has_frozen_base: bool) -> float:
        """Return how much of the longer steps a model bears, from 0 to 1, after the share ``progress`` of its job.

        An adapter bears all from the start: it begins at zero, and has far to go in one direction.
        """
        return 1.0 if has_frozen_base or progress >= self.warm_up_share else progress / self.warm_up_share


RULES: Final = JobRules()

WITHOUT: Final[Mapping[str, JobRules]] = {
    "warm_up": JobRules(warm_up_share=0.0),
    "root_rate": JobRules(raises_rate=False),
    "short_momentum": JobRules(max_stride=1),
    "pullback": JobRules(slow_lag=math.inf),
    "independent_sum": JobRules(adds_independent=False),
    "whitening": JobRules(whitens=False),
    "whitened_length": JobRules(min_kept_cosine=1.0),
    "lasting_sum": JobRules(adds_lasting=False),
    "continuation": JobRules(continued_gain=0.0),
    "token_rows": JobRules(exempts_token_rows=False),
    "cooldown": JobRules(cooldown_share=0.0),
    "games": JobRules(knows_games=False),
    "length_limit": JobRules(adapter_steps=1, whole_steps=1),
    "first_steps": JobRules(first_steps=0),
    "merge_limit": JobRules(many_merges=0),
    "few_merges": JobRules(min_merges=0),
    "trials": JobRules(tries_spares=False),
}
"""For ablations: the constants with one rule switched off, by the rule's name in docs/job-rules.md."""
