"""Starts the hosts of ``on=`` as soon as the script names them.

Special cases (Hosts):

* With ``on=``, the hosts start when the script creates its callback, strategy or session; with ``env`` or a named
  mailbox, only when the training begins. They serve all its trainings, and are freed when the script ends, also after
  Ctrl-C, an exception or ``kill -9``.
* Hosts repeat Lightning's own processes, and on Linux a ``torchrun`` or ``accelerate launch`` around the script. Other
  launchers need ``gradientmail run --on``, and so do ``--no-local`` and ``--each-gpu`` for your own computer.
* If a script with ``on=`` runs under ``gradientmail run --on``, the command adds to its hosts and options. Only
  ``--when-done`` and ``--leave-if-spare`` stay with the hosts that the command names. Without ``--on``, the command
  starts no host.
"""

import importlib
import json
import multiprocessing
import os
import subprocess
import sys
import threading
import time
from dataclasses import asdict, replace
from typing import Any, Final, NamedTuple

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import join_names, logger
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.secret import read_literal_secret
from gradientmail_core.script_hosts.host_arguments import is_on_host
from gradientmail_core.script_hosts.hosts import HostsLike, parse_hosts_option
from gradientmail_core.script_hosts.launcher_folder import LauncherFolder
from gradientmail_core.script_hosts.mailbox_choice import describe_mailbox
from gradientmail_core.script_hosts.reports import report
from gradientmail_core.script_hosts.script_start import ScriptStart, describe_start
from gradientmail_core.utils.launch_environment import HOSTS, LAUNCHED, REPORT, SCRIPT_FOLDER, is_own_mailbox
from gradientmail_core.utils.launcher_time import LAUNCHER_SECONDS
from gradientmail_core.utils.loaded_files import LOADED_FILES
from gradientmail_core.utils.user_text import ENV_PREFIX

LAUNCHER: Final = "gradientmail_core.hosts.script_launch"
EARLIER_LOADS: Final = "gradientmail_core.launcher.startup.gradientmail_hub.earlier_loads"
"""The launcher's hook that tells it which models and datasets the hosts may ask for."""
LOADS_FILE: Final = "loads"
RANKS: Final = ("RANK", "LOCAL_RANK", "MLX_RANK")
STDERR: Final = 2
STARTED: Final = "started"
"""The launcher's reply, unless it has an error."""
STARTS_NOTHING: Final = (
    "on= starts nothing under a `gradientmail run` without hosts, since you may run that on every machine. To train on "
    "{names} too, add --on to the command, or start the script by itself."
)


class RunOptions(NamedTuple):
    """The run in which the hosts train.

    Attributes:
        mailbox: The mailbox of this computer's run.
        secret: The run's secret or its file; None for that of the environment, if any.
        lease_timeout: The seconds without a sign of life after which a node counts as down.
        min_nodes: The number of nodes that a new run waits for.
    """

    mailbox: str | os.PathLike[str] | Mailbox
    secret: str | os.PathLike[str] | None
    lease_timeout: float
    min_nodes: int


