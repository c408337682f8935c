"""What the user reads when a start begins a training beside a stored one, or is refused."""

import os
import shlex
import sys
from typing import Final

from gradientmail_core.errors import GradientMailError, RunFinished, RunMismatch, RunUnfinished
from gradientmail_core.events import join_names, suggest_url
from gradientmail_core.mailbox.urls import parse_file_url
from gradientmail_core.membership.same_model import JOIN_ANYWAY
from gradientmail_core.protocol.training_records import HASHED, Identity
from gradientmail_core.session.trainings.command_line import name_files
from gradientmail_core.session.trainings.progress import Progress
from gradientmail_core.session.trainings.same_training import DATA, SIZE
from gradientmail_core.utils.launch_environment import CONTINUE_PREVIOUS, LAUNCHED, RESUME, name_switch

_PART_OF: Final = {"learning rates": "learning_rate", DATA: SIZE, "held-out data": "held-out data's samples"}
"""Maps a difference to another one that says more. A message needn't name both."""


def describe_differences(names: list[str], own: Identity, other: Identity) -> str:
    """Return a phrase with the ``names`` of differences, and with both values of those that are readable settings."""
    here = {**own.details, **own.circumstances, **own.settings}
    there = {**other.details, **other.circumstances, **other.settings}

    def describe(name: str) -> str:
        values = [here.get(name, HASHED), there.get(name, HASHED)]
        is_readable = all(len(value) < 16 and not value.startswith(HASHED) for value in values)  # or else a digest
        if not is_readable or values[0] == values[1]:
            return name
        return f"{name} ({values[0].strip('[]')} here, {values[1].strip('[]')} there)"

    return join_names([describe(name) for name in name_files(names) if _PART_OF.get(name) not in names])


def make_refusal(reason: str, url: str, differences: str, progress: Progress) -> GradientMailError:
    """Return the error for a start that the stored training at ``url`` keeps from training.

    Args:
        reason: The training's state, or ``"running"``.
        differences: How it differs from this start's, if it does.
        progress: How far it is.
    """
    begin = f"To train from the beginning, {_advise_mailbox(url)}."
    if reason == "running":
        return RunMismatch(
            f"The machines at {url} share a training that differs from this one in: {differences}.",
            f"Start the same command on every machine. For another training, {_advise_mailbox(url)}. If you mean the "
            f"difference, set {JOIN_ANYWAY}=1 here. If they were just killed, {_advise_after_loss()}.",
        )
    if reason == "lost":
        return RunUnfinished(
            f"The training at {url} has lost its machines {_locate(progress)}, and differs from this one in: "
            f"{differences}.",
            f"You can {_advise_after_loss()}. Or {_advise_mailbox(url)}.",
        )
    if reason == "stopped":
        return RunUnfinished(
            f"The training at {url} was stopped with Ctrl-C {_locate(progress)}, and no difference to this one shows.",
            f"To continue it, start with {name_switch(RESUME)}. {begin}",
        )
    return RunFinished(
        f"The training at {url} has finished, and no difference to this one shows.",
        f"To get its model, start with {name_switch(RESUME)}. {begin}",
    )


def describe_unfinished(progress: Progress, differences: str) -> str:
    """Return the line that a new training begins, although an unfinished one is stored."""
    text = f"This is a new training. An earlier one has ended {_locate(progress)}"
    if differences:
        return f"{text}, and differs in: {differences}. To continue it anyway, use {name_switch(CONTINUE_PREVIOUS)}."
    return f"{text}. To continue that instead, start with {name_switch(RESUME)}."


def advise_continuing(steps: int, rival_steps: int, *, has_flags: bool | None = None) -> str:
    """Return the words that say how to continue a training of ``steps``, if an equal one has ``rival_steps``."""
    resume = name_switch(RESUME, has_flags=has_flags)
    if 0 < steps <= rival_steps:
        switch = name_switch(CONTINUE_PREVIOUS, has_flags=has_flags)
        return f"start again with {switch} ({resume} would take an earlier one, which has more steps)"
    return f"start again with {resume}"


def advise_on_search() -> str:
    """Return the advice for a machine that differs from its job during a search with Optuna; else an empty text."""
    if "optuna" not in sys.modules:
        return ""
    return "Optuna draws other values on each machine, unless you seed its sampler, as in TPESampler(seed=0)."


def _advise_after_loss() -> str:
    return (
        f"continue that training anyway with {name_switch(CONTINUE_PREVIOUS)}, or begin this one beside it with "
        f"{name_switch(RESUME)}"
    )


def _locate(progress: Progress) -> str:
    return f"at step {progress.steps:,} of {progress.job_steps:,}"


def _advise_mailbox(url: str) -> str:
    """Return the advice to use another mailbox than ``url``, with an example for the way the script was started."""
    example = suggest_url(url)
    example = parse_file_url(example) if example.startswith("file:///") else example
    example = f"`gradientmail run {shlex.quote(example)} ...`" if LAUNCHED in os.environ else f"mailbox={example!r}"
    return f"use another mailbox, for example {example}"
