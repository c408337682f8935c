"""``gradientmail clean``: removes stored trainings, or what ``--on`` and ``on=`` have left on hosts."""

import asyncio
import os
import re
import shlex
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Final

from cyclopts import Parameter

from gradientmail_core.errors import ConfigurationError, GradientMailError
from gradientmail_core.hosts.options.project_options import read_project_places
from gradientmail_core.hosts.options.settings import MachineSettings, parse_hosts
from gradientmail_core.hosts.store import find_directory
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.session.admin.command_connection import Connection, run_connected
from gradientmail_core.session.admin.training_list import ListedTraining, list_trainings, remove_training
from gradientmail_core.tools.cli.project_run import find_project_run
from gradientmail_core.tools.cli.shared_options import DEFAULT_LEASE, LeaseTimeout
from gradientmail_core.tools.cli.training_table import format_trainings
from gradientmail_core.tools.console import console
from gradientmail_core.utils.launch_environment import RANDOM_FOLDER, is_own_mailbox
from gradientmail_core.utils.number_formatting import format_bytes

GROUPS: Final = ("finished", "stopped", "aborted", "empty", "all")
NUMBERS: Final = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9}))?")
HOW_TO_PICK: Final = f"Name numbers such as 2 5-7, or one of: {', '.join(GROUPS)}."


def clean_up(
    *picks: Annotated[str, Parameter(name="TRAININGS")],
    lease_timeout: LeaseTimeout = DEFAULT_LEASE,
    on: Annotated[list[str] | None, Parameter(metavar="HOST", json_list=False)] = None,
    host_folder: Annotated[str | None, Parameter(metavar="PATH")] = None,
    everything: Annotated[bool, Parameter(name="--all")] = False,
    fetch: bool = False,
    discard: bool = False,
    python: Annotated[str | None, Parameter(metavar="PATH")] = None,
) -> int:
    """Remove trainings, or what your runs have left on hosts.

    Without arguments, it only lists the project's trainings. A removed one can't be resumed or exported. The files
    that your script has saved stay.

    With `--on`, run it in your project's folder. It removes the project's copy, its packages and the models that this
    computer has sent, and with the last project also the caches in our folder. Small files that your script wrote there
    are first fetched to .gradientmail/hosts, and large ones stay. So do the files of a running job, and runs that are
    kept on the host. The exit code is 1 if something had to stay.

    Example: `gradientmail clean 2 5-7`, or `gradientmail clean --on gpu-2`

    Args:
        picks: The trainings to remove: their numbers in `status`, or finished, stopped, aborted, empty or all. For
            another mailbox than the project's, put its URL first.
        on: The host, as you have named it for the run. Repeat it, or use commas.
        host_folder: The --host-folder of the run. By default ~/.gradientmail.
        everything: Remove all projects in that folder, also those of others who use the same account.
        fetch: Also fetch the large files that scripts wrote, such as checkpoints, and then remove them.
        discard: Delete those files instead.
        python: The --python of the run, for a host that has no other Python.
    """
    if on is None and not (host_folder or everything or fetch or discard or python):
        _clean_mailbox(picks, lease_timeout)
        return 0
    names = parse_hosts(on or ())
    if not names:
        raise ConfigurationError("No host was named.", "Add --on HOST. To remove all trainings: gradientmail clean all")
    if picks:
        raise ConfigurationError("--on cleans a host, and removes no trainings.", "Use a command for each.")
    if os.name == "nt":
        raise ConfigurationError("--on needs Linux or macOS.", "On Windows, run it in WSL.")
    if fetch and discard:
        raise ConfigurationError("--fetch and --discard contradict each other.", "Leave one out.")
    from gradientmail_core.hosts.cleaning import Cleaning
    from gradientmail_core.hosts.terminal.lines import tell

    project = read_project_places()
    settings = MachineSettings(python=python or project.python, host_folder=host_folder or project.host_folder)
    outcomes = []
    for name in names:
        try:
            outcomes.append(Cleaning(name, settings, everything, fetch, discard).run())
        except GradientMailError as error:
            tell(f"{name}: {error}")
            outcomes.append(False)
    return 0 if all(outcomes) else 1


