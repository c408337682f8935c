"""The packages that are copied to hosts, because they can't install them from an index."""

import importlib.util
import os
import shlex
import threading
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from gradientmail_core.events import join_names
from gradientmail_core.hosts.files.listing import File, Listing, describe_file, list_tree
from gradientmail_core.hosts.files.project import FILES, Project, list_top
from gradientmail_core.hosts.installing.package_edits import EditFinder, Edits
from gradientmail_core.hosts.installing.packages import LIBRARY, Package, Packages, find_python, read_packages
from gradientmail_core.hosts.options.settings import Settings
from gradientmail_core.mailbox.urls import parse_file_url
from gradientmail_core.utils.number_formatting import format_bytes

PACKAGES: Final = "packages"
MODULES: Final = ("gradientmail_core", "gradientmail_hf", "gradientmail_lightning", "gradientmail_mlx")
BULK_BYTES: Final = 10_000_000
"""Beside an editable package's code, a larger file or folder stays here. Configurations and tokenizers are smaller."""
_SCRIPT: Final = """#!/usr/bin/env python
import importlib, sys
if __name__ == "__main__":
    sys.exit(importlib.import_module({module!r}).{function}())
"""


@dataclass(frozen=True, slots=True)
class LocalPackage:
    """The files of a Python package that is copied to hosts, because they can't install it from an index.

    Attributes:
        listing: The files to send. The installed files go into the host's folder :data:`PACKAGES`.
        paths: Further import paths on the host, relative to our folder there: the sources of an editable package.
        notice: What the user should know about files that stay here; empty if there are none.
    """

    listing: Listing
    paths: tuple[str, ...] = ()
    notice: str = ""


def read_local_package(package: Package, names: list[str], project: Project, settings: Settings) -> LocalPackage:
    """List the files to copy to hosts for a package that no index has, with its commands and metadata.

    They are sent as they are installed, so it doesn't matter whether their wheel or repository can still be reached.
    For an editable package, the source folder is listed too, unless the project contains it.

    Args:
        package: The package.
        names: Its files in ``site-packages``.
        project: What hosts get anyway.
        settings: Has the excluded paths.
    """
    listing = Listing({f"{PACKAGES}/{name}": file for name, file in describe_installed(package, names).items()})
    if package.name == LIBRARY:
        for spec in filter(None, map(importlib.util.find_spec, MODULES)):
            listing = list_tree(Path(spec.origin or "").parent, f"{PACKAGES}/{spec.name}") | listing
        return LocalPackage(listing)
    if not (package.origin and package.is_editable):
        return LocalPackage(listing)

    # An editable installation only points to its source folder.
    source = Path(parse_file_url(package.origin["url"]))
    path_files = [Path(file.path) for file in listing.files.values() if file.path.endswith(".pth")]
    folders = [line for path in path_files for line in path.read_text("utf-8").splitlines() if os.path.isabs(line)]
    paths = tuple(f"{FILES}{folder}" for folder in folders or [str(source)])
    if project.holds(source):
        return LocalPackage(listing, paths)

    # The source may contain the project, in which the script has begun to write.
    files = {name: file for name, file in list_top(source, settings).files.items() if not project.holds(file.path)}
    bulk = _find_bulk(source, list(files.values()))
    staying = {file.path for part in bulk.values() for file in part}
    listing |= Listing({name: file for name, file in files.items() if file.path not in staying})
    return LocalPackage(listing, paths, _describe_bulk(package, bulk))


def describe_installed(package: Package, names: Iterable[str], *, has_commands: bool = True) -> dict[str, File]:
    """Return files of a package by their ``names`` in ``site-packages``.

    With ``has_commands``, there is also a new script in ``bin`` for each of its console commands.
    """
    assert package.installed is not None, "it was read from an environment"
    paths = {name: f"{package.site}/{name}" for name in names}
    files = {name: describe_file(path, os.stat(path), may_read=False) for name, path in paths.items()}
    for entry in package.installed.entry_points.select(group="console_scripts") if has_commands else ():
        content = _SCRIPT.format(module=entry.module, function=entry.attr).encode()
        files[f"bin/{entry.name}"] = File("", len(content), 0, 0o755, content)
    return files


def _find_bulk(source: Path, files: list[File]) -> dict[Path, list[File]]:
    """Return the large parts of a source folder that aren't code, such as checkpoints, each with its files.

    A part is a file or folder at the top. Whatever is inside a Python package counts as code.
    """
    package_folders = {Path(file.path).parent for file in files if file.path.endswith("/__init__.py")} - {source}
    parts = defaultdict[Path, list[File]](list)
    for file in files:
        path = Path(file.path)
        if path.suffix not in (".py", ".so") and package_folders.isdisjoint(path.parents):
            parts[source / path.relative_to(source).parts[0]].append(file)
    return {top: part for top, part in parts.items() if sum(file.size for file in part) > BULK_BYTES}


def _describe_bulk(package: Package, bulk: dict[Path, list[File]]) -> str:
    """Return the message about the parts of an editable package's source that stay here; empty without any."""
    if not bulk:
        return ""
    size = format_bytes(sum(file.size for part in bulk.values() for file in part))
    paths = [os.path.relpath(top) for top in bulk]
    return (
        f"gets the code of {package.name} without the data in {join_names(paths, len(paths))} ({size}). "
        f"If the script reads that, add {' '.join(f'--include {shlex.quote(path)}' for path in paths)}"
    )


class PackageSupply:
    """This computer's packages, for the threads of all hosts.

    They are read once, and only after this computer's script has started, so that it trains sooner.
    """

    def __init__(self, settings: Settings, project: Project) -> None:
        self._settings = settings
        self._project = project
        self._reading = threading.RLock()
        self._read_packages = cache(lambda: read_packages(find_python(settings.words[0])))
        self._local_packages: dict[str, LocalPackage] = {}
        self._make_finder = cache(lambda: EditFinder(self.installed))
        self._examining = threading.Lock()
        self._edits: dict[str, Edits] = {}

    def read_ahead(self) -> None:
        """Begin to read the packages and to look for edits in the background, while a host logs in."""

        def read() -> None:
            with suppress(Exception):  # a host's own call fails again, and reports that
                self.find_edits(package for package in self.installed.by_name.values() if not package.is_local)

        threading.Thread(target=read, name="gradientmail-packages", daemon=True).start()

    @property
    def installed(self) -> Packages:
        """The packages of the command's environment on this computer. The first access reads them."""
        with self._reading:
            return self._read_packages()

    def read_local(self, package: Package) -> LocalPackage:
        """Return the files to copy to hosts for a package that no index has. They are listed once, and cached."""
        with self._reading:
            if package.name not in self._local_packages:
                names = self.list_files(package)
                self._local_packages[package.name] = read_local_package(package, names, self._project, self._settings)
            return self._local_packages[package.name]

    def list_files(self, package: Package) -> list[str]:
        """Return the names of all files that a package has in ``site-packages``."""
        with self._reading:
            return self._make_finder().list_files(package)

    def find_edits(self, packages: Iterable[Package]) -> dict[str, Edits]:
        """Return the user's edits of these packages, by name. Each package is examined once."""
        names = [package.name for package in packages]
        with self._reading:
            finder = self._make_finder()
        with self._examining:  # hosts get their files meanwhile
            for name in set(names) - set(self._edits):
                self._edits[name] = finder.find_edits(self.installed.by_name[name])
            return {name: self._edits[name] for name in names if self._edits[name]}
