"""The files of a package that no index has: this library, and those that were installed from a folder or a wheel.

They are sent as they are installed, so it doesn't matter whether their wheel or repository can still be reached.
"""

import importlib.util
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gradientmail_core.hosts.listing import File, Listing, describe_file, list_tree
from gradientmail_core.hosts.packages import LIBRARY, Package
from gradientmail_core.hosts.project import FILES, Project, list_top
from gradientmail_core.hosts.settings import Settings
from gradientmail_core.mailbox.urls import parse_file_url

PACKAGES: Final = "packages"
MODULES: Final = ("gradientmail_core", "gradientmail_hf", "gradientmail_lightning", "gradientmail_mlx")
_SCRIPT: Final = """#!/usr/bin/env python
import importlib, sys
if __name__ == "__main__":
    sys.exit(importlib.import_module({module!r}).{function}())
"""


@dataclass(frozen=True, slots=True)
class LocalPackage:
    """A host imports the ``listing`` from :data:`PACKAGES` and from these ``paths``."""

    listing: Listing
    paths: tuple[str, ...] = ()


def read_local_package(package: Package, project: Project, settings: Settings) -> LocalPackage:
    """Return its files, with its commands and metadata."""
    listing = _list_installed(package)
    if package.name == LIBRARY:
        for spec in filter(None, map(importlib.util.find_spec, MODULES)):
            listing = list_tree(Path(spec.origin or "").parent, f"{PACKAGES}/{spec.name}") | listing
        return LocalPackage(listing)
    if not (package.origin and package.is_editable):
        return LocalPackage(listing)
    source = Path(parse_file_url(package.origin["url"]))
    path_files = [Path(file.path) for file in listing.files.values() if file.path.endswith(".pth")]
    folders = [line for path in path_files for line in path.read_text("utf-8").splitlines() if os.path.isabs(line)]
    if not project.holds(source):
        outside = list_top(source, settings)
        # The source may contain the project, in which the script has begun to write.
        files = {name: file for name, file in outside.files.items() if not project.holds(file.path)}
        listing |= Listing(files)
    return LocalPackage(listing, tuple(f"{FILES}{folder}" for folder in folders or [str(source)]))


def _list_installed(package: Package) -> Listing:
    assert package.installed is not None, "it was read from an environment"
    files = {}
    for name in package.installed.files or ():
        path = str(name.locate())
        if name.parts[0] not in ("..", "/") and name.suffix != ".pyc" and os.path.isfile(path):
            files[f"{PACKAGES}/{name}"] = describe_file(path, os.stat(path), may_read=False)
    for entry in package.installed.entry_points.select(group="console_scripts"):
        content = _SCRIPT.format(module=entry.module, function=entry.attr).encode()
        files[f"{PACKAGES}/bin/{entry.name}"] = File("", len(content), 0, 0o755, content)
    return Listing(files)
