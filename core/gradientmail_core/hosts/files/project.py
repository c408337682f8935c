"""The project that hosts get: the folder in which the user starts, and the paths added with ``--include``.

A host has each file below ``files/`` and its whole path, so that relative paths such as ``../data`` keep working.

Special cases (Hosts):

* A host gets the targets of symbolic links. An absolute path in the command's arguments points to the host's copy.
* A host knows your git commit, branch and changed files, but gets the history only with ``--include .git``.
* The first 2,000 code and configuration files of up to 256 KiB are read at the start, so you can edit them during the
  job. You are warned if a late host gets any other file that has changed.
"""

import os
import re
import shlex
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import count_of, join_names
from gradientmail_core.hosts.agent.files.mirror import FILES as FILES
from gradientmail_core.hosts.files.exclusions import Exclusions, split_patterns
from gradientmail_core.hosts.files.file_sizes import advise_excluding, name_largest
from gradientmail_core.hosts.files.key_search import find_key_line, has_key
from gradientmail_core.hosts.files.listing import File, Listing, is_credential, is_environment, list_tree
from gradientmail_core.hosts.options.settings import Settings
from gradientmail_core.hosts.store import find_directory
from gradientmail_core.hosts.terminal.lines import tell
from gradientmail_core.utils.number_formatting import format_bytes

KEY_FILES: Final = ("GRADIENTMAIL_SECRET", "GOOGLE_APPLICATION_CREDENTIALS", "AWS_SHARED_CREDENTIALS_FILE")
"""These variables may name a file in the project. A host gets the key in another way, if it needs it."""
SCRIPTS: Final = (".py", ".sh")
FIRST_SIGN_SECONDS: Final = 5.0
SIGN_SECONDS: Final = 20.0
"""A slow listing, as on a network disk, shows its progress after the first of these times, and then at the second."""


@dataclass(frozen=True, slots=True)
class Project:
    """The user's files that are sent to hosts. It also translates local paths to those of a host's copy.

    Attributes:
        tops: The absolute paths that are sent: first the project's folder, then those of ``--include``.
        listing: The files in them.
        unused_patterns: The patterns of ``--exclude`` that match none of their files.
    """

    tops: tuple[Path, ...]
    listing: Listing
    unused_patterns: tuple[str, ...] = ()

    @property
    def folder(self) -> Path:
        """The project's folder, in which the command was started."""
        return self.tops[0]

    @property
    def left_out(self) -> list[str]:
        """The paths that aren't sent because they look private or are unreadable, unless ``--include`` names them."""
        return [path for path in self.listing.left_out if Path(path) not in self.tops]

    def list_edited(self) -> list[str]:
        """Return the relative paths of the Python files and shell scripts that have changed since they were listed."""
        edited = []
        for file in self.listing.files.values():
            if file.content is not None and file.path.endswith(SCRIPTS):
                with suppress(OSError):
                    if Path(file.path).read_bytes() != file.content:
                        edited.append(os.path.relpath(file.path))
        return edited

    def holds(self, path: str | Path) -> bool:
        """Return whether an absolute path is inside the project's folder or an included path."""
        return f"{os.path.normpath(path)}/".startswith(tuple(os.path.join(top, "") for top in self.tops))

    def translate(self, word: str, root: str) -> str:
        """Rewrite a command-line argument, so that an absolute path into the project points to a host's copy.

        The path may follow ``--name=``. Any other argument is returned unchanged.

        Args:
            word: The argument.
            root: Our folder on the host.
        """
        prefix, path = _split_argument(word)
        if not path.startswith("/"):
            return word
        for candidate in (path, os.path.realpath(path)):  # the shell's $PWD may lead through a link
            if self.holds(candidate):
                return f"{prefix}{root}/{FILES}{candidate}"
        return word

    def translate_command(self, words: list[str], root: str) -> list[str]:
        """Rewrite the user's command for a host, on which our folder is ``root``.

        Python and the programs of a virtual environment lose their path, so that the host uses its own. Absolute paths
        into the project point to the host's copy.
        """
        program = Path(words[0])
        if program.name.rstrip("0123456789.") == "python":
            host_program = "python"
        elif "/" in words[0] and is_environment(program.absolute().parent.parent):
            host_program = program.name
        else:
            host_program = self.translate(words[0], root)
        return [host_program, *(self.translate(word, root) for word in words[1:])]

    def describe(self, words: list[str]) -> list[str]:
        """Return the messages that tell the user what hosts get: the size, the largest parts and what is left out.

        They also name patterns that match nothing, and paths that hosts may lack: those outside of the project among
        the arguments of the command ``words``, and absolute ones in its files.
        """
        files = self.listing.files.values()
        added = [_shorten(top) for top in self.tops if not top.is_relative_to(self.folder)]
        amount = f"{count_of(len(files), 'file')}, {format_bytes(sum(file.size for file in files))}"
        summary = f"Hosts get {join_names(['this folder', *added])}: {amount}."
        if largest := name_largest(files, self.folder):
            summary += f" Largest: {largest}."
        sentences = [summary]
        if advice := advise_excluding(files, self.tops):
            sentences.append(advice)
        if self.unused_patterns:
            patterns = ", ".join(map(shlex.quote, self.unused_patterns))
            sentences.append(f"Check what you exclude, because no file matches {patterns}.")
        sentences += _describe_private(self.left_out)
        sentences += self._warn_of_absolute_paths(words)

        for _, path in map(_split_argument, words[1:]):
            is_outside = not (self.holds(os.path.abspath(path)) or self.holds(os.path.realpath(path)))
            if is_outside and path.strip("/.") and os.path.exists(path):
                sentences.append(f"{path} is outside of this folder. If the hosts lack it, add --include {path}")
        return sentences

    def _warn_of_absolute_paths(self, words: list[str]) -> Iterator[str]:
        """Yield a warning for each sent folder that a file names by its absolute path, which misses a host's copy.

        Checkpoints and logs often have the path of the project. So that is sought only in the command's own files.
        """
        sources = [file for file in self.listing.files.values() if file.content is not None]
        named_paths = _list_named_paths(" ".join(words))
        for top in self.tops:
            if self.folder in top.parents:
                continue
            candidates = [file for file in sources if top != self.folder or file.path in named_paths]
            for spelling in {str(top), re.sub(rf"^{re.escape(str(Path.home()))}(?=/)", "~", str(top))}:
                if names := [os.path.relpath(file.path) for file in candidates if _mentions(file, spelling)]:
                    yield (
                        f"The path {spelling} in {join_names(names)} doesn't lead to the hosts' copy. "
                        f"Unless they have their own, write {os.path.relpath(top)} instead."
                    )


