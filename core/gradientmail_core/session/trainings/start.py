"""Describes the start of a command, and chooses the random numbers that its unseeded script gets.

In the project's own mailbox, a new start draws new ones. A start that continues a training needs that training's before
the script has run far enough to be compared. So they are chosen by the command's words, and the run's finder checks
that choice later.
"""

import json
import os
import secrets
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import Final

from gradientmail_core.errors import GradientMailError
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT
from gradientmail_core.protocol.training_records import Start, TrainingRecord
from gradientmail_core.script_hosts.script_start import get_start_folder, restore_random_states
from gradientmail_core.session.runtime.environment_variables import read_switch
from gradientmail_core.session.trainings.command_line import digest_command, read_command
from gradientmail_core.session.trainings.earlier_trainings import name_mailbox
from gradientmail_core.session.trainings.same_training import SEEDED, Comparison
from gradientmail_core.session.trainings.training_choice import follow_line
from gradientmail_core.session.trainings.training_log import TrainingLog, open_log
from gradientmail_core.utils.hidden_secrets import hide_secrets
from gradientmail_core.utils.launch_environment import (
    CONTINUE_PREVIOUS,
    DEFAULT_MAILBOX,
    LAUNCHED,
    RANDOM_FOLDER,
    RESUME,
    START,
    is_own_mailbox,
)
from gradientmail_core.utils.process_start import find_process_start

COMMAND_CHARACTERS: Final = 500
"""How much of a command is stored for ``status``."""


def read_start(environment: Mapping[str, str] = os.environ) -> Start:
    """Return the start that this process belongs to. Without a launcher, that is the process itself."""
    return Start(**json.loads(environment[START])) if START in environment else _describe_process()


@cache
def _describe_process() -> Start:
    return Start(find_process_start(), os.path.basename(read_command()[0]))


def encode_start(words: Sequence[str], mailbox: str, seeds: str | None, environment: Mapping[str, str]) -> str:
    """Return the value of the variable ``START`` for a command that begins with this process.

    Args:
        words: The command.
        mailbox: Its mailbox. Only the project's own gets the whole command: others may read one that the user names.
        seeds: The id of the random numbers that it continues with, or None for a new start. Without a shared job it is
            empty, because each start then continues the mailbox's one run.
    """
    time = find_process_start()
    if not is_own_mailbox(mailbox):
        programs = [words[0], *(word for word in words[1:2] if word.endswith((".py", ".sh")))]
        return json.dumps(asdict(Start(time, " ".join(map(os.path.basename, programs)))))
    shown = shlex.join(hide_secrets([os.path.basename(words[0]), *words[1:]], environment))[:COMMAND_CHARACTERS]
    seeds = secrets.token_hex(8) if seeds is None else seeds
    return json.dumps(asdict(Start(time, shown, digest_command(words), seeds)))


def find_command_seeds(mailbox: str, words: Sequence[str], environment: Mapping[str, str]) -> str | None:
    """Return the id of the random numbers with which a command of ``gradientmail run`` continues, or None."""
    noted = Path(RANDOM_FOLDER, digest_command(words))  # by the launcher, if the script has named another mailbox
    return noted.read_text("utf-8") if noted.exists() else _find_stored_seeds(mailbox, words, environment)


def restore_script_seeds() -> None:
    """If a script with ``on=`` is told to continue a training, set the global generators as they were for that.

    Importing the library calls this, because the script draws its numbers before it passes ``on=``.
    """
    is_worker = "--multiprocessing-fork" in sys.orig_argv
    if LAUNCHED not in os.environ and not is_worker and (seeds := _find_script_seeds()):
        restore_random_states(seeds)


@cache
def _find_script_seeds() -> str | None:
    """Return the id of the random numbers with which this script continues a training, or None."""
    stored = list(Path(get_start_folder(), RANDOM_FOLDER).glob("*.json")) if _continues(os.environ) else []
    if not stored:
        return None
    seeds = _find_stored_seeds(os.path.join(get_start_folder(), DEFAULT_MAILBOX), sys.argv, os.environ)
    # The mailbox may need a secret that the script has yet to pass.
    return max(stored, key=os.path.getmtime).stem if seeds is None else seeds


def begin_script_start(mailbox: str | os.PathLike[str] | Mailbox, *, splits_work: bool) -> None:
    """Let a script with ``on=`` count as a start, for its other processes and its hosts too."""
    if START not in os.environ and LAUNCHED not in os.environ:
        seeds = _find_script_seeds() if splits_work else ""
        os.environ[START] = encode_start(sys.argv, name_mailbox(mailbox), seeds, os.environ)


def _continues(environment: Mapping[str, str]) -> bool:
    return read_switch(RESUME, environment) or read_switch(CONTINUE_PREVIOUS, environment)


def _find_stored_seeds(mailbox: str, words: Sequence[str], environment: Mapping[str, str]) -> str | None:
    """Return the id of the random numbers of the training that a start will continue in the project's own mailbox.

    The result is None if the start continues nothing, and empty for a training of format 12 or earlier.
    """
    if not (_continues(environment) and is_own_mailbox(mailbox) and os.path.isdir(mailbox)):
        return None
    secret = environment.get("GRADIENTMAIL_SECRET")
    with suppress(GradientMailError), open_log(mailbox, secret, False, LEASE_TIMEOUT) as log:  # the join reports it
        firsts = [record for record in reversed(log.records) if record.after is None]
        trained = [record for record in firsts if log.find_progress(record.training).state != "empty"]
        if trained and read_switch(CONTINUE_PREVIOUS, environment):
            latest = trained[0]
            is_repeat = latest.start is not None and latest.start.digest == digest_command(words)
            has_replaced = is_repeat and log.find_progress(latest.training).state != "finished"
            replaced = (record for record in trained if record.training == latest.instead_of)
            return next(replaced, latest).seeds if has_replaced else latest.seeds
        if trained:
            return _find_furthest(log, trained, digest_command(words)).seeds
    return None


def _find_furthest(log: TrainingLog, trained: Sequence[TrainingRecord], digest: str) -> TrainingRecord:
    """Return the training with the most steps, among those that equal the latest one of the command with ``digest``.

    Args:
        trained: The records to choose from, newest first. If none has that command, the newest stands in for it.
    """
    latest = next((record for record in trained if record.start and record.start.digest == digest), trained[0])

    def is_repeat(record: TrainingRecord) -> bool:
        return SEEDED.issuperset(Comparison.of_record(latest.identity, record).list_differences())

    def rank(record: TrainingRecord) -> tuple[bool, int]:
        steps = sum(log.find_progress(part.training).steps for part in follow_line(log.records, record))
        return not Comparison.of_record(latest.identity, record).compare_configurations(), steps

    return max(filter(is_repeat, trained), key=rank)
