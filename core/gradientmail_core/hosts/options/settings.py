"""The settings of the supervising launcher: the user's command, its hosts, and their options."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT
from gradientmail_core.script_hosts.script_start import ScriptStart
from gradientmail_core.session.runtime.environment_variables import (
    mailbox_from_env,
    resolve_lease_timeout,
    resolve_min_nodes,
)
from gradientmail_core.session.runtime.signals.sigterm import read_grace
from gradientmail_core.ssh.address import parse_address
from gradientmail_core.utils.launch_environment import OWN_FOLDER
from gradientmail_core.utils.user_text import clean_text


@dataclass(frozen=True, slots=True)
class MachineSettings:
    """The options of ``gradientmail run`` that apply to each machine. Hosts that are added later may have others.

    Attributes:
        python: An existing environment on the host, or its Python; None to install a copy of the user's packages.
        host_folder: Where the host keeps what it gets; None for ``~/.gradientmail``.
        skip_package: The packages not to install.
        env: Further environment variables for the script on the host.
        each_gpu: Whether each GPU runs the script as a node of its own. With None, a host's GPUs do if the script
            uses one at most on this computer.
        leave_if_spare: Whether a node leaves if the job doesn't need it.
        when_done: A shell command that the machine runs when it is no longer needed.
    """

    python: str | None = None
    host_folder: str | None = None
    skip_package: Sequence[str] = ()
    env: dict[str, str] = field(default_factory=dict, repr=False)
    each_gpu: bool | None = None
    leave_if_spare: bool = False
    when_done: str | None = None


@dataclass(frozen=True, slots=True)
class Settings:
    """Everything that the launcher needs to run the user's command on this computer and on hosts.

    Attributes:
        words: The command: the program and its arguments.
        variables: Its environment on this computer. The run's settings are in it, as ``GRADIENTMAIL_*``.
        machine: The options for each machine.
        hosts: The ssh addresses of the hosts to begin with.
        trains_here: Whether the command also runs on this computer; False with ``--no-local``.
        include: Paths to send to hosts besides the current folder.
        exclude: Names or paths not to send.
        script: Set if the script has started the launcher, with ``on=``.
        script_min_nodes: The argument ``min_nodes`` of such a script.
    """

    words: list[str]
    variables: dict[str, str] = field(repr=False)
    machine: MachineSettings = field(default_factory=MachineSettings)
    hosts: Sequence[str] = ()
    trains_here: bool = True
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()
    script: ScriptStart | None = field(default=None, repr=False)
    script_min_nodes: int = 1

    @property
    def mailbox(self) -> str:
        """The URL or path of the run's mailbox."""
        return mailbox_from_env(self.variables)

    @property
    def min_nodes(self) -> int:
        """The number of nodes that a new run waits for before its first step."""
        return resolve_min_nodes(self.script_min_nodes, self.variables)

    @property
    def grace(self) -> float:
        """The seconds that a node gets to leave the run after SIGTERM."""
        return read_grace(self.variables)

    @property
    def lease_timeout(self) -> float:
        """The seconds without a sign of life after which a node counts as down."""
        return resolve_lease_timeout(LEASE_TIMEOUT, self.variables)


def split_list(texts: Sequence[str]) -> list[str]:
    """Split the values of a repeated flag at commas and whitespace, and return the names without duplicates."""
    names = (clean_text(name) for text in texts for name in re.split(r"[,\s]+", text))
    return [name for name in dict.fromkeys(names) if name]


def parse_hosts(texts: Sequence[str]) -> list[str]:
    """Return the ssh addresses in the values of ``--on``, which may be lists with commas, without duplicates.

    Raises:
        ConfigurationError: If an address is malformed, or there are values but all are empty.
    """
    hosts = [parse_address(name).name for name in split_list(texts)]
    if texts and not hosts:
        raise ConfigurationError("--on names no host.", "Write --on gpu-2, or --on gpu-2,gpu-3.")
    return hosts


def make_own_folder(*parts: str) -> Path:
    """Create the folder ``.gradientmail/<parts>`` in the current folder if needed, and return its path.

    ``.gradientmail`` gets a ``.gitignore`` that ignores everything in it.

    Raises:
        ConfigurationError: If it can't be written.
    """
    own_folder = Path.cwd() / OWN_FOLDER
    try:
        own_folder.joinpath(*parts).mkdir(0o700, parents=True, exist_ok=True)
        if not (own_folder / ".gitignore").exists():
            (own_folder / ".gitignore").write_text("*\n")
    except OSError as error:
        raise ConfigurationError(
            f"{own_folder} can't be written: {error.strerror}.",
            "Start in a folder of your project that you may change.",
        ) from error
    return own_folder.joinpath(*parts)
