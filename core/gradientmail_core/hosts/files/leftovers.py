"""What a run leaves on a host: fetches the small files that scripts have written, and tells the user of the rest.

Special cases (Hosts):

* At each end, a host's files of up to 10 MB are fetched, and 100 MB in all. The next start moves the others aside, so
  that the script can't resume from a checkpoint that you have deleted on your computer.
* Files of weights and checkpoints that your computer has saved too aren't fetched, and the next start deletes them on
  the host. If your script has failed or was stopped, that holds only for checkpoints of the same step and size.
"""

import os
import re
import shlex
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Final

from gradientmail_core.errors import GradientMailError
from gradientmail_core.hosts.agent.files.mirror import FILES, SET_ASIDE
from gradientmail_core.hosts.files.file_sizes import name_briefly
from gradientmail_core.hosts.files.model_copies import SavedHere
from gradientmail_core.hosts.files.outputs import (
    CALL_BYTES,
    Cancelled,
    Output,
    Outputs,
    await_reply,
    is_log,
    make_dated_folder,
)
from gradientmail_core.hosts.files.transfer import PIECE_BYTES
from gradientmail_core.hosts.options.settings import MachineSettings, make_own_folder
from gradientmail_core.hosts.terminal.lines import Lines
from gradientmail_core.ssh.link import Link, Message
from gradientmail_core.utils.number_formatting import format_bytes

SMALL_BYTES: Final = 10_000_000
"""Logs, samples and pictures are smaller than this, and most checkpoints are larger."""
ALL_SMALL_BYTES: Final = 100_000_000
"""At most this much is fetched unasked. It takes 16 seconds at 50 Mbit/s."""
ANSWER_SECONDS: Final = 5.0
"""A host that doesn't answer within this time is away."""
FETCH_SECONDS: Final = 20.0
"""The end of a run waits this long for a host's files. What hasn't arrived by then is named, and stays there."""


