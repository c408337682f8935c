"""The variables and the folder through which the launcher and a script find each other."""

import os
from typing import Final

from gradientmail_core.utils.user_text import LAUNCHED as LAUNCHED

OWN_FOLDER: Final = ".gradientmail"
"""In the project, it holds the default mailbox and the logs. In a host's home, it holds all that we bring."""
DEFAULT_MAILBOX: Final = f"{OWN_FOLDER}/run"
RANDOM_FOLDER: Final = f"{OWN_FOLDER}/random"
"""Holds the random numbers of a project's starts, so that their trainings can be continued."""
LAST_MAILBOX: Final = f"{OWN_FOLDER}/last-mailbox"
"""The file of a project in which the launcher notes the URL or path of its run, for ``gradientmail status``."""

HOSTS: Final = "_GRADIENTMAIL_HOSTS"
"""Set while a launcher looks after hosts. A script with ``on=`` gets it only when its first training begins."""
REPORT: Final = "_GRADIENTMAIL_REPORT"
"""Set if a launcher watches over this node. It names the file of ``script_hosts/reports.py``."""
SCRIPT_FOLDER: Final = "_GRADIENTMAIL_SCRIPT"
"""Set on the user's computer once a script has passed ``on=``. It names the script's ``LauncherFolder``."""
ASSIGNED_MAILBOXES: Final = "_GRADIENTMAIL_MAILBOXES"
"""Set on a host. It names the JSON file in which the launcher answers ``script_hosts/mailbox_choice.py``."""
PROJECT_COPY: Final = "_GRADIENTMAIL_PROJECT_COPY"
"""Set on a host: the folder with its copy of the project."""
RANDOM_STATES: Final = "_GRADIENTMAIL_RANDOM_STATES"
"""Set on a host that ``on=`` has started: the random generators of the user's computer."""
START: Final = "_GRADIENTMAIL_START"
"""Set by a launcher for all machines: the fields of the command's ``Start``, as JSON."""
OWN_MAILBOX: Final = "_GRADIENTMAIL_OWN_MAILBOX"
"""Set on a host if the launcher's mailbox is the project's own: the URL at which the host reaches it."""
RESUME: Final = "GRADIENTMAIL_RESUME"
CONTINUE_PREVIOUS: Final = "GRADIENTMAIL_CONTINUE_PREVIOUS"


def is_own_mailbox(url: str) -> bool:
    """Return whether ``url`` is the project's own mailbox, in which each start begins a new training."""
    return url.rstrip("/").endswith(f"/{DEFAULT_MAILBOX}") or url in (DEFAULT_MAILBOX, os.environ.get(OWN_MAILBOX))


def name_switch(variable: str, *, has_flags: bool | None = None) -> str:
    """Return what a user types to turn a switch on: ``gradientmail run --resume ...`` or ``GRADIENTMAIL_RESUME=1``.

    Args:
        variable: The switch's variable.
        has_flags: Whether the start uses ``gradientmail run``. By default, whether this process's does.
    """
    if has_flags is None:
        has_flags = LAUNCHED in os.environ and RANDOM_STATES not in os.environ
    flag = variable.removeprefix("GRADIENTMAIL_").lower().replace("_", "-")
    return f"`gradientmail run --{flag} ...`" if has_flags else f"{variable}=1"


def is_launched() -> bool:
    """Return whether this process is part of a command: under ``gradientmail run``, or in a script with ``on=``."""
    return LAUNCHED in os.environ or SCRIPT_FOLDER in os.environ


def find_command_mark() -> str | None:
    """Return a temporary path that all processes of this command know; None if no launcher has started it.

    The processes name the files of their shared notes after this path.
    """
    if LAUNCHED not in os.environ and SCRIPT_FOLDER in os.environ:
        return os.path.join(os.environ[SCRIPT_FOLDER], "command")
    return os.environ.get(LAUNCHED)
