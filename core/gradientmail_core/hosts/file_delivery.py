"""Sends a host the files that it lacks, and tells the user about them."""

import os
from pathlib import Path
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import count_of, join_names
from gradientmail_core.hosts.files.file_sizes import advise_excluding
from gradientmail_core.hosts.files.leftovers import Leftovers
from gradientmail_core.hosts.files.outputs import is_log
from gradientmail_core.hosts.files.project import FILES
from gradientmail_core.hosts.files.transfer import Transfer
from gradientmail_core.hosts.installing.local_packages import LocalPackage
from gradientmail_core.hosts.installing.packages import LIBRARY
from gradientmail_core.hosts.supplies import Recipient, Supplies
from gradientmail_core.hosts.terminal.lines import Lines
from gradientmail_core.hosts.terminal.waiting import showing_progress
from gradientmail_core.ssh.link import Link
from gradientmail_core.utils.number_formatting import format_bytes

GIT_COMMIT: Final = "the git commit"
"""The name under which the record of the project's commit travels with the packages. It is too small to mention."""
LEAST_ANNOUNCED_BYTES: Final = 20 * 10**6
"""Less is over in seconds. If it isn't, the progress is shown anyway."""


class FileDelivery:
    """Sends the project and the copied packages to one host. Another thread may call :meth:`stop`.

    Args:
        supplies: Has the project.
        host: The host and its options.
        link: The link to the host's agent.
        root: Our folder on the host.
        lines: Prints the progress.
    """

    def __init__(self, supplies: Supplies, host: Recipient, link: Link, root: str, lines: Lines) -> None:
        self._supplies = supplies
        self._host = host
        self._link = link
        self._lines = lines
        self._root = root
        self._transfer: Transfer | None = None
        self._progress = ""

    def stop(self) -> None:
        """Abort the transfer, if it has begun. :meth:`send` then fails if files remain to be sent."""
        if self._transfer is not None:
            self._transfer.stop()

    def send(self, local_packages: dict[str, LocalPackage]) -> None:
        """Send the host the files of the project and of the copied packages that it lacks, and print the progress.

        The user is told what the host sets aside, and warned if a sent file has changed since the launcher listed it.
        """
        with showing_progress(self._lines, lambda: self._progress):
            transfer = self._compare(local_packages)
            self._announce(transfer, local_packages)
            self._note_progress(0, transfer.size)
            transfer.send()
        changed = [os.path.relpath(path) for path in transfer.find_changed() if not is_log(path)]
        if changed:
            self._lines.say(f"warning: it got newer files than the training began with: {join_names(changed)}.")

    def _compare(self, local_packages: dict[str, LocalPackage]) -> Transfer:
        """Ask the host which files it lacks, and say what it has set aside of earlier runs."""
        project = self._supplies.project
        listing = project.listing
        for package in local_packages.values():
            listing |= package.listing
        self._progress = f"comparing {count_of(len(listing.files), 'file')} with its copy."

        leftovers = Leftovers(self._host.address.name, self._host.settings, self._root, project.folder, self._lines)
        try:
            self._transfer = Transfer(self._link, listing, self._note_progress)
        except ConfigurationError:  # its disk may be full
            leftovers.tell_of_set_aside(self._link, None, None)
            raise
        leftovers.tell_of_set_aside(self._link, self._transfer.aside, self._transfer.size)
        return self._transfer

    def _note_progress(self, sent: int, size: int) -> None:
        """Keep the bytes sent so far, and their total, for the next progress update."""
        self._progress = f"sent {format_bytes(sent)} of {format_bytes(size)}."

    def _announce(self, transfer: Transfer, local_packages: dict[str, LocalPackage]) -> None:
        """Say what is about to be sent, and how to trim the source folder of an editable package if that is large."""
        project_files = [
            file for name, file in transfer.missing.items() if name in self._supplies.project.listing.files
        ]
        project_bytes = sum(file.size for file in project_files)
        parts = [f"{count_of(len(project_files), 'file')} ({format_bytes(project_bytes)})"] if project_files else []
        names = [
            "GradientMail" if name == LIBRARY else name
            for name, package in local_packages.items()
            if name != GIT_COMMIT and not transfer.missing.keys().isdisjoint(package.listing.files)
        ]
        if names:
            parts.append(f"{join_names(names)} ({format_bytes(transfer.size - project_bytes)})")
        if transfer.size >= LEAST_ANNOUNCED_BYTES:
            self._lines.say(f"sending {' and '.join(parts)} to {self._root}")

        for package in local_packages.values():
            sources = [file for name, file in package.listing.files.items() if name == FILES + file.path]
            if sources:
                top = Path(os.path.commonpath([os.path.dirname(file.path) for file in sources]))
                missing = [file for file in sources if f"{FILES}{file.path}" in transfer.missing]
                if advice := advise_excluding(missing, [top]):
                    self._lines.say(advice)
