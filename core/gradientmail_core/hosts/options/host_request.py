"""A request to a running launcher for further hosts: from a second terminal, or from the script's ``on=``."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from gradientmail_core.hosts.options.settings import MachineSettings, Settings, parse_hosts, split_list
from gradientmail_core.hosts.options.variables import parse_env_options
from gradientmail_core.script_hosts.hosts import Hosts


@dataclass(frozen=True, slots=True)
class HostRequest:
    """A request to train on some hosts, with the options and files for them.

    Attributes:
        names: The ssh addresses of the hosts.
        machine: The options that apply to each of them.
        include: Paths to send besides the project's folder.
        exclude: Names or paths not to send.
    """

    names: Sequence[str]
    machine: MachineSettings
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()


def make_request(settings: Settings) -> HostRequest:
    """Return the request for the hosts that the launcher was started with."""
    return HostRequest(settings.hosts, settings.machine, settings.include, settings.exclude)


def parse_script_request(options: Mapping[str, Any], environment: Mapping[str, str]) -> HostRequest:
    """Convert the options of a script's ``on=`` into a request for hosts.

    Args:
        options: The fields of a :class:`Hosts`.
        environment: Supplies the values of the variables that the option ``env`` only names.

    Raises:
        ConfigurationError: If an option is invalid.
    """
    hosts = Hosts(**options)
    machine = MachineSettings(
        python=hosts.python,
        host_folder=hosts.host_folder,
        skip_package=split_list(hosts.skip_package),
        env=parse_env_options(hosts.env, environment),
        each_gpu=hosts.each_gpu,
        leave_if_spare=hosts.leave_if_spare,
        when_done=hosts.when_done,
    )
    return HostRequest(parse_hosts(hosts.names), machine, hosts.include, hosts.exclude)


def add_paths(request: HostRequest, other: HostRequest) -> HostRequest:
    """Return ``request`` with the included and excluded paths of both."""
    return replace(
        request,
        include=tuple(dict.fromkeys([*other.include, *request.include])),
        exclude=tuple(dict.fromkeys([*other.exclude, *request.exclude])),
    )


def add_options(request: HostRequest, other: HostRequest) -> HostRequest:
    """Return ``request`` with the paths, variables and skipped packages of ``other`` added.

    ``python``, ``host_folder`` and ``each_gpu`` come from ``other`` if ``request`` doesn't set them. ``when_done`` and
    ``leave_if_spare`` aren't copied: powering off a rented host must not hit the user's own.
    """
    preferred = request.machine
    machine = replace(
        preferred,
        python=preferred.python or other.machine.python,
        host_folder=preferred.host_folder or other.machine.host_folder,
        skip_package=list(dict.fromkeys([*other.machine.skip_package, *preferred.skip_package])),
        env=other.machine.env | preferred.env,
        each_gpu=other.machine.each_gpu if preferred.each_gpu is None else preferred.each_gpu,
    )
    return replace(add_paths(request, other), machine=machine)
