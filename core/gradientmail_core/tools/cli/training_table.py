"""Lays out the list of a mailbox's trainings, which ``gradientmail status`` and ``clean`` print."""

import time
from collections.abc import Iterator, Sequence
from typing import Final

from gradientmail_core.events import count_of
from gradientmail_core.session.admin.command_connection import Connection
from gradientmail_core.session.admin.training_list import ListedTraining
from gradientmail_core.ssh.failures import make_printable
from gradientmail_core.utils.number_formatting import format_bytes

ROW: Final = "{:>5}  {:<12}  {:<12}  {:>7}  "
SHORTEST_COMMAND: Final = 20
"""On a narrow terminal, a wrapped line is better than a command that says nothing."""
LATEST_TIME: Final = 2.0**32
"""Any system can format the times up to this one, in the year 2106."""


def format_trainings(trainings: Sequence[ListedTraining], width: int) -> Iterator[str]:
    """Yield a table of the trainings that take space, within ``width`` characters. Empty ones share a line."""
    stored = [training for training in trainings if training.objects]
    empty = [training for training in stored if training.state == "empty" and not training.is_shown]
    yield f"{count_of(len(stored), 'training')} in {format_bytes(sum(training.size for training in stored))}"
    yield ROW.format("#", "started", "state", "size") + "command"
    for training in stored:
        if training not in empty:
            yield _format_row(training, width)
    if empty:
        size = format_bytes(sum(training.size for training in empty))
        yield ROW.format("", "", "empty", size) + f"{len(empty):,} without a step"


def describe_start(connection: Connection) -> str:
    """Return the date and the command of the training that a connection reads; empty if these weren't stored."""
    stored = connection.trainings
    stage = connection.stage
    for record in stored.records:
        if record.start and stored.is_part(stored.find_beginning(record.training), stage.number, stage.folder):
            return f"{_format_date(record.start.time)}: {make_printable(' '.join(record.start.command.split()))}"
    return ""


def _format_date(seconds: float) -> str:
    return time.strftime("%b %d %H:%M", time.localtime(min(max(seconds, 0.0), LATEST_TIME)))


def _format_row(training: ListedTraining, width: int) -> str:
    """Return a training's line. A long command loses its middle, because experiments often differ at its end."""
    number = f"* {training.number}" if training.is_shown else training.number
    state: str = training.state
    if training.progress.job_steps and state not in ("finished", "empty"):
        state += f" {100 * training.progress.steps // training.progress.job_steps}%"
    row = ROW.format(number, _format_date(training.started), state, format_bytes(training.size))

    command = make_printable(" ".join(training.command.split()))
    room = max(width - len(row), SHORTEST_COMMAND)
    if len(command) > room:
        head = room // 3
        tail = room - head - len("...")
        command = f"{command[:head]}...{command[-tail:]}"
    return (row + command).rstrip()
