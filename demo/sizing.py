"""Chooses the length of the demo's job from a timed step, so that it shows the same on fast and slow processors."""

import time
from statistics import median
from typing import Final

import torch

from demo.model import LanguageModel, next_token_loss
from demo.settings import Settings

TRAINING_SECONDS: Final = 148.0
"""The time of one node's steps. Imports then weigh little, and the whole demo takes under five minutes."""
TIMED_STEPS: Final = 7
ROUNDING: Final = 20


def choose_steps(settings: Settings, model: LanguageModel) -> int:
    """Return how many steps one thread trains in about ``TRAINING_SECONDS``. The model's weights stay as they are."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    window = torch.zeros(settings.batch, settings.context + 1, dtype=torch.long)
    seconds = []
    for _ in range(TIMED_STEPS):
        started_at = time.monotonic()
        next_token_loss(model, window).backward()  # type: ignore[no-untyped-call]
        seconds.append(time.monotonic() - started_at)
    torch.set_num_threads(threads)
    model.zero_grad()
    return ROUNDING * max(round(TRAINING_SECONDS / median(seconds) / ROUNDING), 1)
