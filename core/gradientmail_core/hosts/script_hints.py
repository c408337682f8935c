"""The launcher's messages name flags. This tells a user of ``on=`` where those go in a script."""

import re
from dataclasses import fields
from typing import Final

from gradientmail_core.script_hosts.hosts import Hosts

_OPTIONS: Final = {f"--{field.name.replace('_', '-')}": field.name for field in fields(Hosts)}
_FLAG: Final = re.compile(r"(?<![\w-])--[a-z-]+")


def add_script_hints(text: str, command: str, about: str = "") -> str:
    """Return a message with a sentence on the flags that it names.

    Args:
        text: The message.
        command: The command that adds a host from a second terminal; empty if nothing is running.
        about: Text in front of the message, whose flags count too.
    """
    flags = list(dict.fromkeys(_FLAG.findall(f"{about} {text}")))
    if known := [flag for flag in flags if flag in _OPTIONS and flag != "--when-done"]:  # no remedy asks for that
        arguments = ", ".join(f"{_OPTIONS[flag]}=..." for flag in known)
        text += f" (In your script, that is on=Hosts(NAMES, {arguments}).)"
    if "--on" in flags and command:
        text += f" The command there is: {command}"
    return text