class HostStarter:
    """Starts the script on the ssh hosts that a session or a plugin got as ``on=``, through a launcher process.

    Every process of the script may construct this: ranks, workers of a loader, and the script's copies on the hosts.
    That starts nothing. Each may call :meth:`begin`. Only the process that joins the run for this machine calls
    :meth:`start`.

    Raises:
        ConfigurationError: If ``on`` describes no hosts, or if there is no script to send them.
    """

    def __init__(self, on: HostsLike) -> None:
        self.hosts = parse_hosts_option(on)
        self.variables: dict[str, str] = {}
        """Settings that the hosts get, because they can't find them out themselves."""
        self._script: ScriptStart | None = None
        self._launched: dict[str, Any] | None = None
        """The hosts with which this object has started a launcher."""
        if LAUNCHED in os.environ:
            return
        if os.name == "nt":
            raise ConfigurationError("on= needs Linux or macOS.", "On Windows, run the script in WSL.")
        self._script = describe_start()
        if LauncherFolder.find() is None:
            LauncherFolder.create()

    def begin(self, run: RunOptions) -> None:
        """In the script's first process, start a launcher ahead of the training, without waiting for it.

        That is left to :meth:`start` if the hosts get variables, because the script may still load or change them.
        """
        if self.hosts.env or not is_own_mailbox(describe_mailbox(run.mailbox)):  # a bucket's keys are variables too
            return
        folder = LauncherFolder.find()
        is_first_rank = all(os.environ.get(name, "0") == "0" for name in RANKS)
        is_first = is_first_rank and multiprocessing.parent_process() is None
        if is_first and folder is not None and self._script is not None and self._script.words:
            self._launch(self._script, folder, run)

    def start(self, run: RunOptions) -> None:
        """Have a launcher start the script on the hosts, unless :meth:`begin` has, and wait until it has the project.

        This doesn't wait for the hosts, and may be called again. If a launcher is running already, it gets the hosts
        that it doesn't have yet. On a host, this does nothing.

        Raises:
            ConfigurationError: If the project can't be sent, or an earlier start of it still runs in this mailbox. A
                host that fails later doesn't affect the training.
        """
        if is_on_host():
            return
        folder = LauncherFolder.find()
        if self._script is None or folder is None:
            self._pass_to_command()
            return

        self._launch(self._script, folder, run)
        if folder.is_launcher_starting:
            importlib.import_module(EARLIER_LOADS).begin_notes(str(folder.path / LOADS_FILE))
            started_at = time.monotonic()
            reply = folder.take_reply()  # it comes once the project is listed, which the training is about to change
            if reply != STARTED:  # an error arrives as its cause and its remedy
                raise ConfigurationError(*(reply or ("The hosts' launcher has failed.", "Its error is printed above.")))
            os.environ[LAUNCHER_SECONDS] = f"{time.monotonic() - started_at:.2f}"
            os.environ[HOSTS] = "1"
        if (hosts := self._describe_hosts()) != self._launched:
            report(requested_hosts=[hosts])

    def _launch(self, script: ScriptStart, folder: LauncherFolder, run: RunOptions) -> None:
        """Start the launcher as a background process, unless there is one."""
        if folder.is_launcher_starting or folder.is_alive("launcher"):
            return
        if not script.words:
            raise ConfigurationError(
                "on= can't repeat the command that has started this script's processes.",
                "Start your usual command with `gradientmail run --on HOST -- COMMAND` instead.",
            )

        environment = {name: value for name, value in os.environ.items() if name not in (REPORT, SCRIPT_FOLDER)}
        environment |= self.variables | {
            ENV_PREFIX + "MAILBOX": describe_mailbox(run.mailbox),
            ENV_PREFIX + "LEASE_TIMEOUT": f"{run.lease_timeout}s",
            importlib.import_module(EARLIER_LOADS).LOADS: str(folder.path / LOADS_FILE),
        }
        if read_literal_secret(run.secret, os.environ) is not None:
            environment[ENV_PREFIX + "SECRET"] = _locate_secret(run.secret or os.environ[ENV_PREFIX + "SECRET"])
        report(is_stopped=False)  # an earlier training may have been interrupted

        script = replace(script, loaded_files=_encode_loaded_files())
        self._launched = self._describe_hosts()
        request = {"script": asdict(script), "hosts": self._launched, "min_nodes": run.min_nodes}
        folder.request.write_text(json.dumps(request))
        launcher = subprocess.Popen(
            # With -P, a file of the project can't replace one of the launcher's modules.
            [sys.executable, "-P", "-m", LAUNCHER, folder.path],
            cwd=script.folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=STDERR,
            start_new_session=True,  # it must outlive a signal to the script's process group, to stop the hosts
        )
        threading.Thread(target=launcher.wait, name="gradientmail-launcher", daemon=True).start()
        folder.expect_reply(launcher.pid)

    def _pass_to_command(self) -> None:
        """Ask the ``gradientmail run`` around this script to start the hosts, or warn if no launcher is listening."""
        if REPORT in os.environ:
            report(requested_hosts=[self._describe_hosts()])
        else:
            logger.warning("GradientMail: %s", STARTS_NOTHING.format(names=join_names(self.hosts.names)))

    def _describe_hosts(self) -> dict[str, Any]:
        """Return the options of ``on=`` as a dictionary for the launcher, with ``env`` names as ``NAME=VALUE``.

        The values are filled in because a running launcher lacks the variables that the script has loaded since its
        start.
        """
        env = [f"{name}={os.environ[name]}" if name in os.environ else name for name in self.hosts.env]
        return asdict(self.hosts) | {"env": env}


def free_hosts() -> None:
    """Stop the hosts that this script has started with ``on=``, and wait until their launcher has ended.

    A later training starts them again. Under ``gradientmail run``, this does nothing.
    """
    folder = LauncherFolder.find()
    if folder is not None and LAUNCHED not in os.environ:
        report(is_stopped=True)
        folder.wait_for_launcher()


def _encode_loaded_files() -> dict[str, str | None]:
    """Return all files that the script has loaded. Those that equal the disk's may be edited before the listing."""
    versions = LOADED_FILES.versions.copy()
    return {path: None if content is None else content.decode("latin-1") for path, content in versions.items()}


def _locate_secret(secret: str | os.PathLike[str]) -> str:
    """Return the absolute path if ``secret`` names a file, and otherwise the secret itself.

    The launcher runs in another folder. It needs the file's path to leave that file out of the project.
    """
    path = os.path.expanduser(secret)
    return os.path.abspath(path) if os.path.isfile(path) else os.fspath(secret)
