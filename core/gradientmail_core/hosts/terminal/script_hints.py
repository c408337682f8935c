"""The launcher's messages name command-line flags. This tells a user of ``on=`` what to write instead."""

import re
from dataclasses import fields
from typing import Final

from gradientmail_core.script_hosts.hosts import Hosts

_OPTIONS: Final = {f"--{field.name.replace('_', '-')}": field.name for field in fields(Hosts)} | {
    "--no-each-gpu": "each_gpu"
}
_FLAG: Final = re.compile(r"(?<![\w-])--[a-z-]+")


def add_script_hints(text: str, command: str, about: str = "") -> str:
    """Return a message with hints for a user of ``on=``: the ``Hosts`` arguments for the flags that it names.

    If the message names ``--on``, the ``command`` is appended too.

    Args:
        text: The message.
        command: The command that adds a host from a second terminal; empty if nothing is running.
        about: Text in front of the message, whose flags count too.
    """
    if "gradientmail clean " in text:  # its flags have no counterpart in a script
        return text
    flags = list(dict.fromkeys(_FLAG.findall(f"{about} {text}")))
    host_flags = [flag for flag in flags if flag in _OPTIONS and flag != "--when-done"]  # no remedy asks for that
    if host_flags:
        arguments = ", ".join(f"{_OPTIONS[flag]}=..." for flag in host_flags)
        text += f" (In your script, that is on=Hosts(NAMES, {arguments}).)"
    if "--on" in flags and command:
        text += f" In the same folder and environment, the command is: {command}"
    return text
