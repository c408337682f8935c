"""The name of a machine, as ``ssh`` takes it."""

import re
from dataclasses import dataclass
from typing import Final

from gradientmail_core.errors import ConfigurationError

_ADDRESS: Final = re.compile(r"(\w[\w.@+-]*@)?(?:(\w[\w.+-]*)|\[([\w:.%]+)\])(?::([0-9]{1,5}))?")
_OPTIONS: Final = (
    "BatchMode=yes",  # connections are opened again at any time, when nobody could answer a prompt
    "ConnectTimeout=10",
    # The host gets nothing of this computer.
    "ForwardAgent=no",
    "ForwardX11=no",
    "ClearAllForwardings=yes",
    "GSSAPIDelegateCredentials=no",
    # The user's own master connection is used, but the user's sessions must not depend on one of ours.
    "ControlMaster=no",
    "RemoteCommand=none",
    "LogLevel=ERROR",
)


@dataclass(frozen=True, slots=True)
class Address:
    """A machine that the user calls ``name``. The user's ssh configuration applies to its ``destination``."""

    name: str
    destination: str
    port: str | None = None

    @property
    def arguments(self) -> list[str]:
        """What a user types after ``ssh`` to log in."""
        return ["-p", self.port, self.destination] if self.port else [self.destination]

    @property
    def command(self) -> list[str]:
        """The words before a command that runs on the machine. The last one is the destination."""
        return ["ssh", "-T", *(f"-o{option}" for option in _OPTIONS), *self.arguments]


def parse_address(text: str) -> Address:
    """Return the address ``[USER@]HOST[:PORT]``, or raise :class:`ConfigurationError`."""
    if ":" in text.rpartition("@")[0]:
        raise ConfigurationError("The host's name contains a password, which would end up in logs.", "Use an ssh key.")
    match = _ADDRESS.fullmatch(text)
    if match is None or not 0 < int(match[4] or 1) < 2**16:
        raise ConfigurationError(
            f"{text!r} isn't the name of a host.",
            "Write HOST, USER@HOST or USER@HOST:PORT. Put other options of ssh into ~/.ssh/config.",
        )
    return Address(text, (match[1] or "") + (match[2] or match[3]), match[4])
