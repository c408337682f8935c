"""Chooses the packages for a host, has the host install them, and names what differs from this computer.

Special cases (Hosts):

* Hosts install with uv, from the sources of their own pip. If a host lacks Python 3.11, uv downloads it from GitHub.
  Your environment may come from conda or ``uv run``, but a shell script must not activate one itself.
* If your release of PyTorch has no build for a host's driver or cards, it gets the newest earlier one that has. It is
  left out if none works. Any other package that can't be installed is copied if it is pure Python, and otherwise stops
  the host only if your script imports it. ``--skip-package`` leaves one out.
* Data of over 10 MB beside an editable package's code needs ``--include``.
* The environment of ``--python`` stays unchanged: what GradientMail needs is installed in the host folder. A relative
  path begins in the host's home.
* ``--host-folder`` also holds the caches of Hugging Face, PyTorch and Triton, unless a variable places them.
* ``accelerate launch`` gets your configuration and ``ACCELERATE_*`` variables, with the host's number of GPUs. A
  configuration inside the project arrives unchanged.
"""

import hashlib
import json
import platform
import sys
from concurrent.futures import wait
from contextlib import suppress
from typing import Any, Final

from packaging.utils import canonicalize_name

from gradientmail_core.events import join_names
from gradientmail_core.hosts.installing.absent_packages import (
    OF_CONDA,
    OTHER_SYSTEM,
    SKIPPED,
    AbsentPackage,
    Reason,
    advise,
    describe_absent,
    find_needed,
    judge_error,
)
from gradientmail_core.hosts.installing.local_packages import describe_installed
from gradientmail_core.hosts.installing.package_edits import LARGEST_HASHED, Edits, PackageOverlay, is_compiled
from gradientmail_core.hosts.installing.packages import LIBRARY, MLX, TORCH, Package, is_same_version
from gradientmail_core.hosts.supplies import Recipient, Supplies
from gradientmail_core.hosts.terminal.lines import Lines
from gradientmail_core.ssh.link import Link, LinkLost, Message
from gradientmail_core.utils.number_formatting import format_bytes

TRAINERS: Final = ("torch", "transformers", "trl", "peft", "accelerate", "lightning", "pytorch-lightning", "mlx-lm")
"""With ``--python``, the user is warned of other versions of these packages, because those may have other defaults."""


