"""Picks the useful part from the output of a command that has crashed."""

import os
import re
from typing import Final

RANK_PREFIX: Final = re.compile(r"^\[rank\d+\]: ?", re.MULTILINE)
START: Final = "Traceback (most recent call last):\n"
FRAME: Final = re.compile(r'^  File "(.+)", line (\d+).*\n(?:    (.*)\n)?', re.MULTILINE)
MESSAGE: Final = re.compile(r"^\S.*", re.MULTILINE | re.DOTALL)
"""Matches all from the first line that isn't indented, and so is no frame."""
MESSAGE_LINES: Final = 30
"""Enough for the lines that a loop must add."""


def summarize_crash(output: str, project: str) -> str:
    """Return the error of the last traceback that passes through the user's code, and then the line of that code.

    A launcher such as torchrun adds a traceback of its own, which only says that a process has failed.

    Args:
        project: The folder with the user's code.

    Returns:
        An empty text if there is no such traceback.
    """
    for traceback in reversed(RANK_PREFIX.sub("", output).split(START)[1:]):
        message = MESSAGE.search(traceback)
        if message is None:
            continue
        for path, number, code in reversed(FRAME.findall(traceback[: message.start()])):
            name = path.removeprefix(os.path.join(project, ""))
            if not os.path.isabs(name) and not name.startswith("<frozen") and "site-packages" not in name:
                error = "\n".join(message[0].strip().splitlines()[:MESSAGE_LINES])
                error = re.sub(r"^(\w+\.)+(?=\w+(:|$))", "", error)  # the module of the exception's class
                place = f"{name}, line {number}: {code}".rstrip(": ")
                return f"{error}\n\nThat was in {place}\nFor the whole traceback, pass --keep."
    return ""
