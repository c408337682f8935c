"""Which trials the benchmark has, and how long each one runs."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import product
from typing import Final, Literal, TypeAlias

from benchmarks.by_the_clock.script.methods import METHODS, PLAIN_STEPS
from benchmarks.by_the_clock.script.settings import Model, Settings
from benchmarks.by_the_clock.script.traffic import count_words
from benchmarks.finetune.grid import SHORTER_SHARE

Measure: TypeAlias = Literal["time", "loss"]


@dataclass(frozen=True, slots=True)
class Workload:
    """A job on a GPU. ``step_seconds`` is the time of a step on one machine, and ``parameters`` the trained ones."""

    title: str
    model: Model
    layers: int
    parameters: int
    steps: int
    step_seconds: float


# Each number of steps is a multiple of every peer's period, so that its last step is averaged.
WORKLOADS: Final[Mapping[str, Workload]] = {
    "lora-long": Workload("7B LoRA, 120 steps of 5 s", "lora", 32, 39_976_960, 120, 5.0),
    "lora-short": Workload("7B LoRA, 300 steps of 1 s", "lora", 32, 39_976_960, 300, 1.0),
    "lora-longest": Workload("7B LoRA, 1,200 steps of 5 s", "lora", 32, 39_976_960, 1200, 5.0),
    "whole": Workload("Whole 125M model, 600 steps of 1 s", "whole", 12, 125_237_760, 600, 1.0),
}
FLEETS: Final[Mapping[str, tuple[float, ...]]] = {"two": (1.0, 1.0), "unequal": (1.0, 0.5), "four": (1.0,) * 4}
"""The speed of each machine. The first one is the user's computer."""
LINKS: Final[Mapping[int, str]] = {100: "100 Mbit/s", 1000: "1 Gbit/s", 10_000: "10 Gbit/s"}
SEEDS: Final = (0, 1, 2)

UNSTEADY_STEPS: Final = PLAIN_STEPS + 1
"""DDP rebuilds its buckets after the first step, and PowerSGD compresses from the third."""
STEADY_STEPS: Final = 3
STEADY_SECONDS: Final = 20.0
"""A shortened trial times at least these steps and these seconds after its unsteady ones."""

QUICK_STEPS: Final = 30
QUICK_STEP_SECONDS: Final = 0.2

# For estimates on two cores.
START_SECONDS: Final = 6.0
"""The start and the end of one machine's processes."""
REAL_STEP_SECONDS: Final = 0.2
FASTEST_LINK: Final = 3e9
"""The bits per second that the processor moves through gloo, for all machines together."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The key of a row.

    Attributes:
        measure: "time" runs the sleeping job, and "loss" the small real one that stands for it.
        fleet: A key of ``FLEETS``; empty for one machine.
        link: Each machine's Mbit/s in each direction; 0 where the link can't change the result.
        share: The part of the workload's steps that the job has.
    """

    measure: Measure
    workload: str
    method: str
    fleet: str = ""
    link: int = 0
    seed: int = 0
    share: float = 1.0

    @property
    def speeds(self) -> tuple[float, ...]:
        return FLEETS[self.fleet] if self.fleet else (1.0,)

    @property
    def steps(self) -> int:
        return round(self.share * WORKLOADS[self.workload].steps)

    @property
    def loss_trial(self) -> "Trial":
        """The trial that judges this one's model. A peer waits for each message, so its link changes only the time."""
        return replace(self, measure="loss", link=self.link if self.method == "ours" else 0)

    def __str__(self) -> str:
        words = [self.measure, self.workload, self.method, self.fleet, str(self.link or "")]
        words += [f"seed{self.seed}" if self.seed else "", f"{self.steps}steps" if self.share < 1 else ""]
        return "_".join(filter(None, words))


def list_trials() -> list[Trial]:
    """Return all trials. Each workload's begin with those of one machine, which the others are compared with."""
    timed = []
    losses = []
    for workload in WORKLOADS:
        timed.append(Trial("time", workload, "alone"))
        losses += [Trial("loss", workload, "alone", seed=seed) for seed in SEEDS]
        losses.append(Trial("loss", workload, "alone", share=SHORTER_SHARE))
        for fleet, link, method in product(FLEETS, LINKS, METHODS):
            if method != "alone":
                timed.append(Trial("time", workload, method, fleet, link))
                losses.append(timed[-1].loss_trial)
    return [*timed, *dict.fromkeys(losses)]


def make_settings(trial: Trial, *, is_whole: bool = False, is_quick: bool = False) -> Settings:
    """Return the script's settings for a trial.

    Args:
        is_whole: Whether other methods are timed on all steps, instead of on enough to know their steady step.
        is_quick: Whether to shrink the job until it only shows that the method runs.
    """
    workload = WORKLOADS[trial.workload]
    method = METHODS[trial.method]
    is_real = trial.measure == "loss"
    step_seconds = 0.0 if is_real and method.kind != "ours" else workload.step_seconds
    settings = Settings(
        method.name, workload.model, workload.layers, trial.steps, step_seconds, trial.speeds, is_real, trial.seed
    )
    if is_quick:
        return shrink(settings)
    if is_real or is_whole or method.kind == "ours":
        return settings
    steady = max(STEADY_STEPS, STEADY_SECONDS / predict_step_seconds(trial))
    steps = count_unsteady_steps(trial) + _round_up(steady, method.cycle)
    return replace(settings, steps=min(steps, trial.steps))


def shrink(settings: Settings) -> Settings:
    """Return the settings of a job of seconds. It waits for all machines, because it would be over before they join."""
    return replace(
        settings,
        layers=1,
        steps=min(settings.steps, _round_up(QUICK_STEPS, 2 * METHODS[settings.method].cycle)),
        step_seconds=min(settings.step_seconds, QUICK_STEP_SECONDS),
        min_nodes=len(settings.speeds),
    )


def count_unsteady_steps(trial: Trial) -> int:
    """Return the first steps of a peer, whose time says nothing about later ones. They end with a whole cycle."""
    return _round_up(UNSTEADY_STEPS, METHODS[trial.method].cycle)


def predict_step_seconds(trial: Trial) -> float:
    """Return a rough time for one of the job's steps, to plan with."""
    workload = WORKLOADS[trial.workload]
    method = METHODS[trial.method]
    machines = len(trial.speeds)
    if trial.measure == "loss" and method.kind != "ours":
        return REAL_STEP_SECONDS
    seconds = workload.step_seconds / sum(trial.speeds)
    if method.is_peer:
        rows = 16 if workload.model == "lora" else 768
        bits = 32 * count_words(method, [(rows, 4096)]) * workload.parameters / (rows * 4096) / method.period
        seconds += 2 * (machines - 1) / machines * bits / min(1e6 * trial.link, 2 * FASTEST_LINK / machines)
    return seconds


def estimate_seconds(trial: Trial, settings: Settings) -> float:
    """Return a rough time for running a trial, with the first start that prepares GradientMail's hosts."""
    starts = 2 if trial.method == "ours" else 1
    starts += settings.is_real  # Transformers loads slowly
    return starts * START_SECONDS * len(trial.speeds) + settings.steps * predict_step_seconds(trial)


def _round_up(number: float, unit: int) -> int:
    return unit * math.ceil(number / unit)
