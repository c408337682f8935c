"""Sets a host up: sends it the project, installs the packages, and starts the script there."""

import os
from collections import Counter
from typing import Any

from gradientmail_core.hosts import accelerate_config
from gradientmail_core.hosts.agent.files.host_folder import LENT
from gradientmail_core.hosts.card_use import uses_one_card
from gradientmail_core.hosts.file_delivery import GIT_COMMIT, FileDelivery
from gradientmail_core.hosts.files.missing_paths import advise_including
from gradientmail_core.hosts.files.project import FILES
from gradientmail_core.hosts.installation import Installation
from gradientmail_core.hosts.installing.local_packages import PACKAGES, LocalPackage
from gradientmail_core.hosts.options.variables import collect_credentials, list_withheld, select_settings
from gradientmail_core.hosts.store import Access
from gradientmail_core.hosts.supplies import Recipient, Supplies
from gradientmail_core.hosts.terminal.lines import Lines
from gradientmail_core.launcher.process import STARTUP
from gradientmail_core.launcher.startup.gradientmail_hooks import OWN_GPU, WITHHELD
from gradientmail_core.launcher.startup.gradientmail_hub import LENDER, LENT_LIST
from gradientmail_core.ssh.link import Link
from gradientmail_core.ssh.program import PACKAGE
from gradientmail_core.utils.launch_environment import HOSTS, OWN_MAILBOX, RANDOM_STATES, is_own_mailbox
from gradientmail_core.utils.launcher_time import describe_launcher_time
from gradientmail_core.utils.user_text import ENV_PREFIX


class Shipment:
    """One attempt to set a host up over one connection: send files, install packages, and start the script.

    The host's thread creates it and calls :meth:`deliver`. Another thread may call :meth:`stop`.

    Args:
        supplies: The files, packages and settings to send.
        host: The host and its options.
        link: The link to the host's agent.
        greeting: The agent's description of the host, from the call ``greet``.
        lines: Prints the progress.
    """

    def __init__(self, supplies: Supplies, host: Recipient, link: Link, greeting: dict[str, Any], lines: Lines):
        self._supplies = supplies
        self._host = host
        self._link = link
        self._greeting = greeting
        self._lines = lines
        self._root = str(greeting["root"])
        self._files = FileDelivery(supplies, host, link, self._root, lines)
        self._installation: Installation | None = None

    def deliver(self, access: Access) -> None:
        """Install the packages on the host while the files are sent, then start the script. Blocks until it runs.

        Args:
            access: How the host reaches the run's mailbox.
        """
        installation = Installation(self._supplies, self._host, self._link, self._greeting, self._lines)
        self._installation = installation
        git_files = self._supplies.git_files
        commit = {GIT_COMMIT: LocalPackage(git_files)} if git_files.files else {}
        self._files.send(installation.local_packages | commit)
        installation.finish()
        self._start(access, [path for package in installation.local_packages.values() for path in package.paths])

    def find_remedy(self, output: str) -> str | None:
        """Return the remedy if a failed script's last ``output`` asks for a package or a path that the host lacks."""
        for_package = self._installation.find_remedy(output) if self._installation else None
        variables = self._supplies.settings.variables
        return for_package or advise_including(output, self._supplies.project, self._root, variables)

    def stop(self) -> None:
        """Abort the file transfer, if it has begun. :meth:`deliver` then fails if files remain to be sent."""
        self._files.stop()

    def _start(self, access: Access, package_paths: list[str]) -> None:
        """Start the script on the host, with the run's variables and credentials, and tell the user.

        Args:
            access: How the host reaches the run's mailbox.
            package_paths: The import paths of editable packages, relative to our folder on the host.
        """
        settings = self._supplies.settings
        project = self._supplies.project
        machine = self._host.settings

        key_variables, key_files, key_remedy = collect_credentials(settings.mailbox, settings.variables)
        inherited = settings.variables if settings.script is None else settings.script.inherited_variables
        variables = select_settings(settings.variables) | key_variables
        variables |= accelerate_config.select_variables(settings.variables, inherited)
        variables |= {name: project.translate(value, self._root) for name, value in machine.env.items()}
        variables[ENV_PREFIX + "MAILBOX"] = access.url or self._greeting["relay"]
        if is_own_mailbox(settings.mailbox):
            variables[OWN_MAILBOX] = variables[ENV_PREFIX + "MAILBOX"]
        variables[ENV_PREFIX + "NODE"] = self._host.node
        variables[HOSTS] = "1"
        variables |= describe_launcher_time()
        variables[LENT_LIST] = f"{self._root}/{LENT}"
        variables["PYTHONUNBUFFERED"] = "1"  # its output goes to a file
        variables[WITHHELD] = " ".join(list_withheld(inherited, project.left_out))
        relay_socket = self._greeting["relay"].removeprefix("relay://")
        variables[LENDER] = f"{self._supplies.hub.admit(self._lines)} {relay_socket}"
        if settings.script is not None:
            variables[RANDOM_STATES] = settings.script.random_states
        is_on_one_card = machine.each_gpu is None and uses_one_card(settings)
        if is_on_one_card or machine.each_gpu:
            variables[OWN_GPU] = ""  # a host with several cards fills in that of each node

        local_python_paths = map(
            os.path.abspath, filter(None, settings.variables.get("PYTHONPATH", "").split(os.pathsep))
        )
        paths = [f"{PACKAGES}/{STARTUP.relative_to(PACKAGE.parent)}"]  # the hooks' folder, in the host's library
        paths += [f"{FILES}{path}" for path in local_python_paths if project.holds(path)]
        accelerate_files = {
            name: text for name, text in self._supplies.accelerate_files.items() if name not in machine.env
        }
        reply = self._link.ask(
            "start",
            command={
                "words": project.translate_command(settings.words, self._root),
                "variables": variables,
                "folder": f"{self._root}/{FILES}{project.folder}",
                "grace": settings.grace,
                "leaves_if_spare": machine.leave_if_spare,
            },
            paths=[f"{self._root}/{path}" for path in (*paths, PACKAGES, *package_paths)],
            credentials=key_files | accelerate_files,
            each_gpu=bool(machine.each_gpu),
            uses_one_card=is_on_one_card,
            needs_launcher=access.url is None,
            when_done=None if access.holds else machine.when_done,
        )

        names = sorted({*key_variables, *key_files, *machine.env})
        text = "starts the script" + (f", with your {', '.join(names)}." if names else ".")
        gpus = ", ".join(f"{count} x {name}" for name, count in Counter(reply.head.get("gpus", ())).items())
        self._lines.say(f"{text} NVIDIA GPUs: {gpus or 'none found'}.")
        if key_remedy:
            self._lines.say(f"needs its own access to the bucket, since a default login stays here. Or {key_remedy}.")
        if notice := reply.head.get("notice"):
            self._lines.say(notice)
