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
from packaging.utils import canonicalize_name, canonicalize_version

from gradientmail_core.hosts.agent.installing.environment import FOR_DEVICE
from gradientmail_core.hosts.agent.installing.torch_builds import read_build
from gradientmail_core.hosts.files.listing import is_environment
from gradientmail_core.hosts.installing.conda_records import CondaRecord, read_conda_records

LIBRARY: Final = "gradientmail-trainers"
TORCH: Final = ("torch", "torchvision", "torchaudio")
_OF_TORCH_BUILDS: Final = re.compile(
    r"(pytorch-)?triton(-rocm|-xpu)?$|cuda-toolkit$|nvidia-(cuda-\w+|cublas|cudnn|cufft|cufile|curand|cusolver|cusparse"
    r"|cusparselt|nccl|nvjitlink|nvshmem|nvtx|nvvm)(-cu\d+)?$"
)
"""Matches the libraries that builds of PyTorch bring. pip leaves those of an earlier build behind."""
_CONDA_TOOL: Final = re.compile(r"(ana)?conda($|-)|(lib)?mamba(py)?$|menuinst$|navigator-updater$")
"""Matches the packages that manage conda's environments."""
MLX: Final = "mlx"
_MLX_BACKEND: Final = re.compile(r"mlx-(metal|cpu|cuda(-\d+)?)$")
"""Matches the backends of MLX. It needs one of them, which the host chooses."""
_DESCRIBE: Final = "import json, sys; print(json.dumps([sys.version_info[:2], sys.path[1:], sys.base_prefix]))"


@dataclass(frozen=True, slots=True)
class Package:
    """A Python package that is installed on this computer, with the facts needed to install it on a host.

    Attributes:
        name: Its canonical name.
        version: Its installed version.
        needs: Its requirements, as the lines of ``Requires-Dist``.
        origin: The content of its ``direct_url.json``; None if it came from an index or from conda.
        installed: Gives access to its installed files and metadata.
        conda: What conda has noted about it; None if it isn't from conda, or conda has noted nothing.
    """

    name: str
    version: str
    needs: tuple[str, ...] = ()
    origin: Mapping[str, Any] | None = None
    installed: importlib.metadata.Distribution | None = None
    conda: CondaRecord | None = None

    @property
    def site(self) -> Path:
        """The folder that it is installed in, such as ``site-packages``."""
        assert self.installed is not None, "it was read from an environment"
        return Path(str(self.installed.locate_file("")))

    @property
    def metadata_folder(self) -> str:
        """The name of its ``.dist-info`` or ``.egg-info`` in :attr:`site`."""
        return _name_metadata_folder(self.installed)

    @property
    def is_from_conda(self) -> bool:
        return self.conda is not None or (self.installed is not None and _read_installer(self.installed) == "conda")

    @property
    def is_conda_tool(self) -> bool:
        """Whether it belongs to conda itself. An index has none of these, or a stranger's package of that name."""
        return bool(_CONDA_TOOL.match(self.name)) and self.is_from_conda

    @property
    def is_local(self) -> bool:
        """Whether hosts get a copy of this package's files, instead of installing it from an index or a URL.

        That holds for this library, packages from a folder or a file, and pure Python packages from a repository, but
        never for PyTorch. An index could have a stranger's package of the same name.
        """
        if self.name == LIBRARY:
            return True
        if not self.origin or self.name in TORCH:
            return False
        is_plain_git = "vcs_info" in self.origin and self.is_pure  # the host then needs neither git nor a key
        return is_plain_git or str(self.origin["url"]).startswith("file:")

    @property
    def is_editable(self) -> bool:
        """Whether the package was installed in editable mode, as with ``pip install -e``."""
        return bool(self.origin and self.origin.get("dir_info", {}).get("editable"))

    @property
    def is_pure(self) -> bool:
        """Whether the package is pure Python, without a compiled part, according to conda or its wheel's tag."""
        if self.conda is not None and self.conda.is_pure:
            return True
        return self.installed is not None and "-none-any" in (self.installed.read_text("WHEEL") or "")

    @property
    def requirement(self) -> str:
        """The line of a requirements file that installs this exact version or commit on a host.

        A suffix such as ``+cu121`` is dropped, so that the host gets the build that suits it. On a pure package, a
        suffix means other code.
        """
        if self.name in TORCH:  # conda and NVIDIA have versions such as 2.5.1.post303 and 2.9.0a0
            return f"{self.name}=={re.sub(r'(a[0-9]|[.]post|[+]).*', '', self.version)}"
        if not self.origin:
            return f"{self.name}=={self.version if self.is_pure else self.version.partition('+')[0]}"
        url = self.origin["url"]
        if vcs := self.origin.get("vcs_info"):
            url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
        if folder := self.origin.get("subdirectory"):
            url += f"#subdirectory={folder}"
        return f"{self.name} @ {url}"

    @property
    def alternatives(self) -> list[str]:
        """The lines to try in turn if a host's index lacks this version, because conda counts differently.

        conda's OpenCV 5.0.0 is 5.0.0.93 on PyPI. A pure package needs none, since a copy of it is exact.
        """
        if not self.is_from_conda or self.is_pure:
            return []
        numbers = re.match(r"[\d.]*", self.conda.version if self.conda else self.version)
        release = (numbers[0] if numbers else "").strip(".").split(".")
        prefixes = dict.fromkeys([".".join(release), ".".join(release[:2])])
        return [f"{self.name}=={prefix}.*" for prefix in prefixes if prefix]

    def list_modules(self) -> frozenset[str]:
        """Return the names by which it is imported, such as ``yaml`` or ``google.protobuf``."""
        files: Iterable[str] = self.conda.hashes if self.conda else ()
        declared = []
        if self.installed is not None:
            files = files or (
                line.partition(",")[0] for line in (self.installed.read_text("RECORD") or "").splitlines()
            )
            declared = (self.installed.read_text("top_level.txt") or "").split()
        sources = {name for name in files if name.endswith((".py", ".so")) and name[0] not in "./"}
        modules = set()
        for name in sources:
            parts = name.partition(".")[0].split("/")
            # A folder without an __init__.py is shared with other packages.
            depths = (depth for depth in range(1, len(parts)) if "/".join([*parts[:depth], "__init__.py"]) in sources)
            modules.add(".".join(parts[: next(depths, len(parts))]))
        return frozenset(modules or declared or [self.name.replace("-", "_")])

    def find_needs(self, platform: Mapping[str, str], extra: str = "") -> list[Requirement]:
        """Return this package's direct requirements that apply on a platform.

        Args:
            platform: Values for environment markers, such as ``sys_platform``. Missing values are this computer's.
            extra: The name of an extra whose requirements count too.
        """
        lines = (line for line in self.needs if extra or "extra" not in line.partition(";")[2])
        requirements = map(_parse_requirement, lines)
        markers = {**platform, "extra": extra}
        return [need for need in requirements if need and (need.marker is None or need.marker.evaluate(markers))]


