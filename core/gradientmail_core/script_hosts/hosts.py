"""The value of ``on=``: which machines train too, and what they get."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, fields
from typing import Any, TypeAlias

from gradientmail_core.errors import ConfigurationError

_EXAMPLE = "Write on='gpu-2', on=['gpu-2', 'gpu-3'] or on=Hosts('gpu-2', exclude='wandb')."


@dataclass(frozen=True)
class Hosts:
    """Machines that you reach with ssh, with the options of ``gradientmail run --on``.

    Pass it as ``on=`` if the names aren't enough: ``on=Hosts("gpu-2", exclude="wandb", env="HF_TOKEN")``. In YAML,
    write a mapping with the same keys. Each list may also be a single string.

    Args:
        names: ``HOST`` or ``USER@HOST:PORT`` of each machine. Your ``~/.ssh/config`` applies.
        python: An environment on the hosts, or its Python. It is used instead of a copy of your packages.
        include: Files and folders to send besides the folder in which the script was started.
        exclude: What not to send, as lines of a ``.gitignore``, such as ``"wandb"`` or ``"*.ckpt"``.
        env: Variables to pass on, such as ``"HF_TOKEN"``. ``"NAME=VALUE"`` sets one only on the hosts.
        skip_package: Packages not to install on the hosts.
        host_folder: Where the hosts keep what they get. By default ``~/.gradientmail``.
        each_gpu: Whether each GPU of a host is a node of its own. By default it is, if your script is one process and
            this computer has one GPU at most. This computer stays one node.
        leave_if_spare: Let a host leave if the job doesn't need it.
        when_done: A shell command that a host runs when it is no longer needed, such as one that ends its rent.

    Raises:
        ConfigurationError: If there is no name, or an option has the wrong type.
    """

    names: str | Sequence[str]
    _: KW_ONLY
    python: str | None = None
    include: str | Sequence[str] = ()
    exclude: str | Sequence[str] = ()
    env: str | Sequence[str] = ()
    skip_package: str | Sequence[str] = ()
    host_folder: str | None = None
    each_gpu: bool | None = None
    leave_if_spare: bool = False
    when_done: str | None = None

    def __post_init__(self) -> None:
        """Validate the options, and turn each list or single string into a tuple of strings."""
        for name in ("names", "include", "exclude", "env", "skip_package"):
            object.__setattr__(self, name, _parse_list(name, getattr(self, name)))
        for name in ("python", "host_folder", "when_done"):
            if getattr(self, name) is not None:
                object.__setattr__(self, name, _parse_text(name, getattr(self, name)))
        for name in ("each_gpu", "leave_if_spare"):
            if not isinstance(getattr(self, name), bool | None):
                raise ConfigurationError(f"The hosts' {name} is {getattr(self, name)!r}.", "Use True or False.")
        if not any(name.strip() for name in self.names):
            raise ConfigurationError("on= names no host.", _EXAMPLE)

    def __repr__(self) -> str:
        """Show only the hosts' names, because trainers log their arguments, and ``env`` may hold a key."""
        return f"Hosts({list(self.names)!r})"


HostsLike: TypeAlias = str | list[str] | tuple[str, ...] | dict[str, Any] | Hosts
"""The values that ``on=`` takes: a name, several names, a :class:`Hosts`, or its arguments as a mapping."""


def parse_hosts_option(on: HostsLike) -> Hosts:
    """Convert any value of ``on=`` into a :class:`Hosts`. Raises :class:`ConfigurationError` if it is invalid."""
    if isinstance(on, Hosts):
        return on
    if not isinstance(on, Mapping):
        return Hosts(on)
    known = [field.name for field in fields(Hosts)]
    if unknown := [str(key) for key in on if key not in known]:
        raise ConfigurationError(f"on= has no option {', '.join(unknown)}.", f"Its options are {', '.join(known)}.")
    return Hosts(**{"names": (), **on})


def _parse_list(option: str, value: object) -> tuple[str, ...]:
    """Return the value of an option of :class:`Hosts`, a single item or a list, as a tuple of strings.

    For the option ``env``, a mapping becomes ``NAME=VALUE`` strings.
    """
    if option == "env" and isinstance(value, Mapping):
        return tuple(f"{name}={text}" for name, text in value.items())
    items = value if isinstance(value, Sequence) and not isinstance(value, str | bytes) else [value]
    return tuple(_parse_text(option, item) for item in items)


def _parse_text(option: str, value: object) -> str:
    """Return the value of an option as a string. Raises :class:`ConfigurationError` unless it is text or a path."""
    if isinstance(value, str | os.PathLike):
        return str(os.fspath(value))
    raise ConfigurationError(f"The hosts' {option} must be text, and {value!r} isn't.", _EXAMPLE)
