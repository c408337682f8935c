"""Installs PyTorch and MLX on a host, in a build that works on its GPUs."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.agent.installing import uv
from gradientmail_core.hosts.agent.installing.gpu_facts import VISIBLE, GpuFacts, try_gpus
from gradientmail_core.hosts.agent.installing.installer import TORCH_INDEX, Installer, read_name
from gradientmail_core.hosts.agent.installing.torch_builds import (
    AUTO,
    EARLIER,
    PLAIN,
    USUAL,
    OwnTorch,
    find_end_on_pypi,
    order_builds,
)
from gradientmail_core.hosts.agent.tools import ToolFailed, Tools, quote_end

TITLES = {"torch": "PyTorch", "mlx": "MLX"}
_CHECKS_BUILD = ("torchvision", "torchaudio")
"""These fail at their import beside another build of PyTorch than their own."""
COMPANIONS = (*_CHECKS_BUILD, "torchao", "torchcodec", "xformers", "fbgemm-gpu", "torchrec", "torch-tensorrt")
"""PyTorch's index has these for each of its builds."""
EARLIER_ATTEMPTS = 2
"""Each is a download of gigabytes, and a much older release wouldn't suit the user's other packages."""


class Frameworks:
    """Tries the builds of a framework on a host in turn, until one installs and computes on the GPUs.

    Args:
        installer: Has installed the frameworks' ordinary requirements already.
        tools: Runs the trials.
        gpus: The host's GPUs.
    """

    def __init__(self, installer: Installer, tools: Tools, gpus: GpuFacts) -> None:
        self._installer = installer
        self._tools = tools
        self._gpus = gpus
        self._is_torch_index_lost = False

    def install_torch(self, own: OwnTorch, companions: Sequence[str]) -> None:
        """Install the build of PyTorch that is nearest to the user's ``own``, and then the ``companions`` to match.

        If no build can be installed, that is among the installer's failures.

        Raises:
            ConfigurationError: If the builds that can be installed don't work on the host's GPUs.
        """
        before = self._installer.list_installed()
        install_errors = []
        gpu_errors: dict[str, str] = {}
        for requirement, options in self._list_torch_attempts(own):
            try:
                self._installer.install([requirement], *options)
            except ToolFailed as error:
                install_errors.append(error.cause)
                if TORCH_INDEX in error.cause and uv.is_network_failure(error.cause):
                    self._is_torch_index_lost = True
                continue
            version = self._installer.list_installed()["torch"]
            gpu_error = gpu_errors.get(version) or try_gpus(self._tools, self._installer.python, "torch", self._gpus)
            if not gpu_error:
                if OwnTorch(version).release < own.release:
                    companions = [self._match_release(line, version, options) for line in companions]
                return self._install_companions(companions, version, options)
            gpu_errors[version] = gpu_error
            self._installer.keep_only(before)

        # That a build doesn't exist is the usual answer, and so says least.
        telling = [output for output in install_errors if not re.search(r"no version of torch|torch was not", output)]
        telling = [output for output in telling if not _rejects_option(output)]
        if gpu_errors:
            raise self._explain("torch", next(iter(gpu_errors.values())), telling[:1])
        for name in ("torch", *map(read_name, companions)):
            self._installer.failures[name] = (telling or install_errors)[-1]
        return None

    def install_mlx(self, requirement: str, is_optional: bool) -> None:
        """Install MLX on Linux, with the first of its backends that works. Without a GPU, that is the CPU's.

        Args:
            requirement: The line for MLX itself.
            is_optional: Whether the script may well use PyTorch only. MLX is then among the installer's failures if it
                can't use the GPUs.

        Raises:
            ConfigurationError: If it can't use them, and isn't optional.
        """
        before = self._installer.list_installed()
        extras = ["cuda12", "cuda"] if self._gpus.cards else ["cpu"]  # older versions have only the plain name
        if self._gpus.cards and (self._gpus.newest_cuda or 0) >= 13:
            extras.insert(0, "cuda13")
        install_errors = []
        gpu_errors = []
        for extra in extras:
            try:
                self._installer.install([requirement.replace("==", f"[{extra}]==")])
            except ToolFailed as error:
                install_errors.append(error.cause)
                continue
            gpu_errors.append(try_gpus(self._tools, self._installer.python, "mlx", self._gpus))
            if not gpu_errors[-1]:
                return
            self._installer.keep_only(before)
        if gpu_errors and not is_optional:
            raise self._explain("mlx", gpu_errors[0], install_errors[:1])
        self._installer.failures["mlx"] = (gpu_errors or install_errors)[0]

    def _list_torch_attempts(self, own: OwnTorch) -> Iterator[tuple[str, list[str]]]:
        """Yield the requirement for PyTorch and the options of uv, for each attempt."""
        any_build = f"torch=={own.version}"
        builds = order_builds(own, self._gpus, bool(self._installer.sources)) if sys.platform == "linux" else [USUAL]
        for build in builds:
            if build in (PLAIN, USUAL):
                yield (f"torch==={own.version}" if build == PLAIN else any_build), []
            elif build == EARLIER:
                yield from self._list_earlier_releases(own, builds[: builds.index(EARLIER)])
            else:
                requirement = any_build if build == AUTO else f"{any_build}+{build}"
                yield from ((requirement, options) for options in self._list_indexes(own, build))

    def _list_indexes(self, own: OwnTorch, build: str) -> Iterator[list[str]]:
        """Yield the options of uv for each index that may have a build."""
        if build != AUTO and self._installer.sources:  # they may mirror PyTorch's index
            yield []
        if self._is_torch_index_lost:
            return
        if build == AUTO or (".dev" not in own.version and self._knows_backend(build)):
            yield [f"--torch-backend={build}"]
        else:
            yield [f"--extra-index-url={TORCH_INDEX}{'/nightly' if '.dev' in own.version else ''}/{build}"]

    def _list_earlier_releases(self, own: OwnTorch, builds: Sequence[str]) -> list[tuple[str, list[str]]]:
        """Ask the indexes for the last earlier release of each build, and return the attempts, the newest first."""
        found = []
        for build in builds:
            for options in self._list_indexes(own, build):
                version = self._installer.resolve([f"torch<{own.version}"], "--no-deps", *options).get("torch", "")
                if version.endswith(f"+{build}"):
                    found.append((version, options))
        end = find_end_on_pypi(builds)  # a host may reach only a mirror of PyPI
        if end and (version := self._installer.resolve([f"torch<{end},<{own.version}"], "--no-deps").get("torch", "")):
            found += [] if "+" in version else [(version, [])]
        found.sort(key=lambda attempt: OwnTorch(attempt[0]).release, reverse=True)
        return [(f"torch=={version}", options) for version, options in found[:EARLIER_ATTEMPTS]]

    def _match_release(self, requirement: str, torch: str, options: Sequence[str]) -> str:
        """Return the line for the release of a companion that goes with this ``torch``, if it has one."""
        name = read_name(requirement)
        newest = requirement.partition("+")[0].replace("==", "<=")
        version = self._installer.resolve([f"torch=={torch}", newest], *options).get(name)
        return f"{name}=={version}" if version and " @ " not in requirement else requirement

    def _knows_backend(self, build: str) -> bool:
        """Return whether the host's uv, which may be older than the build, accepts it for ``--torch-backend``."""
        try:
            self._installer.run_uv("pip", "install", f"--torch-backend={build}", "--help")
        except ToolFailed:
            return False
        return True

    def _install_companions(self, requirements: Sequence[str], torch: str, options: Sequence[str]) -> None:
        """Install packages that are compiled for a build of PyTorch, in that build if they have one.

        Args:
            requirements: The lines for these packages.
            torch: The version of the installed PyTorch.
            options: The options of uv with which that was installed.
        """
        build = torch.partition("+")[2]
        for requirement in requirements:
            name = read_name(requirement)
            is_pinned = " @ " not in requirement
            plain = requirement.partition("+")[0] if is_pinned else requirement
            exact = f"{plain}+{build}" if is_pinned and build else plain
            before = self._installer.list_installed()
            self._installer.install_each([exact], "--no-deps", *options)
            error = self._installer.failures.get(name)
            if error is None:
                # From 2.11 on, torchaudio accepts any PyTorch, although PyPI has it for only one version of CUDA.
                if name == "torchaudio" and not build and (import_error := self._try_import(name)):
                    self._installer.keep_only(before)
                    self._installer.failures[name] = import_error
                continue
            # A release may serve several of PyTorch, and exist only in the builds of the last.
            if (earlier := self._match_release(plain, torch, options)).endswith(f"+{build}"):
                self._installer.install_each([earlier], "--no-deps", *options)
            for other_options in dict.fromkeys([tuple(options), ()]):
                if name in self._installer.failures:
                    self._installer.install_each([plain], "--no-deps", *other_options)
            # Libraries import these if they are there, so one of another build would break scripts that don't need it.
            if name in _CHECKS_BUILD and name not in self._installer.failures and self._try_import(name):
                self._installer.keep_only(before)
                self._installer.failures[name] = error

    def _try_import(self, module: str) -> str:
        """Import a module in the environment's Python, and return the error; an empty string if it works."""
        try:
            self._tools.run(self._installer.python, "-c", f"import {module}")
        except ToolFailed as error:
            return quote_error(error.cause)
        return ""

    def _explain(self, framework: str, output: str, install_errors: Sequence[str]) -> ConfigurationError:
        """Return the error for a framework that can't use the GPUs.

        Args:
            framework: ``"torch"`` or ``"mlx"``.
            output: What its nearest build has printed.
            install_errors: What uv has printed for other builds, which might have worked.
        """
        cause = f"Your version of {TITLES[framework]} can't use the host's GPU:{quote_error(output)}"
        for install_error in install_errors:
            cause += f" Another build of it can't be installed:{quote_end(uv.cut_to_error(install_error), 4)}"
        remedies = ["Name an environment that works there with --python PATH."]
        if re.search(r"(?i)driver.*(too old|insufficient)|(insufficient|newer).*driver", output):
            remedies.append("Or update the host's driver.")
        if len({card.model for card in self._gpus.cards}) > 1:
            remedies.append(f"Or choose its cards, as in --env {VISIBLE}=0.")
        remedies.append(f"To train on its CPU, add --env {VISIBLE}=-1.")
        return ConfigurationError(cause, " ".join(remedies))


def quote_error(output: str) -> str:
    """Return the error at the end of a Python program's output, without the traceback, to quote it in a message."""
    if compiler_error := re.search(r"(?m)^nvrtc: error.*", output):  # it follows the kernel's whole source
        return quote_end(compiler_error[0])
    errors = list(re.finditer(r"(?m)^[\w.]+(Error|Exception)\b", output))
    if not errors:
        return quote_end(output, 4)
    return quote_end("\n".join(output[errors[-1].start() :].splitlines()[:3]))


def _rejects_option(output: str) -> bool:
    """Return whether uv has failed because it is too old for ``--torch-backend``."""
    return "'--torch-backend" in output