class Leftovers:
    """Tells the user about one project's files on one host, and brings them here.

    Args:
        name: The host, as the user typed it.
        settings: Its options.
        root: The project's slot on the host.
        project: The project's folder on this computer.
        lines: Prints the messages.
    """

    def __init__(self, name: str, settings: MachineSettings, root: str, project: Path, lines: Lines) -> None:
        self._name = name
        self._settings = settings
        self._root = root
        self._project = project
        self._lines = lines

    def collect(
        self, link: Link, is_cancelled: Callable[[], bool], saved: SavedHere, *, names_size: bool = True
    ) -> bool:
        """At the end of a run, fetch the small files, name the others, and with ``names_size`` all that stays there.

        Checkpoints and weights that this computer has ``saved`` too aren't fetched, and the next start deletes them.

        Returns:
            False if the host is away, or the user doesn't want to wait.
        """

        def limit(seconds: float) -> Callable[[], bool]:
            deadline = time.monotonic() + seconds
            return lambda: is_cancelled() or time.monotonic() > deadline

        try:
            await_reply(link, Message({"do": "greet"}), limit(ANSWER_SECONDS))
            outputs = Outputs(link, limit(FETCH_SECONDS))
            found = outputs.find(FILES, SET_ASIDE)
            copies = {output for output in found if saved.has_version_of(output, self._project)}
            # A model's configuration and tokenizer are beside its weights, and so may be the host's log.
            folders = {os.path.dirname(output.name) for output in copies}
            small = choose_small([output for output in found if output not in copies])
            beside = [output for output in small if os.path.dirname(output.name) in folders]
            twins = find_twins(outputs, beside, self._project)
            wanted = [output for output in small if output not in twins]
            fetched = self.fetch(outputs, wanted, PIECE_BYTES, is_quiet=all(is_log(output.name) for output in wanted))
            twins |= find_twins(outputs, [output for output in found if output.size > SMALL_BYTES], self._project)
            given_up = fetched | copies | twins
            self.name_rest([output for output in found if output not in given_up])

            is_late = limit(2 * ANSWER_SECONDS)
            Outputs(link, is_late).mark_fetched(given_up, in_place=twins)
            if not names_size:
                return True
            usage = await_reply(link, Message({"do": "measure", "seconds": ANSWER_SECONDS}), is_late).head
            size = ("" if usage["is_complete"] else "over ") + format_bytes(usage["size"])
            command = self.format_command(has_python=usage["has_python"])
        except (GradientMailError, OSError, ValueError, LookupError, TypeError):  # also for a reply that makes no sense
            return False
        self._lines.say(f"{size} stays there for the next start. To remove what no other project uses: {command}")
        return True

    def fetch(
        self, outputs: Outputs, chosen: Sequence[Output], call_bytes: int = CALL_BYTES, *, is_quiet: bool = False
    ) -> set[Output]:
        """Download files to a new folder below ``.gradientmail/hosts``, and return those that have arrived.

        The terminal names them, unless ``is_quiet``.
        """

        def show(done: int, size: int) -> None:
            if done < size:
                self._lines.show_progress(f"fetched {format_bytes(done)} of {format_bytes(size)}.")

        if not chosen:
            return set()
        folder = make_dated_folder(make_own_folder("hosts", name_file(self._name)))
        targets = {output: folder / self._choose_place(output) for output in chosen}
        fetched = set()
        try:
            for output in outputs.download(targets, show, call_bytes):
                fetched.add(output)
        except OSError as error:
            self._lines.say(f"its files can't be stored here: {error.strerror}.")
        except GradientMailError:  # the caller names what hasn't arrived
            pass
        if fetched and not is_quiet:
            self._lines.say(f"fetched {self._name_files(list(fetched))} to {os.path.relpath(folder)}")
        return fetched

    def name_rest(self, rest: Sequence[Output]) -> None:
        """Say which files only the host has, and where. Say nothing if there are none."""
        if rest:
            self._lines.say(f"not fetched: {self._name_files(rest)}, in {self._locate(rest)}")

    def tell_of_set_aside(self, link: Link, folder: str | None, needed_bytes: int | None) -> None:
        """At a start, say what the host has just set aside, and warn if such files crowd its disk.

        Args:
            link: The link to the host's agent.
            folder: Where the last script's files have been moved, relative to the slot; None if there were none.
            needed_bytes: The size of the files that are about to be sent; None if they don't fit.
        """
        outputs = Outputs(link)
        found = outputs.find(SET_ASIDE)
        if moved := [output for output in found if output.name.startswith(f"{folder}/")]:
            self._lines.say(f"set aside from an earlier run: {self._name_files(moved)}, in {self._locate(moved)}")
        # This run will probably write as much as an earlier one has.
        size = sum(output.size for output in found)
        if size > (SMALL_BYTES if needed_bytes is None else max(outputs.free - needed_bytes, 0)):
            self._lines.say(
                f"warning: files of earlier runs take {format_bytes(size)} there, and {format_bytes(outputs.free)} is "
                f"free. To move them here: {self.format_command()} --fetch"
            )

    def format_command(self, *, has_python: bool = True) -> str:
        """Return the command that cleans this host. ``has_python`` says whether a login finds a Python by itself."""
        words = ["gradientmail", "clean", "--on", self._name]
        if self._settings.host_folder:
            words += ["--host-folder", self._settings.host_folder]
        if self._settings.python and not has_python:
            words += ["--python", self._settings.python]
        return shlex.join(words)

    def _choose_place(self, output: Output) -> Path:
        """Return the relative path under which a fetched file is kept."""
        shown = output.show(self._project)
        place = Path(f"outside{shown}" if shown.startswith("/") else shown)
        return place if output.start is None else f"before-{output.start}" / place

    def _name_files(self, outputs: Sequence[Output]) -> str:
        """Return a few names for these files, and their size."""
        paths = [output.show(self._project) for output in outputs]
        size = format_bytes(sum(output.size for output in outputs))
        has_versions = len(set(paths)) < len(paths)
        return f"{name_briefly(paths)} ({size}{', with versions of earlier runs' if has_versions else ''})"

    def _locate(self, outputs: Sequence[Output]) -> str:
        """Return the host's folder that has these files: the one that stands for the project's, if there is one."""
        folders = {output.name.removesuffix(output.show(self._project)) for output in outputs}
        return os.path.normpath(f"{self._root}/{os.path.commonpath(list(folders))}")


def choose_small(outputs: Sequence[Output]) -> list[Output]:
    """Return the files that are fetched unasked, of some that are sorted by size."""
    totals = accumulate(output.size for output in outputs)
    pairs = zip(outputs, totals, strict=True)
    return [output for output, total in pairs if output.size <= SMALL_BYTES and total <= ALL_SMALL_BYTES]


def find_twins(outputs: Outputs, candidates: Sequence[Output], project: Path) -> set[Output]:
    """Return the files that the project has here too, at the same paths, as far as time allows."""
    twins = set()
    with suppress(Cancelled):
        for output in candidates:
            is_inside = output.path.startswith(f"{project}/")  # a host has no business with other files
            with suppress(OSError):
                if is_inside and outputs.is_here_too(output):
                    twins.add(output)
    return twins


def name_file(host: str) -> str:
    """Return a host's name in a form that can be the name of a file."""
    return re.sub(r"[^\w.@+-]", "_", host)
