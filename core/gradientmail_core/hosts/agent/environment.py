"""The Python environment of a host: one that is built like the user's, or one that is there."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.agent import uv
from gradientmail_core.hosts.agent.tools import ToolFailed, Tools, quote_end

PATHS = "_GRADIENTMAIL_PATHS"
"""Repeats PYTHONPATH for an environment of ours, because shell scripts often replace that."""
OLDEST_PYTHON = [3, 11]

_PATH_FILE = f'import os, sys; sys.path[:0] = filter(None, os.environ.get("{PATHS}", "").split(os.pathsep))\n'
_DESCRIBE = """
import json, sys
packages = []
if sys.version_info >= (3, 8):
    from importlib import metadata
    packages = [(one["Name"], one["Version"]) for one in (each.metadata for each in metadata.distributions())]
print(json.dumps({"python": sys.version_info[:2], "packages": [one for one in packages if all(one)]}))
"""
_USE_GPU = "import torch; (torch.ones(1, device='cuda') + 1).item()"
_USE_GPU_WITH_MLX = "import mlx.core as mx; mx.set_default_device(mx.gpu); (mx.ones(1) + 1).item()"


class Environment:
    """Installs below ``root``, with caches below ``shared``. The ``given`` environment is only read."""

    def __init__(self, root: Path, shared: Path, given: str | None, tools: Tools) -> None:
        self._root = root
        self._shared = shared
        self._is_given = given is not None
        self._tools = tools
        self._folder = root / ("extra" if self._is_given else "environment")
        self.python = _find_python(given) if given else self._folder / "bin" / "python"

    def describe(self) -> dict[str, Any]:
        """Return the version of the given environment's Python, and its packages."""
        remedy = "Give --python the host's path of an environment with Python 3.11 or newer, or leave it out."
        try:
            found: dict[str, Any] = json.loads(self._tools.run(self.python, "-B", "-c", _DESCRIBE).rpartition("\n")[2])
        except (ToolFailed, ValueError) as error:
            raise ConfigurationError(f"The Python of --python doesn't run:{quote_end(str(error))}", remedy) from error
        if found["python"] < OLDEST_PYTHON:
            raise ConfigurationError("{} is Python {}.{}.".format(self.python, *found["python"]), remedy)
        return found

    def install(self, version: str, requirements: list[str]) -> None:
        """Make sure that the host has these packages, if possible with this ``version`` of Python."""
        has_gpu = not self._is_given and bool(self.name_gpus())
        stamp = self._folder / "installed.json"
        wanted = json.dumps([str(self.python), version, requirements, has_gpu])
        if not (stamp.exists() and stamp.read_text() == wanted and self.python.exists()):
            # An interrupted installation can't be trusted, and uv's cache makes a new one quick.
            shutil.rmtree(self._folder, ignore_errors=True)
            self._write_requirements(requirements)
            if not self._is_given:
                self._build_with_mlx(version, requirements, has_gpu)
            elif requirements:
                self._install("--no-deps", "--target", self._folder)
            self._folder.mkdir(exist_ok=True)
            stamp.write_text(wanted)
        (self._root / "bin").mkdir(exist_ok=True)
        for name in ("python", "python3"):
            (self._root / "bin" / name).write_text(f'#!/bin/sh\nexec {shlex.quote(str(self.python))} "$@"\n')
            (self._root / "bin" / name).chmod(0o755)

    def activate(self, paths: list[str]) -> dict[str, str]:
        """Return the variables for a command that also imports from these ``paths``."""
        programs = [self._root / "bin", self._root / "packages" / "bin", self.python.parent]
        others = [os.environ.get("PATH", os.defpath), Path.home() / ".local" / "bin", self._root / "uv" / "bin"]
        variables = {
            "PATH": os.pathsep.join(map(str, [*programs, *others])),
            "UV_PROJECT_ENVIRONMENT": str(self.python.parent.parent),  # so that `uv run` takes it as it is
            "UV_NO_SYNC": "1",
        }
        if self._is_given:
            paths = [*paths, str(self._folder)]
            variables["PYTHONDONTWRITEBYTECODE"] = "1"
            with suppress(ToolFailed):  # otherwise each process would compile our own files again
                self._tools.run(self.python, "-B", "-m", "compileall", "-qq", self._root / "packages", self._folder)
        return {**variables, "PYTHONPATH": os.pathsep.join(paths), PATHS: os.pathsep.join(paths)}

    def _write_requirements(self, requirements: list[str]) -> None:
        (self._root / "requirements.txt").write_text("\n".join(requirements) + "\n")

    def _build_with_mlx(self, version: str, requirements: list[str], has_gpu: bool) -> None:
        """On Linux, MLX needs the extra for the host's processor or GPU. Without MLX, this is a plain build."""
        has_torch = any(line.startswith("torch==") for line in requirements)
        mlx = next((line for line in requirements if line.startswith("mlx==")), None)
        if mlx is None or sys.platform != "linux":
            return self._build(version, has_torch, has_gpu)
        others = [line for line in requirements if line != mlx]
        errors = []
        for extra in self._list_cuda_extras() if has_gpu else ["cpu"]:
            self._write_requirements([*others, mlx.replace("==", f"[{extra}]==")])
            try:
                self._build(version, has_torch, has_gpu)
                return self._check_gpu("MLX", _USE_GPU_WITH_MLX) if has_gpu else None
            except ConfigurationError as error:
                errors.append(error)
        if not has_torch:
            raise errors[0]
        # The script may well use PyTorch only. If it imports MLX, that fails, and the terminal has the remedy.
        self._write_requirements(others)
        return self._build(version, has_torch, has_gpu)

    def _list_cuda_extras(self) -> list[str]:
        """Return MLX's builds that the driver supports. The newest comes first: PyTorch's shares its libraries."""
        supported = re.search(r"CUDA Version: (\d+)", self._run_nvidia_smi())
        return ["cuda13", "cuda12"] if supported and int(supported[1]) >= 13 else ["cuda12"]

    def _build(self, version: str, has_torch: bool, has_gpu: bool) -> None:
        """Only PyTorch's own index has a build for each driver, but a host with its own sources may not reach it."""
        builds = [["--torch-backend=auto"], []] if has_torch else [[]]
        if uv.read_pip_sources():
            builds.reverse()
        errors = []
        for options in builds:
            self._create(version)
            try:
                # The user's versions hold even if they contradict what a package asks for.
                self._install("--override", (self._root / "requirements.txt").as_uri(), *options)
                if has_torch and has_gpu:
                    self._check_gpu("PyTorch", _USE_GPU)
                return
            except ConfigurationError as error:
                errors.append(error)
        raise errors[builds.index([])]

    def _create(self, version: str) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)
        said = ""
        for request in (version, ">={}.{}".format(*OLDEST_PYTHON)):
            try:
                self._run_uv("venv", "--no-project", "--python", request, self._folder)
            except ToolFailed as error:
                said = error.cause
            else:
                (next(self._folder.glob("lib/*/site-packages")) / "gradientmail_host.pth").write_text(_PATH_FILE)
                return
        raise ConfigurationError(
            f"Python {version} is missing, and uv can't get it:{quote_end(said)}",
            "Install it on the host, or name an environment that the host has with --python PATH.",
        )

    def _install(self, *options: object) -> None:
        sources = uv.make_source_options(uv.read_pip_sources())
        try:
            self._run_uv("pip", "install", "-p", self.python, "-r", self._root / "requirements.txt", *sources, *options)
        except ToolFailed as error:
            # uv names the package in its first lines, and a build's log follows.
            lines = error.cause.splitlines()
            first = next((n for n, line in enumerate(lines) if line.lstrip().startswith(("error", "×"))), 0)
            said = quote_end("\n".join(lines[first : first + 8]))
            raise ConfigurationError(
                f"A package can't be installed:{said}",
                "If the script doesn't need it, add --skip-package NAME. Otherwise prepare an environment on the host, "
                "and name it with --python PATH.",
            ) from error

    def _run_uv(self, *words: object) -> None:
        sources = uv.read_pip_sources()
        program = uv.find_uv(self._root / "uv") or uv.fetch_uv(self._root / "uv", sources, self._tools)
        path = os.pathsep.join([os.environ.get("PATH", os.defpath), str(Path(sys.executable).resolve().parent)])
        variables = {**uv.make_variables(sources, self._shared), "PATH": path}
        self._tools.run(program, *words, variables=variables)

    def name_gpus(self) -> list[str]:
        """Return the model of each NVIDIA GPU."""
        return [name.strip() for name in re.findall(r"GPU \d+: ([^(\n]*)", self._run_nvidia_smi("-L"))]

    def _run_nvidia_smi(self, *options: str) -> str:
        program = shutil.which("nvidia-smi") or "/usr/lib/wsl/lib/nvidia-smi"  # a login to WSL lacks that folder
        try:
            return self._tools.run(program, *options)
        except ToolFailed:
            return ""

    def _check_gpu(self, framework: str, program: str) -> None:
        try:
            self._tools.run(self.python, "-c", program)
        except ToolFailed as error:
            raise ConfigurationError(
                f"Your version of {framework} can't use the host's GPU:{quote_end(error.cause, 4)}",
                "Update the host's driver, or name an environment that works there with --python PATH.",
            ) from error


def _find_python(given: str) -> Path:
    """Return the program for the path of a Python or of its environment, or for a name on the PATH."""
    path = Path.home() / os.path.expanduser(given)
    if path.is_dir():
        return path / "bin" / "python"
    return path if path.exists() else Path(shutil.which(given) or path)