@dataclass(frozen=True, slots=True)
class Packages:
    """The packages of this computer's Python environment. It chooses which of them a host gets.

    Attributes:
        python: The version of Python, such as ``"3.12"``.
        by_name: Each package by its canonical name.
        conda_records: What conda has noted about the packages, if the environment is conda's.
    """

    python: str
    by_name: Mapping[str, Package]
    conda_records: tuple[CondaRecord, ...] = ()

    @property
    def torch_build(self) -> str:
        """The build of PyTorch, such as ``"cu128"``; empty without PyTorch, or if it can't be told."""
        torch = self.by_name.get("torch")
        if torch is None:
            return ""
        version_file = torch.site / "torch" / "version.py"
        return read_build(torch.version, version_file.read_text("utf-8") if version_file.exists() else "")

    def choose_all(self, platform: Mapping[str, str], skipped: Collection[str]) -> list[Package]:
        """Return the packages for a new environment on a host: all that aren't specific to this system or GPU.

        Args:
            platform: The host's values for environment markers, such as ``sys_platform``.
            skipped: The names of packages that the user leaves out.
        """
        dropped = {canonicalize_name(name) for name in skipped} | self._find_device_packages()
        dropped |= set(filter(_MLX_BACKEND.match, self.by_name))
        needed_here = _collect_required_names(self.by_name.values(), {})
        # Drop the packages that are required here, but by no kept package on the host. Each pass may free further ones.
        while True:
            kept = [package for package in self.by_name.values() if package.name not in dropped]
            # mlx-lm asks for MLX only on a Mac, and needs it everywhere.
            unneeded = needed_here - _collect_required_names(kept, platform) - dropped - {LIBRARY, MLX}
            # The user may have installed a skipped package's requirement for its own sake.
            unneeded -= _collect_required_names(
                (self.by_name[name] for name in skipped if name in self.by_name), platform
            )
            if not unneeded:
                return kept
            dropped |= unneeded

    def choose_missing(
        self, platform: Mapping[str, str], present: Mapping[str, str], skipped: Collection[str], extra: str
    ) -> list[Package]:
        """Return the packages to add to a host's existing environment, for ``--python``.

        These are this library, its dependencies that the host lacks in a suitable version, and the user's editable
        packages.

        Args:
            platform: The host's values for environment markers, such as ``sys_platform``.
            present: The version of each package that the host has, by name.
            skipped: The names of packages that the user leaves out.
            extra: The extra of this library that the host needs, or an empty string.
        """
        chosen = {name: package for name, package in self.by_name.items() if name == LIBRARY or package.is_editable}
        queue = self.by_name[LIBRARY].find_needs(platform, extra)
        while queue:
            need = queue.pop()
            name = canonicalize_name(need.name)
            is_met = name in present and need.specifier.contains(present[name], prereleases=True)
            if not is_met and name in self.by_name and name not in chosen:
                chosen[name] = self.by_name[name]
                queue += chosen[name].find_needs(platform)
        return [package for package in chosen.values() if package.name not in skipped]

    def _find_device_packages(self) -> set[str]:
        """Return the names of the GPU libraries, such as ``nvidia-*`` and ``triton``, that came with a PyTorch."""
        device_packages: set[str] = set()
        queue = ["torch"]
        while queue:
            package = self.by_name.get(queue.pop())
            names = {
                canonicalize_name(need.name)
                for need in map(_parse_requirement, package.needs if package else ())
                if need
            }
            new_names = {name for name in names if FOR_DEVICE.match(name)} - device_packages
            device_packages |= new_names
            queue += new_names
        leftovers = set(filter(_OF_TORCH_BUILDS.match, self.by_name)) if "torch" in self.by_name else set()
        return device_packages | leftovers


