"""Installs packages on a host with uv, so that one which fails doesn't hold up the others."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.agent.installing import uv
from gradientmail_core.hosts.agent.installing.gpu_facts import DRIVER_FOLDERS
from gradientmail_core.hosts.agent.installing.install_progress import InstallProgress
from gradientmail_core.hosts.agent.tools import ToolFailed, Tools, quote_end

TORCH_INDEX = "https://download.pytorch.org/whl"
BATCH = 16
"""The packages in one call of uv. That many downloads fill a link, and after a failure each is tried by itself."""
MOST_LOST_DOWNLOADS = 3
"""If more packages of an index can't be downloaded, the network is at fault, and each further try would take long."""
_NEEDS_OTHER_PYTHON = re.compile(r"requires\s+Python|current\s+Python\s+version|matching\s+Python")


def read_name(requirement: str) -> str:
    """Return the canonical name of the package in a line of a requirements file."""
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()


class Installer:
    """Installs packages into one environment of a host.

    Args:
        root: The agent's folder.
        shared: The folder for uv's cache and Pythons, which projects share.
        tools: Runs uv.
        progress: Is told what uv does.
        python: The environment's Python.
        target: The folder for the packages, if the environment itself must stay unchanged.

    Attributes:
        failures: uv's output for each package that couldn't be installed, by name.
        unwanted: The names of packages that must not come as another's requirement.
        sources: The package sources that are left, as from :func:`uv.read_pip_sources`.
        dead_sources: The addresses of the indexes that didn't answer.
    """

    def __init__(
        self, root: Path, shared: Path, tools: Tools, progress: InstallProgress, python: Path, target: Path | None
    ) -> None:
        self.failures: dict[str, str] = {}
        self.unwanted: set[str] = set()
        self.sources = uv.read_pip_sources()
        self.dead_sources: list[str] = []
        self.python = python
        self._root = root
        self._shared = shared
        self._tools = tools
        self._progress = progress
        self._target = target
        self._lost_downloads = 0

    @property
    def site(self) -> Path:
        """The folder that the packages go into."""
        return self._target or next(self.python.parent.parent.glob("lib/*/site-packages"))

    def list_installed(self) -> dict[str, str]:
        """Return the version of each package in :attr:`site`, by name."""
        stems = (path.stem.partition("-") for path in self.site.glob("*.dist-info"))
        return {read_name(name): version for name, _, version in stems}

    def install(self, requirements: Sequence[str], *options: str) -> None:
        """Install all of the ``requirements`` or none, with these further options of ``uv pip install``.

        Installed packages stay as they are, even if that contradicts what a new one asks for. An index that doesn't
        answer is passed over from then on, as pip does.

        Raises:
            ToolFailed: If a package can't be installed.
            ConfigurationError: If no index is left.
        """
        wanted = self._root / "requirements.txt"
        wanted.write_text("".join(f"{line}\n" for line in requirements))
        words = ["pip", "install", "-p", self.python, "-r", wanted, *options]
        if self._target is not None:
            words += ["--target", self._target]
        kept = {*self.list_installed(), *self.unwanted, *self.failures} - set(map(read_name, requirements))
        if kept and "--no-deps" not in options:
            overrides = self._root / "overrides.txt"
            overrides.write_text("".join(f"{name}; sys_platform == 'never'\n" for name in sorted(kept)))
            words += ["--override", overrides.as_uri()]  # uv would split a plain path at its spaces

        while True:
            try:
                self.run_uv(*words, *uv.make_source_options(self.sources))
                return
            except ToolFailed as error:
                if not self._pass_over_dead_source(error.cause):
                    raise

    def resolve(self, requirements: Sequence[str], *options: str) -> dict[str, str]:
        """Return the versions that the index has for ``requirements``, by name, and install nothing.

        The result is empty if it has none, or doesn't answer.
        """
        wanted = self._root / "requirements.txt"
        chosen = self._root / "resolved.txt"
        wanted.write_text("".join(f"{line}\n" for line in requirements))
        chosen.unlink(missing_ok=True)  # uv would prefer its versions
        try:
            words = ["pip", "compile", "-q", "-p", self.python, wanted, "-o", chosen, *options]
            self.run_uv(*words, *uv.make_source_options(self.sources))
        except ToolFailed:
            return {}
        return dict(re.findall(r"(?m)^([\w.-]+)==(\S+)", chosen.read_text()))

    def install_each(
        self, requirements: Sequence[str], *options: str, alternatives: Mapping[str, Sequence[str]] | None = None
    ) -> None:
        """Install as many of the ``requirements`` as possible, and add the others to :attr:`failures`.

        Args:
            requirements: The lines of a requirements file.
            options: Further options of ``uv pip install``.
            alternatives: For a package's name, the lines to try in turn if its own fails.
        """
        for start in range(0, len(requirements), BATCH):
            batch = requirements[start : start + BATCH]
            if len(batch) > 1:
                with suppress(ToolFailed):
                    self.install(batch, *options)
                    self._progress.settle(map(read_name, batch))
                    continue
            for line in batch:
                self._install_first_of([line, *(alternatives or {}).get(read_name(line), ())], options)

    def install_missing(self) -> None:
        """Install what the installed packages require and lack, such as what they need only on this system."""
        try:
            self.run_uv("pip", "check", "-p", self.python)
        except ToolFailed as error:
            lines = re.findall(r"requires `([^`]+)`, but it's not installed", error.cause)
            missing = {read_name(line): line for line in lines}
            known = {*self.unwanted, *self.failures}
            self.install_each([line for name, line in missing.items() if name not in known])

    def keep_only(self, names: Collection[str]) -> None:
        """Uninstall all packages but those of these names."""
        others = [name for name in self.list_installed() if name not in names]
        if others:
            self.run_uv("pip", "uninstall", "-p", self.python, *others)

    def run_uv(self, *words: object) -> None:
        """Run uv with these arguments and the host's package sources. Download uv first if needed."""
        program = uv.find_uv(self._root / "uv") or uv.fetch_uv(self._root / "uv", self.sources, self._tools)
        folders = [os.environ.get("PATH", os.defpath), str(Path(sys.executable).resolve().parent), *DRIVER_FOLDERS]
        variables = {**uv.make_variables(self.sources, self._shared), "PATH": os.pathsep.join(folders)}
        try:
            self._tools.run(program, *words, variables=variables, hear=self._progress.hear)
        finally:
            self._progress.settle()

    def _install_first_of(self, requirements: Sequence[str], options: Sequence[str]) -> None:
        """Install the first of these requirements for one package that works, or else record the first failure.

        Raises:
            ConfigurationError: If downloads from the index keep failing.
        """
        name = read_name(requirements[0])
        outputs = []
        untried = list(requirements)
        while untried:
            line = untried.pop(0)
            try:
                self.install([line], *options)
                self.failures.pop(name, None)
                break
            except ToolFailed as error:
                outputs.append(error.cause)
                # A host that can't download the user's Python has another, for which an earlier release may exist.
                if len(outputs) == 1 and _NEEDS_OTHER_PYTHON.search(error.cause) and "==" in line:
                    untried.append(line.replace("==", "<=").partition("+")[0])
        else:
            self.failures[name] = outputs[0]
            if uv.is_network_failure(outputs[0]) and " @ " not in requirements[0]:
                self._lost_downloads += 1
            if self._lost_downloads > MOST_LOST_DOWNLOADS:
                raise _explain_lost_index(outputs[0])
        self._progress.settle([name])

    def _pass_over_dead_source(self, output: str) -> bool:
        """Drop the package source that uv's ``output`` blames, and return whether there was one.

        Raises:
            ConfigurationError: If it was the last, or is one of uv's own settings.
        """
        dead = uv.find_dead_source(self.sources, output)
        if dead is None:
            page = re.search(r"Failed to fetch: `?(\S+/)`?$", output, re.MULTILINE)
            if page and not page[1].startswith(TORCH_INDEX):
                raise _explain_lost_index(output)
            return False
        self.sources = uv.drop_source(self.sources, dead)
        if set(self.sources) == {"no-index"}:
            raise _explain_lost_index(output)
        self.dead_sources.append(uv.hide_password(dead))
        return True


def _explain_lost_index(output: str) -> ConfigurationError:
    """Return the error for a host that can't download packages, which quotes uv's ``output``."""
    return ConfigurationError(
        f"It can't download packages:{quote_end(uv.cut_to_error(output), 6)}",
        "Name a proxy with --env HTTPS_PROXY=URL, another index with --env PIP_INDEX_URL=URL, or an environment that "
        "the host has with --python PATH.",
    )
