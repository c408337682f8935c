"""What the user reads when a command begins a training, or continues one that differs."""

import os
import shlex
from typing import Final

from gradientmail_core.events import join_names, suggest_url
from gradientmail_core.mailbox.urls import parse_file_url
from gradientmail_core.protocol.training_records import HASHED, Evidence, TrainingRecord
from gradientmail_core.session.runtime.environment_variables import CONTINUE_PREVIOUS
from gradientmail_core.session.trainings.command_line import name_files
from gradientmail_core.session.trainings.machine_options import encode_value
from gradientmail_core.session.trainings.same_training import DATA, SIZE, Change, Comparison
from gradientmail_core.session.trainings.training_choice import TrainingChoice
from gradientmail_core.utils.launch_environment import LAUNCHED, is_launched

_PART_OF: Final = {"learning rates": "learning_rate", SIZE: DATA, "held-out data's samples": "held-out data"}
"""Maps a difference to the larger one that it is a part of. A message needn't name both."""


def describe_differences(choice: TrainingChoice, record: TrainingRecord) -> str:
    """Return a phrase that says how ``record`` differs from the training that begins, with each change once.

    Values pass from options over settings to details. So ``--lr`` stands for a ``learning_rate`` with its value.
    """
    names = choice.find_differences(record)
    own = choice.own
    causes = set(map((own.evidence or Evidence()).command.options.get, names)) - {None}
    # Settings are stored as "[0.002]" or "30 steps".
    texts = {name: own.settings[name].strip("[]").partition(" ")[0] for name in own.settings.keys() & names}
    settings = {name: text if text.startswith(HASHED) else encode_value(text) for name, text in texts.items()}

    def is_implied(name: str) -> bool:
        if name in settings:
            return settings[name] in causes
        return own.details.get(name) in causes.union(settings.values())

    return join_names(_list_once([name for name in names if not is_implied(name) and _PART_OF.get(name) not in names]))


def describe_continuation(comparison: Comparison, url: str) -> str:
    """Return the message that names all differences from the training that a machine has joined. It may be empty."""

    def name(*changes: Change) -> str:
        names = _list_once(comparison.select(*changes))
        return join_names(names, shown=len(names))

    text = ""
    if differences := name(Change.OTHER):
        text = (
            f"This machine continues the stored training, but differs in: {differences}. If it is meant to be another "
            f"training, stop it, and {advise_mailbox(url)}."
        )
    elif doubts := name(Change.EDIT, Change.FILES):
        text = (
            f"This command continues the stored training in spite of a change in: {doubts}. No other model, data or "
            f"settings were found. To train from the start, {advise_mailbox(url)}."
        )
    ignored = name(Change.MACHINE, Change.PRODUCT, Change.CHANCE)
    return f"{text or 'This is the stored training.'} Ignored differences: {ignored}." if ignored else text


def _list_once(names: list[str]) -> list[str]:
    """Return the ``names`` of differences with source files as paths, and without ``seed`` if ``--seed`` is there."""
    return name_files([name for name in names if f"--{name}" not in names])


def describe_new_training(choice: TrainingChoice, rival: TrainingRecord | None) -> str:
    """Return the message that a new training begins in the place of ``rival``, and how to get back to that."""
    text = "This is another training, so it begins with your script's own weights."
    if rival is None:
        return text
    text += f" It differs from the previous one in: {describe_differences(choice, rival)}."
    progress = choice.find_progress(rival.training)
    if progress.is_empty or not is_launched():
        return text
    which = "finished" if progress.is_over else "unfinished"
    text += f" The previous, {which} training stays stored, in case you undo the change."
    text += " But your script may overwrite the files that it saved then."
    if SIZE in choice.find_differences(rival):
        return text
    goal = "get its finished model" if progress.is_over else "continue from that progress"
    return (
        f"{text} To {goal} instead, {advise_insisting()}. That needs the same layers, and as many samples in "
        "the data and in a step."
    )


def advise_insisting() -> str:
    """Return how to join a training that differs, for the way in which the script was started."""
    return (
        "add --continue-previous after `gradientmail run`" if LAUNCHED in os.environ else f"set {CONTINUE_PREVIOUS}=1"
    )


def advise_mailbox(url: str) -> str:
    """Return the advice to use another mailbox than ``url``, with an example for the way the script was started.

    A user of ``--on`` has never named a mailbox, and so has to see where it goes.
    """
    example = suggest_url(url)
    example = parse_file_url(example) if example.startswith("file:///") else example
    if LAUNCHED in os.environ:
        example = f"`gradientmail run {shlex.quote(example)} ...`"
    elif is_launched():  # by on=
        example = f"mailbox={example!r}"
    return f"use another mailbox, for example {example}"
