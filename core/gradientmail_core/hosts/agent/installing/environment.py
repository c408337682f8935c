"""The Python environment of a host: either built to match the user's, or an existing one from ``--python``."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import shutil
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from gradientmail_core.errors import ConfigurationError, GradientMailError
from gradientmail_core.hosts.agent.installing import uv
from gradientmail_core.hosts.agent.installing.caches import place_caches
from gradientmail_core.hosts.agent.installing.compiling import has_headers, warn_of_headers
from gradientmail_core.hosts.agent.installing.frameworks import COMPANIONS, TITLES, Frameworks, quote_error
from gradientmail_core.hosts.agent.installing.gpu_facts import GpuFacts, name_nvidia_gpus, read_gpu_facts
from gradientmail_core.hosts.agent.installing.gpu_trials import GpuTrials
from gradientmail_core.hosts.agent.installing.install_progress import InstallProgress
from gradientmail_core.hosts.agent.installing.installer import Installer, read_name
from gradientmail_core.hosts.agent.installing.overlay import Overlay
from gradientmail_core.hosts.agent.installing.torch_builds import OwnTorch, read_build
from gradientmail_core.hosts.agent.tools import ToolFailed, Tools, find_program, quote_end

PATHS = "_GRADIENTMAIL_PATHS"
"""A variable that repeats PYTHONPATH, because shell scripts often replace that. Environments that we build read it."""
OLDEST_PYTHON = [3, 11]
FOR_DEVICE = re.compile(r"nvidia-|cuda-|(pytorch-)?triton|intel-|onemkl-|rocm")
"""Matches the names of GPU libraries. If a build of PyTorch brings one, it decides the version."""

_PATH_FILE = f'import os, sys; sys.path[:0] = filter(None, os.environ.get("{PATHS}", "").split(os.pathsep))\n'
_DESCRIBE = """
import json, sys
packages = []
if sys.version_info >= (3, 8):
    from importlib import metadata
    for found in metadata.distributions():
        info = found.metadata
        packages.append((info["Name"], info["Version"], str(found.locate_file(""))))