def check_project(settings: Settings) -> None:
    """Check the paths that would be sent to hosts.

    Raises:
        ConfigurationError: If the current folder contains the whole home, or an included path doesn't exist.
    """
    if Path.home().resolve().is_relative_to(Path.cwd()):
        raise ConfigurationError(
            f"Hosts get the current folder, and {Path.cwd()} holds your whole home.",
            "Start in a folder that has only your script and its data.",
        )
    for path in settings.include:
        if not os.path.exists(os.path.expanduser(path)):
            raise ConfigurationError(f"--include names {path!r}, which doesn't exist.", "Check the path.")


def read_project(settings: Settings) -> Project:
    """Check and list the current folder and the included paths, as they are now.

    Raises:
        ConfigurationError: If the hosts would need a file that is private.
    """
    check_project(settings)
    tops = _list_tops(settings)
    listing = Listing()
    matched = set()
    for top in tops:
        exclusions = Exclusions(settings.exclude, top)
        listing |= _list_quietly(top, settings, exclusions)
        matched |= exclusions.matched
    unused = tuple(pattern for pattern in split_patterns(settings.exclude) if pattern not in matched)
    project = Project(tops, listing, unused)

    loaded = settings.script.loaded_files if settings.script else {}
    needed = _find_named_files(settings.words).union(path for path in loaded if path.endswith(".py"))
    needed -= {os.path.abspath(settings.variables.get(name, "")) for name in KEY_FILES}
    for path in project.left_out:
        if os.path.isfile(path) and os.access(path, os.R_OK) and not needed.isdisjoint((path, os.path.realpath(path))):
            raise _refuse_private(path)
    return project


def _refuse_private(path: str) -> ConfigurationError:
    """Return the error for a private file without which no host could train."""
    name = os.path.relpath(path)
    line = find_key_line(os.path.basename(path), Path(path).read_bytes())
    finding = f"{name} is a file for keys" if line is None else f"Line {line} of {name} seems to hold a key"
    return ConfigurationError(
        f"{finding}, and the hosts would need that file. Nothing was sent.",
        f"Read the key from a variable, and name that with --env. To send the file, add --include {shlex.quote(name)}",
    )


def change_paths(project: Project, settings: Settings) -> Project:
    """Return an earlier listing of the project, adapted to the included and excluded paths of ``settings``.

    Files that were listed before keep their old version. New files are taken only from newly included paths.
    """
    current = read_project(settings)
    added = tuple(os.path.join(top, "") for top in current.tops if top not in project.tops)
    files = {
        name: project.listing.files.get(name, file)
        for name, file in current.listing.files.items()
        if name in project.listing.files or f"{file.path}/".startswith(added)
    }
    return replace(current, listing=replace(current.listing, files=files))


def list_top(top: Path, settings: Settings) -> Listing:
    """List a further file or folder for hosts, such as an editable package, and tell the user of keys in it.

    Nothing is said about the project's own folder and the included paths, which :meth:`Project.describe` covers.
    """
    listing = _list_quietly(top, settings, Exclusions(settings.exclude, top))
    project = Project(_list_tops(settings), Listing())
    for sentence in _describe_private([path for path in listing.left_out if not project.holds(path)]):
        tell(sentence)
    return listing


