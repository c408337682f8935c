"""Records how the user has started this script, so that a host can start it in the same way.

Scripts change their folder, their arguments and their variables as they run. So these are noted when this module is
imported, which is normally in the script's first lines. The import also restores the random generators, on a host and
after a restart.
"""

import hashlib
import os
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.script_hosts.random_states import RandomStates
from gradientmail_core.utils.launch_environment import LAUNCHED, RANDOM_FOLDER, RANDOM_STATES
from gradientmail_core.utils.notebooks import find_shell

_RANK_LAUNCHERS: Final = ("torchrun", "accelerate")
_RANK_LAUNCHER_MODULES: Final = ("torch.distributed.run", "torch.distributed.launch", "accelerate.commands.launch")
_PROCESS_COUNTS: Final = ("WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "SLURM_STEP_NUM_TASKS")
"""Other launchers of ranks set these variables. Hosts can't repeat a command that this process can't see."""


@dataclass(frozen=True, slots=True)
class ScriptStart:
    """How the user has started this script: everything that a host needs to start it in the same way.

    Attributes:
        words: The command. Empty if other processes belong to it, and hosts can't start those.
        folder: The folder in which it was started.
        inherited_variables: The names of the variables that it got, without those that the script has set.
        random_states: The encoded :class:`RandomStates` of the moment in which the script imported this library.
        random_file: Where these states are kept for a mailbox that the user has named. The same command gets them
            again, as it may continue a training there.
        loaded_files: The code and configurations as the script has loaded them, by real path. The bytes are decoded as
            Latin-1, for JSON. None means that the loaded version is unknown.
    """

    words: list[str]
    folder: str
    inherited_variables: list[str]
    random_states: str
    random_file: str
    loaded_files: dict[str, str | None] = field(default_factory=dict)


def describe_start() -> ScriptStart:
    """Return the command, folder, variable names and random states with which this script was started.

    Under ``torchrun`` or ``accelerate launch`` on one machine, the command is that of this parent.

    Raises:
        ConfigurationError: If there is no script file, as in a notebook.
    """
    words = _find_own_command()
    if rank_launcher := _find_rank_launcher():
        is_single_machine = _VARIABLES.get("GROUP_WORLD_SIZE", "1") == "1"
        words = rank_launcher if is_single_machine else []
    elif any(_VARIABLES.get(name, "1") != "1" for name in _PROCESS_COUNTS):
        words = []
    return ScriptStart(words, _FOLDER, sorted(_VARIABLES), _random_states.encode(), str(_RANDOM_FILE))


def get_start_folder() -> str:
    """Return the folder in which the script was started."""
    return _FOLDER


def restore_random_states(seeds: str) -> None:
    """Set the global generators as they were for the start with these ``seeds``, unless this command has its own."""
    global _random_states
    if not _RANDOM_FILE.exists():
        with suppress(OSError, ValueError, TypeError):  # the comparison of the data shows whether that matters
            RandomStates.parse(_RANDOM_FILE.with_stem(seeds).read_text()).restore()
        _random_states = RandomStates.read()


def _find_own_command() -> list[str]:
    """Return the command that starts this script, such as ``python train.py --lr 1``, from the main module.

    Lightning's DDP does the same. A debugger around the script is left out that way.

    Raises:
        ConfigurationError: If there is no script file, as in a notebook.
    """
    main = sys.modules["__main__"]
    path = getattr(main, "__file__", "")
    if find_shell() is not None or not os.path.isfile(path):
        raise ConfigurationError(
            "on= sends your script to the hosts, but this code runs in a notebook, a console or `python -c`.",
            "Save it as a file, and start that with `python train.py`. Or leave out on=, and run the same code on "
            "each machine with mailbox=URL, and a Session also with split_work=True.",
        )

    if main.__spec__ is not None:
        return [sys.executable, "-m", main.__spec__.name.removesuffix(".__main__"), *_ARGUMENTS[1:]]
    script = Path(os.path.normpath(path))
    if script.parent == Path(sys.executable).parent:  # a command of the environment
        return [str(script), *_ARGUMENTS[1:]]
    if script.is_relative_to(_FOLDER):
        script = script.relative_to(_FOLDER)
    return [sys.executable, str(script), *_ARGUMENTS[1:]]


def _find_rank_launcher() -> list[str]:
    """Return the parent process's command if that is ``torchrun`` or ``accelerate launch``; else an empty list.

    This works only on Linux.
    """
    with suppress(OSError, ValueError):
        command_line = Path(f"/proc/{os.getppid()}/cmdline").read_bytes()
        _python, program, *arguments = map(os.fsdecode, command_line.split(b"\0")[:-1])
        if os.path.basename(program) in _RANK_LAUNCHERS:
            return [program, *arguments]
        if program == "-m" and arguments and arguments[0] in _RANK_LAUNCHER_MODULES:
            return [sys.executable, program, *arguments]
    return []


def _read_start_folder() -> str:
    """Return the working directory in which the script was started, if possible even after an ``os.chdir``.

    Python has joined the script's relative path to that folder in ``__file__``. Without such a path, this is the
    current folder.
    """
    hydra = getattr(sys.modules.get("hydra.core.hydra_config"), "HydraConfig", None)
    if hydra is not None and hydra.initialized():  # it may have changed to the folder for the outputs
        return str(hydra.get().runtime.cwd)
    path = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    typed_path = os.sep + "".join(_ARGUMENTS[:1])
    if path.endswith(typed_path) and os.path.isabs(path):
        return path.removesuffix(typed_path) or os.sep
    with suppress(OSError):  # the folder may have been deleted
        return os.getcwd()
    return os.sep


def _read_inherited_variables() -> dict[str, str]:
    """Return the environment variables that this process was started with, without the script's own changes.

    Only Linux keeps those. Elsewhere, this returns the current variables.
    """
    with suppress(OSError):
        entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
        return {name: value for name, _, value in (entry.partition("=") for entry in entries) if name}
    return dict(os.environ)


def _name_random_file() -> Path:
    """Return the path of the file that keeps the random states for a restart of this same command.

    The name is a hash of the arguments and of the script's content. So an edited script, perhaps without ``on=``, draws
    its own numbers.
    """
    digest = hashlib.sha256(b"\0".join(map(os.fsencode, _ARGUMENTS[1:])))
    with suppress(OSError, TypeError):
        digest.update(Path(getattr(sys.modules.get("__main__"), "__file__", "")).read_bytes())
    return Path(_FOLDER, RANDOM_FOLDER, f"{digest.hexdigest()[:16]}.json")


def _continue_random_states() -> RandomStates:
    """Restore the global random generators if there are states to continue from, and return their states.

    A host gets the states of the user's computer, and a restarted script those of its interrupted start.
    """
    is_worker = "--multiprocessing-fork" in sys.orig_argv  # workers that all drew alike would repeat each other
    if RANDOM_STATES in os.environ and not is_worker:
        RandomStates.parse(os.environ[RANDOM_STATES]).restore()
    elif LAUNCHED not in os.environ and not is_worker:  # `gradientmail run` has seeds of its own
        with suppress(OSError, ValueError, TypeError):  # normally, there is no such file
            RandomStates.parse(_RANDOM_FILE.read_text()).restore()
    return RandomStates.read()


_ARGUMENTS: Final = list(sys.argv)
_FOLDER: Final = _read_start_folder()
_VARIABLES: Final = _read_inherited_variables()
_RANDOM_FILE: Final = _name_random_file()
_random_states = _continue_random_states()