print(json.dumps({"python": sys.version_info[:2], "packages": [package for package in packages if all(package)]}))
"""
_OF_INSTALLERS = re.compile(r"(?i)PIP_|UV_|CUDA_HOME|.*_PROXY$|(LD_LIBRARY_)?PATH$|CC$|CXX$")
"""Matches the variables with which a user can mend a failed installation."""


class Environment:
    """Installs the packages that the script needs on a host, with uv, and provides the variables to use them.

    Args:
        root: The agent's folder. Everything is installed below it.
        shared: The folder for caches and Pythons, which projects share.
        given: The host's own environment or Python, from ``--python``. It is only read, and missing packages go into a
            separate folder. With None, a new virtual environment is built.
        tools: Runs the installers.

    Attributes:
        python: The path of the Python that runs the script.
        progress: How far :meth:`install` has come.
    """

    def __init__(self, root: Path, shared: Path, given: str | None, tools: Tools) -> None:
        self._root = root
        self._shared = shared
        self._is_given = given is not None
        self._tools = tools
        self._folder = root / ("extra" if self._is_given else "environment")
        self._stamp = self._folder / "installed.json"
        self._given_python_version = ""
        self._given_sites: dict[str, Path] = {}
        self._given_versions: dict[str, str] = {}
        self.python = _find_python(given) if given else self._folder / "bin" / "python"
        self.progress = InstallProgress()

    @property
    def overlay(self) -> Overlay:
        """The user's files that lie over the installed packages. It exists after :meth:`install`."""
        return Overlay(self._folder, self._make_installer().site)

    def describe(self) -> dict[str, Any]:
        """Return the Python version and the installed packages of the environment that ``--python`` names.

        Returns:
            ``{"python": [major, minor], "packages": [[name, version], ...]}``.

        Raises:
            ConfigurationError: If that Python doesn't run, or is too old.
        """
        remedy = "Give --python the host's path of an environment with Python 3.11 or newer, or leave it out."
        try:
            output = self._tools.run(self.python, "-B", "-c", _DESCRIBE)
            description: dict[str, Any] = json.loads(output.rpartition("\n")[2])
        except (ToolFailed, ValueError) as error:
            if "shared librar" in str(error):
                remedy = "Name the folder of that library with --env LD_LIBRARY_PATH=FOLDER."
            raise ConfigurationError(f"The Python of --python doesn't run:{quote_end(str(error))}", remedy) from error
        if description["python"] < OLDEST_PYTHON:
            raise ConfigurationError("{} is Python {}.{}.".format(self.python, *description["python"]), remedy)
        self._given_python_version = "{}.{}".format(*description["python"])
        packages = description["packages"]
        self._given_sites = {read_name(name): Path(site) for name, _, site in reversed(packages)}
        self._given_versions = {read_name(name): version for name, version, _ in reversed(packages)}
        return {**description, "packages": [[name, version] for name, version, _ in packages]}

    def hash_given_files(self, package: str, names: list[str]) -> list[str | None]:
        """Return the SHA-256 of files of a package that :meth:`describe` has listed; None for a missing file."""
        paths = [self._given_sites[package] / name for name in names]
        return [hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else None for path in paths]

    def install(
        self,
        version: str,
        requirements: Sequence[str],
        alternatives: Mapping[str, Sequence[str]] | None = None,
        unwanted: Sequence[str] = (),
        torch: Mapping[str, Any] | None = None,
    ) -> dict[str, Any]:
        """Install as many of the ``requirements`` as possible, unless an earlier start has done so.

        It also writes the scripts ``bin/python`` and ``bin/python3``, which start the environment's Python.

        Args:
            version: The preferred version of Python for a new environment, such as ``"3.12"``.
            requirements: The lines of a requirements file.
            alternatives: For a package's name, the lines to try in turn if its own fails.
            unwanted: The names of packages that must not come as another's requirement.
            torch: What else is known of the user's PyTorch, as fields of :class:`OwnTorch`.

        Returns:
            The ``versions`` of the installed packages and the error of each of the ``failures``, both by name; the
            version of ``python`` and the ``torch_build`` of a new environment; the digest of the ``overlay``; and
            ``warnings`` for the user.

        Raises:
            ConfigurationError: If the host gets no Python or reaches no index, or if no build of the user's framework
                can use its GPUs.
        """
        gpus = read_gpu_facts(self._tools)
        models = [] if self._is_given else sorted({card.model for card in gpus.cards})
        wanted = _digest(str(self.python), version, requirements, alternatives, unwanted, torch, models)
        warnings = [f"it trains on its CPU, because {gpus.obstacle}."] if gpus.obstacle else []
        needs_headers = bool(gpus.cards) and "torch" in (*map(read_name, requirements), *self._given_versions)

        outcome = self._recall(wanted)
        if outcome is None or (not self._is_given and self._find_gpu_errors(outcome["versions"], gpus)):
            # An interrupted installation can't be trusted, and uv's cache makes a new one quick.
            shutil.rmtree(self._folder, ignore_errors=True)
            installer = self._make_installer()
            installer.unwanted.update(unwanted)
            self.progress.begin(map(read_name, requirements))
            if self._is_given:
                self._folder.mkdir()
                installer.install_each(requirements, "--no-deps", alternatives=alternatives)
            else:
                self._create_venv(installer, version, needs_headers=needs_headers)
                self._fill_venv(installer, requirements, alternatives, torch or {}, gpus)
            outcome = self._record(wanted, installer)
            warnings += [f"its index {address} doesn't answer." for address in installer.dead_sources]

        if needs_headers and not has_headers(self._tools, self.python):
            warnings.append(warn_of_headers(outcome["python"] or self._given_python_version))
        if self._is_given:
            for framework, output in self._find_gpu_errors(self._given_versions, gpus).items():
                warnings.append(
                    f"the {TITLES[framework]} of --python can't use its GPU:{quote_error(output)} "
                    "So the script may fail, or train on the CPU. Without --python, it gets a suitable build."
                )
        (self._root / "bin").mkdir(exist_ok=True)
        for name in ("python", "python3"):
            (self._root / "bin" / name).write_text(f'#!/bin/sh\nexec {shlex.quote(str(self.python))} "$@"\n')
            (self._root / "bin" / name).chmod(0o755)
        return {**outcome, "overlay": self.overlay.digest, "warnings": warnings}

    def apply_overlay(self, digest: str, removed: list[str]) -> None:
        """Call :meth:`Overlay.apply`, so that the next start installs again if that is interrupted."""
        stamp = self._stamp.read_text()
        self._stamp.unlink()
        self.overlay.apply(digest, removed)
        self._stamp.write_text(stamp)

    def forget(self) -> None:
        """Have the next start install the packages again."""
        self._stamp.unlink(missing_ok=True)

    def activate(self, paths: list[str]) -> dict[str, str]:
        """Return the variables, such as PATH and PYTHONPATH, that make a command run in this environment.

        With ``--python``, it also begins to compile the packages that we brought to bytecode.

        Args:
            paths: The folders that the command imports from, besides the environment.
        """
        first_folders = [self._root / "bin", self._root / "packages" / "bin", self.python.parent]
        copied_commands = [*self._folder.glob("lib/*/site-packages/bin"), self._folder / "bin"]
        later_folders = [os.environ.get("PATH", os.defpath), Path.home() / ".local" / "bin", self._root / "uv" / "bin"]
        variables = {
            **place_caches(self._shared, Path.home(), os.environ),
            "PATH": os.pathsep.join(dict.fromkeys(map(str, [*first_folders, *copied_commands, *later_folders]))),
            "UV_CACHE_DIR": uv.find_cache(self._shared),
            "UV_PROJECT_ENVIRONMENT": str(self.python.parent.parent),  # so that `uv run` takes it as it is
            "UV_NO_SYNC": "1",
        }
        if self._is_given:
            paths = [*paths, str(self._folder)]
            variables["PYTHONDONTWRITEBYTECODE"] = "1"
            threading.Thread(target=self._compile, name="gradientmail-compile", daemon=True).start()
        return {**variables, "PYTHONPATH": os.pathsep.join(paths), PATHS: os.pathsep.join(paths)}

    def name_gpus(self) -> list[str]:
        """Return the model name of each NVIDIA GPU of this host; an empty list if ``nvidia-smi`` fails."""
        return name_nvidia_gpus(self._tools)

    def _compile(self) -> None:
        """Compile the packages that we brought, or each process would do it again. The script needn't wait for that."""
        with suppress(GradientMailError, OSError):
            self._tools.run(self.python, "-B", "-m", "compileall", "-qq", self._root / "packages", self._folder)

    def _make_installer(self) -> Installer:
        target = self._folder if self._is_given else None
        return Installer(self._root, self._shared, self._tools, self.progress, self.python, target)

    def _recall(self, wanted: str) -> dict[str, Any] | None:
        """Return the outcome of an earlier start's installation of the same packages; None if there must be a new one.

        Packages that have failed are tried again if the network was at fault, or the host's settings have changed.
        """
        try:
            stamp = json.loads(self._stamp.read_text())
            outcome: dict[str, Any] = stamp["outcome"]
        except (OSError, ValueError, LookupError, TypeError):  # also for the stamp of an older release
            return None
        has_new_settings = stamp["settings"] != _digest_settings()
        may_work_now = any(has_new_settings or uv.is_network_failure(error) for error in outcome["failures"].values())
        return outcome if stamp["wanted"] == wanted and self.python.exists() and not may_work_now else None

    def _record(self, wanted: str, installer: Installer) -> dict[str, Any]:
        """Store the outcome of an installation for later starts, and return it."""
        versions = installer.list_installed()
        version_file = installer.site / "torch" / "version.py"
        failures = {name: uv.cut_to_error(output) for name, output in installer.failures.items()}
        outcome = {
            "versions": versions,
            "failures": failures,
            "python": "" if self._is_given else re.sub(r"[^\d.]", "", installer.site.parent.name),
            "torch_build": read_build(
                versions.get("torch", ""), version_file.read_text("utf-8") if version_file.exists() else ""
            ),
        }
        self._stamp.write_text(json.dumps({"wanted": wanted, "settings": _digest_settings(), "outcome": outcome}))
        return outcome

    def _create_venv(self, installer: Installer, version: str, *, needs_headers: bool) -> None:
        """Create an empty virtual environment.

        It gets this ``version`` of Python if uv can find or download that, and otherwise any supported version.
        If it ``needs_headers`` and the system's Python has none, it gets uv's own Python if possible.
        """
        self.progress.step = "setting up Python"
        uv_output = ""
        for request in (version, ">={}.{}".format(*OLDEST_PYTHON)):
            try:
                installer.run_uv("venv", "--no-project", "--python", request, self._folder)
            except ToolFailed as error:
                uv_output = error.cause
            else:
                if needs_headers and not has_headers(self._tools, self.python):
                    self._replace_python(installer, request)
                (installer.site / "gradientmail_host.pth").write_text(_PATH_FILE)
                self.progress.step = ""
                return
        raise ConfigurationError(
            f"Python {version} is missing, and uv can't get it:{quote_end(uv_output)}",
            "Install it on the host, or name an environment that the host has with --python PATH.",
        )

    def _replace_python(self, installer: Installer, request: str) -> None:
        """Create the empty environment again with a Python that uv downloads. It stays as it is if uv can't."""
        with suppress(ToolFailed):
            words = ["venv", "--no-project", "--python-preference=only-managed", "--python", request]
            installer.run_uv(*words, "--clear", self._folder)

    def _fill_venv(
        self,
        installer: Installer,
        requirements: Sequence[str],
        alternatives: Mapping[str, Sequence[str]] | None,
        torch_facts: Mapping[str, Any],
        gpus: GpuFacts,
    ) -> None:
        """Install the user's packages, then the frameworks with their GPU libraries, then what is still lacking."""
        ordinary = {read_name(line): line for line in requirements}
        torch = ordinary.pop("torch", None)
        mlx = ordinary.pop("mlx", None) if sys.platform == "linux" else None  # a Mac has only one backend
        companions = [ordinary.pop(name) for name in COMPANIONS if torch and name in ordinary]
        libraries = [ordinary.pop(name) for name in list(ordinary) if FOR_DEVICE.match(name)]
        installer.install_each(list(ordinary.values()), "--no-deps", alternatives=alternatives)

        frameworks = Frameworks(installer, self._tools, gpus)
        if torch:
            self.progress.step = "getting PyTorch"
            frameworks.install_torch(OwnTorch(torch.partition("==")[2], **torch_facts), companions)
            self.progress.settle(["torch"])
        if mlx:
            self.progress.step = "getting MLX"
            frameworks.install_mlx(mlx, is_optional=torch is not None)
            self.progress.settle(["mlx"])
        self.progress.step = ""

        brought = installer.list_installed()
        self.progress.settle(brought)
        lacking = [line for line in libraries if read_name(line) not in brought]
        installer.install_each(lacking, "--no-deps", alternatives=alternatives)
        installer.install_missing()

    def _find_gpu_errors(self, versions: Mapping[str, str], gpus: GpuFacts) -> dict[str, str]:
        """Return the output of each framework among the packages in ``versions`` that can't use the GPUs, by name.

        Every start asks, because a driver can break in between, and a trainer then takes the CPU without a word.
        """
        trials = GpuTrials(self._tools, self.python, self._folder / "gpu-trial")
        outputs = {}
        for name in (name for name in TITLES if name in versions):
            site = self._given_sites[name] if self._is_given else self._make_installer().site
            outputs[name] = trials.find_error(name, site, versions, gpus)
        return {name: output for name, output in outputs.items() if output}


def _digest(*parts: object) -> str:
    """Return a hash of values that JSON can hold."""
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()


def _digest_settings() -> str:
    """Return a hash of the host's settings that decide whether a package can be installed."""
    return _digest(uv.read_pip_sources(), sorted(item for item in os.environ.items() if _OF_INSTALLERS.match(item[0])))


def _find_python(given: str) -> Path:
    """Return the Python executable that ``--python`` means.

    The value is the path of a Python or of its environment, absolute or from the home, or else a name on the PATH.
    """
    path = Path.home() / os.path.expanduser(given)
    if path.is_dir():
        return path / "bin" / "python"
    return path if path.exists() else Path(find_program(given) or path)
