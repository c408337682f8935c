"""Makes sure that a host trains in the mailbox of the user's computer, whatever the script names.

``mailbox="runs/1"`` is another folder on each machine. So the script reports each mailbox that it names. On a host, it
then waits until the launcher says how to reach the one that the user's computer has named in its place.
"""

import json
import os
import time
from pathlib import Path
from typing import Final, TypeAlias

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.mailbox.urls import clean_address, find_scheme, parse_file_url
from gradientmail_core.script_hosts.host_arguments import is_host_of_script, is_on_host
from gradientmail_core.script_hosts.reports import report
from gradientmail_core.script_hosts.script_start import get_start_folder
from gradientmail_core.utils.launch_environment import ASSIGNED_MAILBOXES, DEFAULT_MAILBOX, LAUNCHED, REPORT
from gradientmail_core.utils.user_text import ENV_PREFIX, read_variable

MAILBOX: Final = ENV_PREFIX + "MAILBOX"
POLL_SECONDS: Final = 0.05
"""The answer comes with the launcher's next poll, within a quarter of a second."""

Location: TypeAlias = str | os.PathLike[str] | Mailbox

_chosen: dict[str, str] = {}
"""For each mailbox that the script has named, the path or URL that this process uses in its place."""


def choose_mailbox(given: Location | None, *, has_hosts: bool) -> Location | None:
    """Return the mailbox to train in, for the argument ``mailbox`` of a session or a plugin.

    If a launcher watches this script, the mailbox is reported to it. On a host, this then blocks until the launcher
    says how to reach the matching mailbox of the user's computer.

    Args:
        given: The argument.
        has_hosts: Whether there is an ``on=`` too. Then the default is a folder of the project. On the user's computer,
            that default is also put into ``GRADIENTMAIL_MAILBOX``.

    Returns:
        The mailbox or its replacement; None if the default of the environment applies.

    Raises:
        ConfigurationError: On a host, if the user's computer has no such mailbox.
    """
    if not given and has_hosts and LAUNCHED not in os.environ:
        given = read_variable(MAILBOX) or _get_default_mailbox()
        os.environ[MAILBOX] = given  # as under `gradientmail run`, for is_first() and the like
    elif not given and has_hosts and is_host_of_script():
        given = _get_default_mailbox()
    if not given or REPORT not in os.environ or not _is_named_by_script(given):
        return given

    name = describe_mailbox(given)
    if name not in _chosen and name not in _chosen.values():  # a plugin passes its choice on to a session
        report(mailboxes=[name])
        is_known = not is_on_host() or name == os.environ[MAILBOX]
        _chosen[name] = name if is_known else _wait_for_assignment(name)
    return redirect_mailbox(given)


def redirect_mailbox(given: Location) -> Location:
    """Return the URL that :func:`choose_mailbox` has chosen in place of this mailbox, or else the mailbox itself.

    Only hosts have such replacements. They lead to the mailbox of the user's computer.
    """
    if not _chosen or not _is_named_by_script(given):
        return given
    name = describe_mailbox(given)
    return given if _chosen.get(name, name) == name else _chosen[name]


def list_user_variables() -> dict[str, str]:
    """Return a copy of the environment, without ``GRADIENTMAIL_MAILBOX`` if GradientMail itself has set that.

    It does so on a host, and for the default mailbox of ``on=``. The variable then only reflects the script's own
    choice.
    """
    is_ours = is_on_host() or (LAUNCHED not in os.environ and os.environ.get(MAILBOX) == _get_default_mailbox())
    return {name: value for name, value in os.environ.items() if not (is_ours and name == MAILBOX)}


def describe_mailbox(mailbox: Location) -> str:
    """Return one name for a mailbox in any form: the absolute path of a directory, and otherwise its URL."""
    address = clean_address(mailbox) if isinstance(mailbox, str | os.PathLike) else mailbox.url
    scheme = find_scheme(address)
    if scheme not in (None, "file"):
        return address
    return os.path.abspath(parse_file_url(address) if scheme else os.path.expanduser(address))


def is_project_mailbox(mailbox: Location) -> bool:
    """Return whether ``mailbox`` is the project's own, in which each start begins a new training."""
    return describe_mailbox(mailbox) == _get_default_mailbox()


def _is_named_by_script(given: object) -> bool:
    """Return whether a value is a mailbox that the script has chosen: a path, a URL or an object with a ``url``.

    A :class:`NestedMailbox` doesn't count: it is a later training's folder in a mailbox that was chosen before. The
    session rejects all other objects.
    """
    return isinstance(given, str | os.PathLike) or (hasattr(given, "url") and not isinstance(given, NestedMailbox))


def _get_default_mailbox() -> str:
    """Return the default mailbox of ``on=``: ``.gradientmail/run`` in the folder in which the script was started."""
    return os.path.join(get_start_folder(), DEFAULT_MAILBOX)


def _wait_for_assignment(name: str) -> str:
    """On a host, wait until the launcher has assigned a URL to the mailbox ``name``, and return that URL.

    Raises:
        ConfigurationError: If the user's computer has no mailbox that this host could use for it.
    """
    path = Path(os.environ[ASSIGNED_MAILBOXES])
    report(waits_for_lead=True)
    while name not in (assigned := json.loads(path.read_text("utf-8"))):
        time.sleep(POLL_SECONDS)
    report(waits_for_lead=False)
    url: str | None = assigned[name]
    if url is None:
        raise ConfigurationError(
            f"The script names the mailbox {name}, but your computer trains in none that this host could use instead.",
            "Leave out mailbox=, or name the same directory or bucket on every machine.",
        )
    return url
