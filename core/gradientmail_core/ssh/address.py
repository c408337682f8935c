"""Parses a host's name, ``[USER@]HOST[:PORT]``, and builds the ``ssh`` command that logs in there."""

import re
from dataclasses import dataclass
from typing import Final

from gradientmail_core.errors import ConfigurationError

_ADDRESS: Final = re.compile(r"(\w[\w.@+-]*@)?(?:(\w[\w.+-]*)|\[([\w:.%]+)\])(?::([0-9]{1,5}))?")
# These beat the user's configuration, so there is no timeout among them.
_OPTIONS: Final = (
    "BatchMode=yes",  # connections are opened again at any time, when nobody could answer a prompt
    # The host gets nothing of this computer.
    "ForwardAgent=no",
    "ForwardX11=no",
    "ClearAllForwardings=yes",
    "GSSAPIDelegateCredentials=no",
    # The user's own master connection is used, but the user's sessions must not depend on one of ours.
    "ControlMaster=no",
    "RemoteCommand=none",
    # We need to read why a login fails: also what the server announces, and what a jump host prints.
    "LogLevel=INFO",
    "ControlPersist=no",
)


@dataclass(frozen=True, slots=True)
class Address:
    """The ssh address of a machine.

    Attributes:
        name: The address as the user typed it. Messages show this name.
        destination: ``HOST`` or ``USER@HOST``. The user's ssh configuration applies to it.
        port: The port; None leaves the choice to ssh.
    """

    name: str
    destination: str
    port: str | None = None

    @property
    def arguments(self) -> list[str]:
        """The arguments that a user types after ``ssh`` to log in: the port, if any, and the destination."""
        return ["-p", self.port, self.destination] if self.port else [self.destination]

    @property
    def command(self) -> list[str]:
        """The ``ssh`` command with our options and the destination last. Append the remote command to it."""
        return ["ssh", "-T", *(f"-o{option}" for option in _OPTIONS), *self.arguments]


def parse_address(text: str) -> Address:
    """Parse ``[USER@]HOST[:PORT]``. An IPv6 address must be in square brackets.

    Raises:
        ConfigurationError: If the text has another form, contains a password, or the port is out of range.
    """
    if ":" in text.rpartition("://")[2].rpartition("@")[0]:
        raise ConfigurationError("The host's name contains a password, which would end up in logs.", "Use an ssh key.")
    match = _ADDRESS.fullmatch(text)
    if match is None or not 0 < int(match[4] or 1) < 2**16:
        raise ConfigurationError(
            f"{text!r} isn't the name of a host.",
            "Write HOST, USER@HOST or USER@HOST:PORT. Put other options of ssh into ~/.ssh/config.",
        )
    user, host, ipv6_host, port = match.groups()
    return Address(text, (user or "") + (host or ipv6_host), port)