def is_same_version(first: str, second: str) -> bool:
    """Return whether two versions are equal, however they are spelled, such as ``2024.01`` and ``2024.1.0``."""
    return canonicalize_version(first) == canonicalize_version(second)


def find_python(program: str) -> str:
    """Return the Python of the environment that a command's ``program`` belongs to, or else this process's Python.

    For ``uv``, that is the nearest ``.venv`` in the current folder or above.
    """
    if program == "uv":
        candidates = [folder / ".venv" / "bin" / "python" for folder in (Path.cwd(), *Path.cwd().parents)]
        return str(next(filter(os.path.exists, candidates), sys.executable))
    folder = Path(shutil.which(program) or program).absolute().parent
    return str(folder / "python") if is_environment(folder.parent) and (folder / "python").exists() else sys.executable


def read_packages(python: str) -> Packages:
    """Return the version of the Python executable ``python``, and the packages on its import path.

    This library is always among them.
    """
    result = subprocess.run([python, "-c", _DESCRIBE], capture_output=True, text=True, check=True)
    version, paths, prefix = json.loads(result.stdout.splitlines()[-1])
    conda_records = read_conda_records(Path(prefix))
    by_folder = {name.partition("/")[0]: record for record in conda_records for name in record.hashes}
    packages: dict[str, Package] = {}
    for installed in (*importlib.metadata.distributions(path=paths), importlib.metadata.distribution(LIBRARY)):
        metadata = installed.metadata
        # A build leaves an .egg-info in its source folder, which isn't an installation.
        is_installed = installed.read_text("METADATA") or str(installed.locate_file("")).endswith("-packages")
        if is_installed and "Name" in metadata and "Version" in metadata:
            name = canonicalize_name(metadata["Name"])
            needs = tuple(metadata.get_all("Requires-Dist") or ())
            # pip may have replaced a package that conda still lists.
            may_be_from_conda = _read_installer(installed) in ("conda", "") and _is_below(installed, prefix)
            conda = by_folder.get(_name_metadata_folder(installed)) if may_be_from_conda else None
            origin = None if conda else _read_origin(installed)
            packages.setdefault(name, Package(name, metadata["Version"], needs, origin, installed, conda))
    return Packages("{}.{}".format(*version), dict(sorted(packages.items())), tuple(conda_records))


def _is_below(installed: importlib.metadata.Distribution, prefix: str) -> bool:
    """Return whether a package is installed in the environment at ``prefix``."""
    return Path(str(installed.locate_file(""))).is_relative_to(prefix)


def _name_metadata_folder(installed: importlib.metadata.Distribution | None) -> str:
    """Return the name of a package's ``.dist-info`` or ``.egg-info``, which has no public accessor."""
    return Path(getattr(installed, "_path", "")).name


def _read_installer(installed: importlib.metadata.Distribution) -> str:
    """Return the name of the program that has installed a package; an empty string if it has left none."""
    return (installed.read_text("INSTALLER") or "").strip()


def _read_origin(installed: importlib.metadata.Distribution) -> Mapping[str, Any] | None:
    """Return the content of a package's ``direct_url.json``; None if it came from an index or from conda."""
    if _read_installer(installed) == "conda":  # its origin is a folder of the builder's machine
        return None
    origin: Mapping[str, Any] | None = json.loads(installed.read_text("direct_url.json") or "null")
    return origin


def _collect_required_names(packages: Iterable[Package], platform: Mapping[str, str]) -> set[str]:
    """Return the canonical names of everything that these packages require directly on a ``platform``."""
    return {canonicalize_name(need.name) for package in packages for need in package.find_needs(platform)}


@cache
def _parse_requirement(text: str) -> Requirement | None:
    """Parse a requirement such as ``numpy>=1.24``; None if it is malformed."""
    with suppress(InvalidRequirement):
        return Requirement(text)
    return None