def _clean_mailbox(words: Sequence[str], lease_timeout: float) -> None:
    """Remove the trainings that ``words`` pick, or list them if there are no picks. The first may name the mailbox."""
    is_named = bool(words) and not _is_pick(words[0]) and ("/" in words[0] or os.path.isdir(words[0]))
    picks = " ".join(words[1:] if is_named else words).replace(",", " ").split()
    for pick in picks:
        if not _is_pick(pick):
            raise ConfigurationError(f"{pick!r} is no training.", HOW_TO_PICK)
    url = words[0] if is_named else find_project_run().url
    command = shlex.join(["gradientmail", "clean", *([url.partition("?")[0]] if is_named else [])])
    asyncio.run(run_connected(url, lease_timeout, bool(picks), partial(_remove_picked, picks, command)))


def _is_pick(word: str) -> bool:
    return word in GROUPS or NUMBERS.fullmatch(word) is not None


async def _remove_picked(picks: Sequence[str], command: str, connection: Connection) -> None:
    """Remove the picked trainings, and what an interrupted ``command`` has left. Without picks, list them all."""
    await find_run(connection.host)  # it says if the secret is missing
    trainings = await list_trainings(connection)
    url = connection.store.url
    console.print(url.partition("?")[0])
    if not picks:
        for line in format_trainings(trainings, console.width):
            console.print(line)
        console.print(f"Nothing was removed. To remove some: {command} TRAININGS\n{HOW_TO_PICK}")
        return
    if connection.protection is not None and not connection.protection.has_secret:
        raise ConfigurationError("An invitation can't remove trainings.", "Use the run's secret.")

    chosen = _choose(picks, trainings)
    staying_seeds = {training.record.seeds for training in trainings if training not in chosen}
    directory = (find_directory(url) or "").rstrip("/")
    for training in reversed(chosen):  # so that none is left without one that it needs
        await remove_training(connection, training)
        if is_own_mailbox(directory) and training.record.seeds not in staying_seeds:
            (Path(directory).parents[1] / RANDOM_FOLDER / f"{training.record.seeds}.json").unlink(missing_ok=True)
        if training.objects:
            console.print(f"Removed training {training.number} ({format_bytes(training.size)}).")
    if not any(training.objects for training in chosen):
        console.print("Nothing to remove.")


def _choose(picks: Sequence[str], trainings: Sequence[ListedTraining]) -> list[ListedTraining]:
    """Return the trainings to remove, with those that were removed before. Say which members of a group must stay.

    Raises:
        ConfigurationError: If a number is no training's, or that of one that must stay.
    """
    numbers = {number for pick in picks if pick not in GROUPS for number in _parse_numbers(pick, len(trainings))}
    chosen: list[ListedTraining] = []
    for training in reversed(trainings):
        is_in_group = bool(training.objects) and ("all" in picks or training.state in picks)
        if training.state == "removed":
            chosen.insert(0, training)
        elif training.number in numbers or is_in_group:
            obstacle = _find_obstacle(training, [other for other in trainings if other not in chosen])
            if obstacle is None:
                chosen.insert(0, training)
            elif training.number in numbers:
                raise obstacle
            else:
                console.print(f"{obstacle.cause} It stays. {obstacle.remedy}")
    return chosen


def _parse_numbers(pick: str, count: int) -> range:
    """Return the numbers of a pick such as ``2`` or ``5-7``, in a mailbox that has had ``count`` trainings."""
    first, _, last = pick.partition("-")
    numbers = range(int(first), int(last or first) + 1)
    if not numbers or numbers[0] < 1 or numbers[-1] > count:
        raise ConfigurationError(f"There is no training {pick}.", "Use the numbers that `gradientmail clean` lists.")
    return numbers


def _find_obstacle(training: ListedTraining, staying: Sequence[ListedTraining]) -> ConfigurationError | None:
    """Return the error that says why a training can't be removed while the others stay; None if it can."""
    if training.state == "running":
        return ConfigurationError(
            f"Training {training.number} has machines.",
            "Stop them first. A killed machine counts until its lease ends, by default for two minutes.",
        )
    line = {training.record.training}
    for later in staying:
        if later.record.after in line:
            line.add(later.record.training)
            if later.state in ("running", "stopped", "aborted"):
                return ConfigurationError(
                    f"Training {training.number} is needed to continue training {later.number} of the same command.",
                    "Finish that one first, or remove both.",
                )
    return None
