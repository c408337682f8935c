"""Removes what runs have left on a host. ``agent/files/cleaner.py`` is the other end."""

import shutil
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gradientmail_core.hosts.agent.files.mirror import SET_ASIDE
from gradientmail_core.hosts.files.leftovers import SMALL_BYTES, Leftovers, choose_small, find_twins
from gradientmail_core.hosts.files.outputs import Outputs
from gradientmail_core.hosts.host import name_slot
from gradientmail_core.hosts.options.settings import MachineSettings
from gradientmail_core.hosts.terminal.lines import Lines
from gradientmail_core.hosts.terminal.waiting import showing_progress
from gradientmail_core.ssh.address import parse_address
from gradientmail_core.ssh.connection import Connection
from gradientmail_core.ssh.link import Link
from gradientmail_core.utils.launch_environment import OWN_FOLDER
from gradientmail_core.utils.number_formatting import format_bytes

CLEANER: Final = "gradientmail_core.hosts.agent.files.cleaner"


@dataclass(frozen=True, slots=True)
class Cleaning:
    """One host's part of ``gradientmail clean``, for the project in the current folder.

    Attributes:
        name: The host, as the user typed it.
        settings: Its folder and its Python.
        everything: Whether other projects are removed too.
        fetches: Whether all files that scripts have written are fetched, and not only this project's small ones.
        discards: Whether such files are deleted if they aren't fetched. Otherwise they stay.
    """

    name: str
    settings: MachineSettings
    everything: bool = False
    fetches: bool = False
    discards: bool = False

    def run(self) -> bool:
        """Clean the host, tell the user, and return whether all that was asked for is gone.

        Raises:
            GradientMailError: If the host can't be reached, or something can't be removed.
        """
        lines = Lines(self.name)
        arguments = {"folder": self.settings.host_folder or f"~/{OWN_FOLDER}", "home": str(Path.home())}
        connection = Connection(parse_address(self.name), CLEANER, arguments, None, self.settings.python)
        with (
            closing(connection),
            closing(connection.open()) as link,
            showing_progress(lines, lambda: "still cleaning."),
        ):
            before = link.ask("survey").head
            own_slot = name_slot(Path.cwd(), self.name)
            slots = [slot for slot in before["slots"] if self.everything or slot == own_slot]
            outcomes = [self._clean_slot(link, before["folder"], slot, slot == own_slot, lines) for slot in slots]
            link.ask("remove_caches")
            after = link.ask("survey").head

        removed = before["size"] - after["size"]
        text = f"removed {format_bytes(removed)} from" if removed > 0 else "nothing was removed from"
        text += f" {before['folder']}."
        if set(after["slots"]).difference(slots):
            command = Leftovers(self.name, self.settings, "", Path.cwd(), lines).format_command()
            text += f" Other projects or host names take {format_bytes(after['size'])}. To remove all: {command} --all"
        elif not before["size"] and not self.settings.host_folder:
            text += " If the run had --host-folder, add that."
        lines.say(text)
        return all(outcomes)

    def _clean_slot(self, link: Link, folder: str, slot: str, is_own: bool, lines: Lines) -> bool:
        """Remove one project's files under one host name, and return whether all are gone.

        Of a running job, only what earlier starts have set aside is touched.

        Args:
            link: The link to the cleaner.
            folder: The host's folder.
            slot: The project's slot in that.
            is_own: Whether it is that of the current folder.
            lines: Prints what is fetched, and what stays.
        """
        is_in_use = link.ask("empty", slot=slot).head["is_in_use"]
        leftovers = Leftovers(self.name, self.settings, f"{folder}/{slot}", Path.cwd(), lines)
        outputs = Outputs(link)
        found = outputs.find(SET_ASIDE)
        large = [output for output in found if output.size > SMALL_BYTES]
        twins = find_twins(outputs, large, Path.cwd()) if is_own and not self.discards else set()
        unique = [output for output in found if output not in twins]

        small = choose_small(unique) if is_own else []
        chosen = unique if self.fetches else small
        size = sum(output.size for output in chosen)
        if size > shutil.disk_usage(Path.cwd()).free:
            lines.say(f"its files need {format_bytes(size)}, and this computer's disk has less.")
            chosen = []
        fetched = leftovers.fetch(outputs, chosen)
        rest = [] if self.discards else [output for output in unique if output not in fetched]
        outputs.mark_fetched(set(found).difference(rest))
        link.ask("close")

        leftovers.name_rest(rest)
        if rest:
            lines.say("a script wrote that, so it stays. Add --fetch to move it here, or --discard to delete it.")
        if is_in_use:
            lines.say(f"a job is using {folder}/{slot}, so that stays. Stop the job, and try again.")
        return not rest and not is_in_use
