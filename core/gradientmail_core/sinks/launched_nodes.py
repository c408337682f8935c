"""Tells from a node's name whether the launcher of this process has started it, and so reports on it."""

import os
import re
from typing import Final

from gradientmail_core.utils.launch_environment import ASSIGNED_MAILBOXES, HOSTS, REPORT

_HOST_NODE: Final = re.compile(r".+-[0-9a-f]{4}(-gpu\d+)?")
"""The name that a launcher gives a host's node. A node that names itself has six digits."""
_DEFAULT_NODE: Final = re.compile(r"(.+)-[0-9a-f]{6}")


def has_hosts() -> bool:
    """Return whether a launcher looks after hosts, and prints their joins, ends and losses on this terminal."""
    return HOSTS in os.environ


def is_summed_up_by_launcher() -> bool:
    """Return whether this is the user's computer, whose launcher ends with a line on the job and all its hosts."""
    return has_hosts() and REPORT in os.environ and ASSIGNED_MAILBOXES not in os.environ


def is_host_node(name: str) -> bool:
    """Return whether the launcher of this process has started the node ``name`` on a host."""
    return has_hosts() and _HOST_NODE.fullmatch(name) is not None


def is_same_machine(name: str, other_name: str) -> bool:
    """Return whether two nodes have the default names of one machine, as a process and its restart do."""
    first = _DEFAULT_NODE.fullmatch(name)
    second = _DEFAULT_NODE.fullmatch(other_name)
    return first is not None and second is not None and first[1] == second[1]
