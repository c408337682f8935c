"""Turns this process into the user's command, with an environment in which its Python processes load our hooks.

Special cases (Hosts):

* Tools such as ``trl sft`` train in a child process, and don't forward SIGTERM. Without ``--on``, signal the whole
  process group, as Slurm and Ctrl-C do.
* ``gradientmail run`` sets ``PYTHONHASHSEED=0`` unless you have set it. If the script already has our plugin, the
  script's arguments take precedence over the flags.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.launcher import watcher
from gradientmail_core.session.runtime.environment_variables import LAUNCHED
from gradientmail_core.utils.launcher_time import describe_launcher_time

STARTUP: Final = Path(__file__).with_name("startup")
WITHOUT_ENVIRONMENT: Final = ("docker", "podman", "kubectl", "ssh", "sudo")
"""These programs don't pass their environment variables on to the commands that they start."""


def find_program(name: str) -> str:
    """Return the path of the program that the user's command begins with.

    Raises:
        ConfigurationError: If it can't be started, or is a program such as ``docker`` that would drop our variables.
    """
    if Path(name).stem in WITHOUT_ENVIRONMENT and Path(name).suffix in ("", ".exe"):
        raise ConfigurationError(
            f"{name} doesn't pass the run on to what it starts, so that would train alone.",
            f"Change the order: {name} ... gradientmail ... -- COMMAND",
        )
    if path := shutil.which(name):
        _check_line_ends(path)
        return path
    if variable := re.match(r"\w+=", name):
        raise ConfigurationError(f"{variable[0]}... is not a command.", "Set variables in front of `gradientmail`.")
    if os.path.isfile(name):
        interpreter = "python" if name.endswith(".py") else "bash"
        raise ConfigurationError(f"{name} is a file, but not a command.", f"Write: -- {interpreter} {name}")
    if " " in name:
        raise ConfigurationError("The command is one word with spaces in it.", "Leave out the quotes around it.")
    raise ConfigurationError(
        f"The command {name!r} was not found.", "Check its spelling, and activate the environment that has it."
    )


def _check_line_ends(path: str) -> None:
    """Raise :class:`ConfigurationError` if the ``#!`` line of a script has a Windows line end.

    The system takes the carriage return for a part of the interpreter's name, and reports a missing file.
    """
    with suppress(OSError), open(path, "rb") as file:
        if os.name != "nt" and file.read(2) == b"#!" and file.readline().endswith(b"\r\n"):
            raise ConfigurationError(
                f"{path} has Windows line ends, so it can't be started.", f"Convert it: dos2unix {path}"
            )


def make_hooked_environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the environment ``variables`` with which each Python process loads the launcher's hooks.

    Our startup folder comes first on ``PYTHONPATH``, and ``PYTHONHASHSEED`` defaults to 0.
    """
    paths = os.pathsep.join(filter(None, [str(STARTUP), variables.get("PYTHONPATH")]))
    # With other hashes, a script that numbers its labels with list(set(...)) would learn other classes on each machine.
    return {"PYTHONHASHSEED": "0", **variables, "PYTHONPATH": paths}


def become(program: str, words: Sequence[str], variables: Mapping[str, str]) -> int:
    """Replace this process with the user's command, with our hooks in its environment.

    So the command gets this process's signals, terminal and parent. A watcher process is started beside it, which warns
    if the command doesn't join the run.

    Args:
        program: The path of the command's executable.
        words: The command with its arguments.
        variables: Its environment.

    Returns:
        The command's exit code, but only on Windows, where it runs as a child. Elsewhere this never returns.

    Raises:
        ConfigurationError: If the command can't be started.
    """
    mark = tempfile.mkdtemp(prefix="gradientmail-run-")
    environment = {**make_hooked_environment(variables), **describe_launcher_time(), LAUNCHED: mark}
    try:
        if os.name == "nt":
            return run_as_child([program, *words[1:]], environment)
        subprocess.Popen(
            [sys.executable, "-I", "-S", watcher.__file__, mark, str(os.getpid())],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C is for the command
        )
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the command would inherit that
            signal.signal(number, signal.SIG_DFL)
        os.execve(program, list(words), environment)
    except OSError as error:
        os.rmdir(mark)
        raise ConfigurationError(
            f"{words[0]} can't be started: {error.strerror}.", "If it is a script, write python or bash in front of it."
        ) from error


def run_as_child(words: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run the command as a child process, wait, and return its exit code. Windows can't replace a process.

    The user is warned if the command doesn't join the run.
    """
    with subprocess.Popen(words, env=environment) as child:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the console sends it to the command, too
        watcher.watch(environment[LAUNCHED], lambda: child.poll() is None)
    watcher.remove_folders(environment[LAUNCHED])
    return child.returncode
