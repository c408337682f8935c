"""With ``--no-local``: fetches the files that the script has saved on a host.

A result replaces only an earlier result, and no code from a host gets to a place where something would run it.

Special cases (Hosts):

* With ``--no-local``, the first named host that works defines the job. Its results replace only earlier results, which
  move to ``.gradientmail/results``. If you have a file of the same name, the host's version goes there instead, and so
  do code and hidden files.
"""

import filecmp
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Collection
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from gradientmail_core.errors import GradientMailError
from gradientmail_core.hosts.agent.files.mirror import FILES
from gradientmail_core.hosts.files.file_sizes import name_briefly
from gradientmail_core.hosts.files.listing import is_environment
from gradientmail_core.hosts.files.outputs import Output, Outputs, make_dated_folder
from gradientmail_core.hosts.options.settings import make_own_folder
from gradientmail_core.ssh.link import Link
from gradientmail_core.utils.number_formatting import format_bytes

CODE: Final = (
    *("*.py", "*.py[cdiwx]", "*.ipynb", "*.so", "*.dylib", "*.sh", "*.bash", "*.zsh", "*.fish", "*.sbatch", "*.slurm"),
    *("*.c", "*.cc", "*.cpp", "*.cu", "*.cuh", "*.h", "*.mk", "*makefile", "justfile", "dockerfile", "*.egg-link"),
    *("*.dist-info", "*.egg-info"),
)
"""New files and folders of these names are held back, because Python or another tool may run them unasked."""
SETTINGS: Final = ("*.toml", "*.cfg", "*.ini", "*.yaml", "*.yml", "*.lock", "requirements*.txt", "cmakelists.txt")
"""New files of these names are held back in folders with the user's own files, where pytest or uv would obey them."""
PROGRAM_STARTS: Final = (b"#!", b"\x7fELF", b"import ")
"""A file that begins like this is held back, whatever its name. Python runs the imports in a ``.pth``."""


def fetch_results(link: Link, project: Path, show: Callable[[int, int], None], sent: Collection[str] = ()) -> str:
    """Download the files that the script has created or changed on a host into the local project folder.

    Earlier results that they replace move to ``.gradientmail/results``. A file goes there instead of to its place if
    the user has one of that name, or if it is code, hidden or outside of the project.

    Args:
        link: The link to the host's agent.
        project: The project's folder on this computer.
        show: Gets the bytes fetched so far, and their total.
        sent: The names on the host of the files that it got.

    Returns:
        A message that tells the user where the files are.

    Raises:
        GradientMailError: If the files don't fit on this disk, or change during the download.
    """
    outputs = Outputs(link)
    found = outputs.find(FILES, follows_links=True)
    if not found:
        return "saved nothing in the project's folder. `gradientmail export` gets the model from the run."
    total = sum(output.size for output in found)
    if total > shutil.disk_usage(project).free:
        raise GradientMailError(f"Its results need {format_bytes(total)}, and this disk has less.", "Free some space.")

    results = make_own_folder("results")
    with tempfile.TemporaryDirectory(dir=results) as download_folder:  # so that a cut leaves no half of a model
        downloads = {output: Path(download_folder, str(number)) for number, output in enumerate(found)}
        if len(list(outputs.download(downloads, show))) < len(found):
            raise GradientMailError("They have changed during the download.", "Start again with --resume.")
        placement = _Placement(project, results, sent)
        try:
            for output, download in downloads.items():
                placement.place(output, download)
        finally:
            placement.save()
    with suppress(GradientMailError, OSError):  # without that, the host keeps its copies
        outputs.mark_fetched(found, in_place=placement.placed)
    return placement.describe()


