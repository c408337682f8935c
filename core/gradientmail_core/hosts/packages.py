"""The packages of the command's environment, and which of them a host installs."""

import importlib.metadata
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Final

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from gradientmail_core.hosts.listing import is_environment

LIBRARY: Final = "gradientmail-trainers"
TORCH: Final = ("torch", "torchvision", "torchaudio")
_FOR_DEVICE: Final = re.compile(r"nvidia-|cuda-|(pytorch-)?triton|intel-|onemkl-|rocm")
"""What PyTorch needs of these depends on its build, which the host chooses."""
MLX: Final = "mlx"
_MLX_BACKEND: Final = re.compile(r"mlx-(metal|cpu|cuda(-\d+)?)$")
"""MLX runs only with one of these, which the host chooses."""
_DESCRIBE: Final = "import json, sys; print(json.dumps([sys.version_info[:2], sys.path[1:]]))"


@dataclass(frozen=True, slots=True)
class Package:
    """``origin`` is the content of its ``direct_url.json``; empty if it came from an index."""

    name: str
    version: str
    needs: tuple[str, ...] = ()
    origin: Mapping[str, Any] | None = None
    installed: importlib.metadata.Distribution | None = None

    @property
    def is_local(self) -> bool:
        """Whether its files must be sent. An index could have a stranger's package of its name."""
        if self.name == LIBRARY:
            return True
        if not self.origin or self.name in TORCH:
            return False
        is_plain_git = "vcs_info" in self.origin and self.is_pure  # the host then needs neither git nor a key
        return is_plain_git or str(self.origin["url"]).startswith("file:")

    @property
    def is_editable(self) -> bool:
        return bool(self.origin and self.origin.get("dir_info", {}).get("editable"))

    @property
    def is_pure(self) -> bool:
        """Whether it has no compiled part."""
        return self.installed is not None and "-none-any" in (self.installed.read_text("WHEEL") or "")

    @property
    def requirement(self) -> str:
        """The line that installs this version, in the build that suits a host."""
        if not self.origin or self.name in TORCH:
            return f"{self.name}=={self.version.partition('+')[0]}"
        url = self.origin["url"]
        if vcs := self.origin.get("vcs_info"):
            url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
        if folder := self.origin.get("subdirectory"):
            url += f"#subdirectory={folder}"
        return f"{self.name} @ {url}"

    def find_needs(self, platform: Mapping[str, str], extra: str = "") -> list[Requirement]:
        """Return what it requires on a ``platform``; on this computer, if that is empty."""
        requirements = (_parse(one) for one in self.needs if extra or "extra" not in one.partition(";")[2])
        markers = {**platform, "extra": extra}
        return [one for one in requirements if one and (one.marker is None or one.marker.evaluate(markers))]


@dataclass(frozen=True, slots=True)
class Packages:
    """An environment with this version of ``python``."""

    python: str
    by_name: Mapping[str, Package]

    def choose_all(self, platform: Mapping[str, str], skipped: Collection[str]) -> list[Package]:
        """Return those for a new environment: all but the ones that only this computer's system or GPU needs."""
        dropped = {canonicalize_name(name) for name in skipped} | self._find_device_packages()
        dropped |= set(filter(_MLX_BACKEND.match, self.by_name))
        needed_here = _name_needs(self.by_name.values(), {})
        while True:
            kept = [one for one in self.by_name.values() if one.name not in dropped]
            # mlx-lm asks for MLX only on a Mac, and needs it everywhere.
            unneeded = needed_here - _name_needs(kept, platform) - dropped - {LIBRARY, MLX}
            # The user may have installed a skipped package's requirement for its own sake.
            unneeded -= _name_needs((self.by_name[one] for one in skipped if one in self.by_name), platform)
            if not unneeded:
                return kept
            dropped |= unneeded

    def choose_missing(
        self, platform: Mapping[str, str], present: Mapping[str, str], skipped: Collection[str], extra: str
    ) -> list[Package]:
        """Return what this library needs beside the ``present`` versions, and the packages that the user edits."""
        chosen = {name: one for name, one in self.by_name.items() if name == LIBRARY or one.is_editable}
        queue = self.by_name[LIBRARY].find_needs(platform, extra)
        while queue:
            need = queue.pop()
            name = canonicalize_name(need.name)
            is_met = name in present and need.specifier.contains(present[name], prereleases=True)
            if not is_met and name in self.by_name and name not in chosen:
                chosen[name] = self.by_name[name]
                queue += chosen[name].find_needs(platform)
        return [one for one in chosen.values() if one.name not in skipped]

    def _find_device_packages(self) -> set[str]:
        found: set[str] = set()
        queue = ["torch"]
        while queue:
            package = self.by_name.get(queue.pop())
            names = {canonicalize_name(one.name) for one in map(_parse, package.needs if package else ()) if one}
            new = {name for name in names if _FOR_DEVICE.match(name)} - found
            found |= new
            queue += new
        return found


def find_python(program: str) -> str:
    """Return the Python of the environment that has the command's ``program``; otherwise this one."""
    if program == "uv":
        own = [folder / ".venv" / "bin" / "python" for folder in (Path.cwd(), *Path.cwd().parents)]
        return str(next(filter(os.path.exists, own), sys.executable))
    folder = Path(shutil.which(program) or program).absolute().parent
    return str(folder / "python") if is_environment(folder.parent) and (folder / "python").exists() else sys.executable


def read_packages(python: str) -> Packages:
    """Return the packages that this Python would import."""
    answer = subprocess.run([python, "-c", _DESCRIBE], capture_output=True, text=True, check=True)
    version, paths = json.loads(answer.stdout.splitlines()[-1])
    packages: dict[str, Package] = {}
    for installed in (*importlib.metadata.distributions(path=paths), importlib.metadata.distribution(LIBRARY)):
        metadata = installed.metadata
        # A build leaves an .egg-info in its source folder, which isn't an installation.
        is_installed = installed.read_text("METADATA") or os.fspath(str(installed.locate_file(""))).endswith(
            "-packages"
        )
        if is_installed and "Name" in metadata and "Version" in metadata:
            name = canonicalize_name(metadata["Name"])
            needs = tuple(metadata.get_all("Requires-Dist") or ())
            packages.setdefault(name, Package(name, metadata["Version"], needs, _read_origin(installed), installed))
    return Packages("{}.{}".format(*version), dict(sorted(packages.items())))


def _read_origin(installed: importlib.metadata.Distribution) -> Mapping[str, Any] | None:
    if (installed.read_text("INSTALLER") or "").strip() == "conda":  # its origin is a folder of the builder's machine
        return None
    origin: Mapping[str, Any] | None = json.loads(installed.read_text("direct_url.json") or "null")
    return origin


def _name_needs(packages: Iterable[Package], platform: Mapping[str, str]) -> set[str]:
    return {canonicalize_name(need.name) for one in packages for need in one.find_needs(platform)}


@cache
def _parse(text: str) -> Requirement | None:
    with suppress(InvalidRequirement):
        return Requirement(text)
    return None
