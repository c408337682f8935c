"""The process that a script with ``on=`` starts. It does what ``gradientmail run --on`` does, except start the script.

It reads the request of ``script_hosts/host_starter.py`` from a folder that both share, and replies there.
"""

import json
import os
import re
import shlex
import signal
import sys
from collections.abc import Callable
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

from gradientmail_core.errors import ConfigurationError, GradientMailError
from gradientmail_core.hosts.launch import prepare_launch
from gradientmail_core.hosts.options.host_request import parse_script_request
from gradientmail_core.hosts.options.project_options import add_project_options
from gradientmail_core.hosts.options.settings import Settings, make_own_folder
from gradientmail_core.hosts.script_machine import ScriptMachine
from gradientmail_core.hosts.store import find_directory
from gradientmail_core.hosts.terminal import lines
from gradientmail_core.mailbox.urls import find_scheme
from gradientmail_core.script_hosts.host_starter import STARTED
from gradientmail_core.script_hosts.hosts import Hosts
from gradientmail_core.script_hosts.launcher_folder import LauncherFolder
from gradientmail_core.script_hosts.script_start import ScriptStart
from gradientmail_core.session.trainings.start import read_start
from gradientmail_core.utils.hidden_secrets import hide_secrets
from gradientmail_core.utils.launch_environment import DEFAULT_MAILBOX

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


def main() -> None:
    """Run the launcher for a script with ``on=``: read its request, and supervise its hosts to the end.

    The only command-line argument is the temporary folder that the script and the launcher share.
    """
    folder = LauncherFolder(Path(sys.argv[1]))
    try:
        folder.hold("launcher")
        script = ScriptMachine(folder)
        request = json.loads(folder.request.read_text())
    except FileNotFoundError:  # the script has ended while Python started this process
        return
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the launcher needs it, even if the script ignores it
    try:
        _launch(request, script, folder.reply)
    finally:
        if not folder.is_alive("script"):
            folder.remove()


def _launch(request: dict[str, Any], script: ScriptMachine, reply: Callable[[object], None]) -> None:
    """Prepare the launch that the script has requested, send the script the outcome, and run the launch.

    The script's random states are kept in a file, so that a start that continues its training gets the same data.
    """
    start = ScriptStart(**request["script"])
    try:
        settings = _make_settings(start, request)
        command = _format_add_host_command(settings)
        lines.reword_with(lambda text: add_script_hints(text, command))
        launch = prepare_launch(settings, lambda _: script)
    except GradientMailError as error:
        reply([error.cause, add_script_hints(error.remedy, "", about=error.cause)])
        return
    assert launch is not None, "a script hands no hosts over"

    seeds = read_start().seeds or Path(start.random_file).stem
    (make_own_folder("random") / f"{seeds}.json").write_text(start.random_states)
    reply(STARTED)
    launch.run()


def _make_settings(start: ScriptStart, request: dict[str, Any]) -> Settings:
    """Return the launcher's settings for a script's request, with this process's environment variables.

    Raises:
        ConfigurationError: If an option is invalid, or the mailbox is ``memory://``, which no host can reach.
    """
    hosts = add_project_options(parse_script_request(request["hosts"], os.environ), os.environ)
    settings = Settings(
        start.words,
        dict(os.environ),
        hosts.machine,
        hosts.names,
        include=hosts.include,
        exclude=hosts.exclude,
        script=start,
        script_min_nodes=request["min_nodes"],
    )
    if find_scheme(settings.mailbox) == "memory":
        raise ConfigurationError(
            f"{settings.mailbox} exists in one process only, so no host could join.", "Leave out mailbox=."
        )
    return settings


def _format_add_host_command(settings: Settings) -> str:
    """Return the shell command that adds a host from a second terminal, with secrets hidden."""
    url = settings.mailbox
    is_default = find_directory(url) == os.path.abspath(DEFAULT_MAILBOX)
    program = "python" if settings.words[0] == sys.executable else os.path.basename(settings.words[0])
    mailbox_words = [] if is_default else [url]
    words = ["gradientmail", "run", *mailbox_words, "--on", "HOST", "--", program, *settings.words[1:]]
    return shlex.join(hide_secrets(words, settings.variables))


if __name__ == "__main__":
    main()