class _Placement:
    """Moves the downloaded results of one host to their places, or holds them back.

    Args:
        project: The project's folder.
        results: The folder for files that are held back or replaced, and for the record of earlier results.
        sent: The names on the host of the files that it got.

    Attributes:
        placed: The results that are at their places now.
    """

    def __init__(self, project: Path, results: Path, sent: Collection[str]) -> None:
        self.placed: list[Output] = []
        self._project = project
        self._record = results / "placed.json"
        self._aside = make_dated_folder(results)
        self._clashing: list[Output] = []
        self._distrusted: list[Output] = []
        self._earlier: dict[str, list[int]] = {}  # the size and time, by path, of each result that was placed
        with suppress(OSError, ValueError):
            self._earlier = json.loads(self._record.read_text("utf-8"))
        sent_paths = (name.removeprefix(FILES) for name in sent)
        self._users_files = {path for path in sent_paths if path not in self._earlier}
        self._users_folders = {str(project), *map(os.path.dirname, self._users_files)}

    def place(self, output: Output, download: Path) -> None:
        """Move one result from its temporary file ``download`` to where it belongs."""
        target = Path(output.path)
        is_inside = self._project in target.parents
        relative = target.relative_to(self._project if is_inside else target.anchor)
        held_back = self._aside / "held-back" / relative
        if is_inside and target.is_file() and filecmp.cmp(download, target, shallow=False):
            self.placed.append(output)
        elif is_inside and self._is_users(target):
            self._clashing.append(output)
            _move(download, held_back)
        elif not is_inside or self._may_be_run(relative, download):
            self._distrusted.append(output)
            _move(download, held_back)
        else:
            if target.exists():
                _move(target, self._aside / "replaced" / relative)
            _move(download, target)
            self._earlier[output.path] = _size_and_mtime(target)
            self.placed.append(output)

    def save(self) -> None:
        """Record which files are results, so that those of the next run may replace them."""
        self._record.write_text(json.dumps(self._earlier), "utf-8")
        with suppress(OSError):
            self._aside.rmdir()

    def describe(self) -> str:
        """Return the message that says where the results are."""

        def name(outputs: list[Output]) -> str:
            return name_briefly(output.show(self._project) for output in outputs)

        sentences = []
        if self.placed:
            size = format_bytes(sum(output.size for output in self.placed))
            sentences.append(f"what it has saved in this folder is here now ({size}): {name(self.placed)}.")
        else:
            sentences.append("what it has saved is fetched.")
        if (self._aside / "replaced").exists():
            sentences.append(f"The earlier results are in {os.path.relpath(self._aside / 'replaced')}.")
        if self._clashing:
            sentences.append(f"NOT replaced, as your own: {name(self._clashing)}.")
        if self._distrusted:
            sentences.append(f"Held back, as code, hidden or outside of this folder: {name(self._distrusted)}.")
        if self._clashing or self._distrusted:
            sentences.append(f"The host's versions are in {os.path.relpath(self._aside / 'held-back')}.")
        return " ".join(sentences)

    def _is_users(self, target: Path) -> bool:
        """Return whether a path is taken by anything but an earlier result that the user has left as it was."""
        if os.path.lexists(target):
            return not target.is_file() or self._earlier.get(str(target)) != _size_and_mtime(target)
        nearest = next(parent for parent in target.parents if os.path.lexists(parent))
        return str(target) in self._users_files or not nearest.is_dir()

    def _may_be_run(self, relative: Path, download: Path) -> bool:
        """Return whether a file at this path in the project could make this computer run what the host wants."""
        target = self._project / relative
        is_beside_users = str(target.parent) in self._users_folders
        patterns = (".*", *CODE, *(SETTINGS if is_beside_users else ()))
        if any(fnmatchcase(part.lower(), pattern) for part in relative.parts for pattern in patterns):
            return True
        with download.open("rb") as file:
            is_program = file.read(16).startswith(PROGRAM_STARTS)
        return is_program or any(is_environment(self._project / parent) for parent in relative.parents)


def _size_and_mtime(path: Path) -> list[int]:
    """Return a file's size and its modification time in nanoseconds, by which an edit is noticed."""
    status = path.lstat()
    return [status.st_size, status.st_mtime_ns]


def _move(source: Path, target: Path) -> None:
    """Move a file, creating the target's parent folders."""
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.move(source, target)