def _list_tops(settings: Settings) -> tuple[Path, ...]:
    """Return the absolute paths of the current folder and of the included paths."""
    return (Path.cwd(), *(Path(os.path.abspath(os.path.expanduser(path))) for path in settings.include))


def _list_quietly(top: Path, settings: Settings, exclusions: Exclusions) -> Listing:
    """List a file or folder of this computer for hosts, without excluded paths, files with keys and the mailbox."""
    mailbox = f"{os.path.abspath(find_directory(settings.mailbox) or os.devnull)}/"
    listing = list_tree(
        top,
        f"{FILES}{top}",
        lambda path: exclusions.excludes(path) or path == mailbox,
        [settings.variables.get(name, "") for name in KEY_FILES],
        loaded=settings.script.loaded_files if settings.script else None,
        show=_make_progress(top),
    )
    is_wanted_whole = top.is_file() or is_credential(top.name)  # a folder such as .aws is only named for its keys
    return listing if is_wanted_whole else _withhold_keys(listing, settings)


def _withhold_keys(listing: Listing, settings: Settings) -> Listing:
    """Return a listing in which the files with keys are left out."""

    def find_kind(file: File) -> tuple[str, str]:
        return os.path.dirname(file.path), os.path.splitext(file.path)[1]

    def is_named(name: str) -> bool:
        return any(os.fsencode(name) in text for text in list_own_texts(listing, settings))

    counts = Counter(map(find_kind, listing.files.values()))
    files = {}
    left_out = list(listing.left_out)
    for name, file in listing.files.items():
        with suppress(OSError):  # it was deleted meanwhile
            if has_key(file.path, file.content, alike=counts[find_kind(file)], is_named=is_named):
                left_out.append(file.path)
            else:
                files[name] = file
    return replace(listing, files=files, left_out=tuple(left_out))


def list_own_texts(listing: Listing, settings: Settings) -> Iterable[bytes]:
    """Return the texts in which the user names things: code, configurations, the command and the values of --env."""
    sources = (file.content for file in listing.files.values() if file.content is not None)
    return (*sources, *map(os.fsencode, [*settings.words, *settings.machine.env.values()]))


def _describe_private(left_out: Sequence[str]) -> Iterator[str]:
    """Yield the message about the paths that stay here as private, if there are any."""
    if names := [os.path.relpath(path) for path in dict.fromkeys(left_out)]:
        remedy = f"it, add --include {shlex.quote(names[0])}" if len(names) == 1 else "one, add --include PATH."
        yield f"Not sent, as private: {join_names(names, shown=8)}. If the script needs {remedy}"


def _make_progress(top: Path) -> Callable[[int], None]:
    """Return a function that gets the number of files listed in ``top``, and prints it now and then."""
    due_at = time.monotonic() + FIRST_SIGN_SECONDS

    def show(count: int) -> None:
        nonlocal due_at
        if time.monotonic() >= due_at:
            due_at = time.monotonic() + SIGN_SECONDS
            place = "this folder" if top == Path.cwd() else _shorten(top)
            tell(f"Listing {place} for the hosts: {count_of(count, 'file')} so far.")

    return show


def _find_named_files(words: list[str]) -> set[str]:
    """Return the absolute paths that a command names, and the Python files that its shell scripts do.

    A shell script's other files don't count: it may well read one with keys only if that exists.
    """
    scripts = _list_named_paths(" ".join(words))
    scripts.update(os.path.abspath(_split_argument(word)[1]) for word in words)  # with spaces
    for script in [path for path in scripts if path.endswith(".sh") and os.path.isfile(path)]:
        with suppress(OSError):
            text = Path(script).read_text("utf-8", errors="replace")
            scripts.update(path for path in _list_named_paths(text) if path.endswith(".py"))
    return scripts


def _list_named_paths(command: str) -> set[str]:
    """Return each word of a shell command as an absolute path, and the files that its ``-m MODULE`` may mean."""
    paths = re.findall(r"[^\s\"'=;&|]+", command)
    for module in re.findall(r"\s-m\s+([\w.]+)", command):
        stem = module.replace(".", "/")
        paths += [f"{folder}{stem}{end}" for folder in ("", "src/") for end in (".py", "/__main__.py")]
    return set(map(os.path.abspath, paths))


def _mentions(file: File, path: str) -> bool:
    """Return whether a file that was read has this absolute path, or one below it."""
    encoded = os.fsencode(path)
    content = file.content or b""
    return encoded in content and bool(re.search(rb"(?<![\w./~}])" + re.escape(encoded) + rb"(?![\w.-])", content))


def _shorten(path: Path) -> str:
    """Return the shorter of a path's absolute and relative spellings."""
    return min(str(path), os.path.relpath(path), key=len)


def _split_argument(word: str) -> tuple[str, str]:
    """Split ``--name=value`` into ``--name=`` and the value. Any other argument gets an empty first part."""
    name, equals, value = word.partition("=")
    return (name + equals, value) if equals and "/" not in name else ("", word)
