"""Judges from a job's measures whether sharing has probably made its model worse."""

from typing import Final

from gradientmail_core.events import ModelMayBeWorse
from gradientmail_core.protocol.records import JobMeasures

HARMFUL_SHARE: Final = 0.14
"""Jobs near convergence ended worse than one machine with 17 % of their steps redundant, and not with 13 %."""
REGAINED_PER_TREND: Final = 2.0
"""Jobs whose merges still led on at the end kept up although twice their trend was redundant."""
JUDGED_FROM: Final = 0.9
"""Before this share of the job, the trend often falls and rises again."""


def find_harm(measures: JobMeasures, merged: int, steps: int) -> ModelMayBeWorse | None:
    """Return a warning for a job of ``steps``, of which nearly all are ``merged``."""
    if not merged or merged < JUDGED_FROM * steps:
        return None
    share = min(measures.redundant / merged, 1.0)
    is_harmed = share - REGAINED_PER_TREND * max(measures.trend or 0.0, 0.0) > HARMFUL_SHARE
    return ModelMayBeWorse(share) if is_harmed else None


def describe_harm(measures: JobMeasures, steps: int) -> str:
    """Return that warning as sentences for a job that has ended after ``steps``; empty if there is none."""
    text = str(find_harm(measures, steps, steps) or "")
    return text and f"{text[0].upper()}{text[1:]}."