class Installation:
    """The installation of this computer's packages on one host. The constructor begins it, and returns at once.

    A package that can't be installed doesn't stop the host, because only running the script shows what it needs.

    Args:
        supplies: Has this computer's packages.
        host: The host and its options.
        link: The link to the host's agent.
        greeting: The agent's description of the host, from the call ``greet``.
        lines: Prints the progress.

    Attributes:
        local_packages: The packages that must be sent as files, by name.
        left_out: The packages that the host goes without, by name. It is complete after :meth:`finish`.
    """

    def __init__(self, supplies: Supplies, host: Recipient, link: Link, greeting: dict[str, Any], lines: Lines):
        self.left_out: dict[str, AbsentPackage] = {}
        self._supply = supplies.packages
        self._link = link
        self._lines = lines
        self._given_versions = self._describe_given() if host.settings.python else None
        self._own = supplies.packages.installed  # these were being read meanwhile

        chosen = self._choose_packages(host, greeting["platform"], supplies.store.extra)
        self.local_packages = {package.name: self._supply.read_local(package) for package in chosen if package.is_local}
        for package in self.local_packages.values():
            if package.notice:
                lines.say(package.notice)

        self._requested = [package for package in chosen if not package.is_local]
        torch = self._own.by_name.get("torch")
        if torch is not None and greeting.get("compiler_warning"):
            lines.say(f"warning: {greeting['compiler_warning']}")
        call = {
            "do": "install",
            "version": self._own.python,
            "requirements": [package.requirement for package in self._requested],
            "alternatives": {package.name: package.alternatives for package in self._requested if package.alternatives},
            "unwanted": sorted({*self.local_packages, *self.left_out}),
            "torch": {"build": self._own.torch_build, "names_build": torch is not None and "+" in torch.version},
        }
        self._reply = link.call(Message(call))

    def finish(self) -> None:
        """Wait for the installation's end, and print its progress meanwhile. Then send the user's edits of packages.

        The user is told everything in which the host's packages still differ.
        """
        installed_there = self._requested if self._given_versions is None else self._list_in_given()
        edits = self._supply.find_edits(installed_there)
        outcome = self._await_outcome()
        for warning in outcome["warnings"]:
            self._lines.say(f"warning: {warning}")

        overlay = PackageOverlay()
        self._copy_or_leave_out(outcome["failures"], overlay)
        versions = (self._given_versions or {}) | outcome["versions"]
        self._add_edits({name: edits[name] for name in edits if name in versions}, outcome["versions"], overlay)
        if overlay.digest != outcome["overlay"]:
            overlay.send(self._link, self._show_sent)
        self._name_other_versions(versions, outcome)
        if self._given_versions is None:
            known = {*versions, *outcome["failures"], *self.local_packages, *self.left_out}
            for name in set(self._own.by_name) - known:  # these belong to this computer's system or GPU
                self._leave_out(name, OTHER_SYSTEM)

    def find_remedy(self, output: str) -> str | None:
        """Return the remedy for a script that has failed for lack of a package; None if it has failed otherwise.

        The host then tries that package again at its next start, since the user may have given it what was missing.

        Args:
            output: The end of the script's output.
        """
        needed = find_needed(list(self.left_out.values()), output)
        if not needed:
            return None
        with suppress(LinkLost):
            self._link.call(Message({"do": "forget_installation"}))
        return advise(needed[0])

    def _describe_given(self) -> dict[str, str]:
        """Return the version of each package in the environment of ``--python``, by name."""
        host_packages = self._link.ask("describe").head["packages"]
        return {str(canonicalize_name(name)): version for name, version in reversed(host_packages)}

    def _list_in_given(self) -> list[Package]:
        """Return those of this computer's packages that a host with ``--python`` has too, or installs."""
        names = {*(self._given_versions or ()), *(package.name for package in self._requested)}
        names -= set(self.local_packages)
        return [package for name, package in self._own.by_name.items() if name in names]

    def _choose_packages(self, host: Recipient, host_platform: dict[str, str], extra: str) -> list[Package]:
        """Return the packages that the host gets: nearly all of ours, or with ``--python`` only those that it lacks."""
        skipped = {canonicalize_name(name) for name in host.settings.skip_package} - {LIBRARY}
        if self._given_versions is not None:
            chosen = self._own.choose_missing(host_platform, self._given_versions, skipped, extra)
        else:
            for name in (name for name, package in self._own.by_name.items() if package.is_conda_tool):
                self._leave_out(name, OF_CONDA)
            for name in skipped:
                self._leave_out(name, SKIPPED)
            chosen = self._own.choose_all(host_platform, self.left_out)

        if (host_platform["sys_platform"], host_platform["platform_machine"]) != (sys.platform, platform.machine()):
            for package in chosen:
                if package.is_local and not package.is_pure and package.name != LIBRARY:
                    self._leave_out(package.name, OTHER_SYSTEM)
        return [package for package in chosen if package.name not in self.left_out]

    def _leave_out(self, name: str, reason: Reason, error: str = "") -> None:
        """Note that the host goes without a package. It may be one that this computer doesn't have."""
        package = self._own.by_name.get(name, Package(name, ""))
        self.left_out[name] = AbsentPackage(name, package.list_modules(), reason, error)

    def _await_outcome(self) -> dict[str, Any]:
        """Print the host's progress until it has installed the packages, and return its reply."""
        has_begun = False
        while wait([self._reply], timeout=1).not_done:
            progress = self._link.ask("describe_installation").head
            if not progress["wanted"]:
                self._lines.show_progress("checking its packages.")
                continue
            text = f"installing packages: {progress['done']} of {progress['wanted']}"
            text += f", {progress['doing']:.30}." if progress["doing"] else "."
            if has_begun:
                self._lines.show_progress(text)
            else:
                self._lines.say(text)
            has_begun = True
        outcome: dict[str, Any] = json.loads(bytes(self._reply.result().body))
        return outcome

    def _copy_or_leave_out(self, failures: dict[str, str], overlay: PackageOverlay) -> None:
        """Copy each package that the host couldn't install if it is pure Python, and name all that the host lacks."""
        copied = []
        for name, error in failures.items():
            package = self._own.by_name.get(name)
            can_be_copied = name not in (*TORCH, MLX)  # these need the host's own build
            if package and package.is_pure and can_be_copied and (files := self._supply.list_files(package)):
                overlay.add(describe_installed(package, files))
                copied.append(name)
            else:
                self._leave_out(name, judge_error(name, error), error)
        sentences = []
        if unexpected := [package for package in self.left_out.values() if package.reason not in (SKIPPED, OF_CONDA)]:
            sentences.append(describe_absent(unexpected))
        if copied:
            subject = "It gets" if sentences else "gets"
            sentences.append(f"{subject} a copy of your {join_names(copied, len(copied))}, which it can't install.")
        if sentences:
            self._lines.say(" ".join(sentences))

    def _add_edits(self, edits: dict[str, Edits], installed: dict[str, str], overlay: PackageOverlay) -> None:
        """Add the user's edits of packages to the ``overlay``, and name those that the host can't get.

        Args:
            edits: The edits of packages that the host has, by name.
            installed: The version of each package that the host has installed for us, by name.
            overlay: Gets the files.
        """
        carried = []
        withheld = []
        for name, edit in edits.items():
            package = self._own.by_name[name]
            is_ours = name in installed
            if not is_ours and self._has_edits_already(package, edit):
                continue
            version = installed[name] if is_ours else (self._given_versions or {})[name]
            if not is_same_version(version.partition("+")[0], package.version.partition("+")[0]):
                withheld += [*edit.written, *edit.removed]
            elif is_ours:
                portable = [file for file in edit.written if _is_portable(package, file)]
                overlay.add(describe_installed(package, portable, has_commands=False), edit.removed)
                withheld += [file for file in edit.written if file not in portable]
                carried += [name] if portable or edit.removed else []
            elif package.is_pure:  # the environment of --python stays unchanged, so a whole copy comes before it
                overlay.add(describe_installed(package, self._supply.list_files(package)))
                carried.append(name)
            else:
                withheld += [*edit.written, *edit.removed]
        if carried:
            self._lines.say(f"gets your edits of {join_names(carried, len(carried))}.")
        if withheld:
            # One file of each package comes first, so that the names that are shown cover the most packages.
            firsts = {file.partition("/")[0]: file for file in reversed(withheld)}
            names = join_names(list(dict.fromkeys([*sorted(firsts.values()), *withheld])), max(len(firsts), 4))
            self._lines.say(
                f"warning: it lacks your changes of {names}. If they matter, make them in an environment of the host, "
                "and name that with --python PATH."
            )

    def _has_edits_already(self, package: Package, edits: Edits) -> bool:
        """Return whether the environment of ``--python`` has the same edits of a package."""
        reply = self._link.ask("hash_given_files", package=package.name, names=[*edits.written, *edits.removed])
        hashes = [hashlib.sha256((package.site / name).read_bytes()).hexdigest() for name in edits.written]
        return bool(reply.head["hashes"] == [*hashes, *(None for _ in edits.removed)])

    def _name_other_versions(self, versions: dict[str, str], outcome: dict[str, Any]) -> None:
        """Warn if the host has other versions of packages or of Python, and name its build of PyTorch if that differs.

        Args:
            versions: The version of each package on the host, by name.
            outcome: The host's reply to the installation.
        """
        names = [package.name for package in self._requested] + ([*TRAINERS] if self._given_versions else [])
        differences = []
        for name in dict.fromkeys(names):
            if name in versions and name in self._own.by_name:
                here = self._own.by_name[name].version
                ignores_build = name in TORCH or "+" not in here
                there = versions[name].partition("+")[0] if ignores_build else versions[name]
                if not is_same_version(there, here.partition("+")[0] if ignores_build else here):
                    differences.append(f"{name} {versions[name]} instead of {here}")
        if outcome["python"] not in ("", self._own.python):
            differences.append(f"Python {outcome['python']} instead of {self._own.python}")
        if differences:
            self._lines.say(f"warning: its environment has {', '.join(differences)}.")
        if self._own.torch_build and outcome["torch_build"] not in ("", self._own.torch_build):
            self._lines.say(f"has PyTorch's build {outcome['torch_build']} instead of {self._own.torch_build}.")

    def _show_sent(self, sent: int, size: int) -> None:
        """Print how much of the overlay has been sent."""
        self._lines.show_progress(f"sent {format_bytes(sent)} of {format_bytes(size)} of your packages.")


def _is_portable(package: Package, name: str) -> bool:
    """Return whether an edited file can go into a host's build of a package. A large one is most likely a download."""
    path = package.site / name
    return path.stat().st_size <= LARGEST_HASHED and not is_compiled(path)
