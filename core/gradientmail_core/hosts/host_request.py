"""A request to a running launcher for further hosts: from a second terminal, or from the script's ``on=``."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from gradientmail_core.hosts.settings import MachineSettings, Settings, parse_hosts, split_list
from gradientmail_core.hosts.variables import parse_named
from gradientmail_core.script_hosts.hosts import Hosts


@dataclass(frozen=True, slots=True)
class HostRequest:
    """Hosts, with their own options, and with the paths that they get or don't get."""

    names: Sequence[str]
    machine: MachineSettings
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()


def make_request(settings: Settings) -> HostRequest:
    """Return the hosts that a launch begins with."""
    return HostRequest(settings.hosts, settings.machine, settings.include, settings.exclude)


def parse_script_request(options: Mapping[str, Any], environment: Mapping[str, str]) -> HostRequest:
    """Return the request for the fields of a :class:`Hosts`, or raise :class:`ConfigurationError`."""
    hosts = Hosts(**options)
    machine = MachineSettings(
        python=hosts.python,
        host_folder=hosts.host_folder,
        skip_package=split_list(hosts.skip_package),
        env=parse_named(hosts.env, environment),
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
    """Return ``request`` with the paths, variables and packages of both, and with the environment of ``other``.

    ``when_done`` and ``leave_if_spare`` aren't copied: powering off a rented host must not hit the user's own.
    """
    own = request.machine
    machine = replace(
        own,
        python=own.python or other.machine.python,
        host_folder=own.host_folder or other.machine.host_folder,
        skip_package=list(dict.fromkeys([*other.machine.skip_package, *own.skip_package])),
        env=other.machine.env | own.env,
        each_gpu=own.each_gpu or other.machine.each_gpu,
    )
    return replace(add_paths(request, other), machine=machine)
