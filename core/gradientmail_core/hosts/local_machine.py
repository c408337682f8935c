"""Runs the user's command on this computer, as children of the launcher."""

import os
import signal
import subprocess
from dataclasses import replace

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.agent.gpus import divide_by_gpu, list_gpus
from gradientmail_core.hosts.agent.node import Node, NodeCommand
from gradientmail_core.hosts.agent.node_state import NodeState, is_machine_done
from gradientmail_core.hosts.installing.packages import find_python
from gradientmail_core.hosts.options.settings import Settings, make_own_folder
from gradientmail_core.hosts.terminal.lines import Lines, tell
from gradientmail_core.launcher.process import make_hooked_environment
from gradientmail_core.utils.launch_environment import HOSTS
from gradientmail_core.utils.launcher_time import describe_launcher_time


class LocalMachine:
    """Runs the user's command on this computer: as one node, one for each GPU, or none with ``--no-local``.

    The constructor starts the nodes. The first has the terminal, and the others write to log files. The launcher's main
    loop calls the methods.

    Attributes:
        states: The state of each node at the last :meth:`poll`.
    """

    def __init__(self, settings: Settings) -> None:
        self._nodes = [Node(command) for command in _make_commands(settings)]
        self._lines = Lines("this computer")
        self.states = [NodeState() for _ in self._nodes]

    @property
    def is_running(self) -> bool:
        """Whether any node of this computer was running at the last :meth:`poll`."""
        return any(state.is_running for state in self.states)

    @property
    def code(self) -> int:
        """The launcher's exit code, once the local nodes have ended.

        It is 0 if any node has the result, all have left as unneeded, or there are none. Otherwise it is the first
        node's.
        """
        if is_machine_done(self.states) or not self.states:
            return 0
        return self.states[0].code or 0

    def poll(self) -> None:
        """Update ``states`` from the local nodes, and print their changes, such as a join or an end."""
        states = [node.state for node in self._nodes]
        for node, before, now in zip(self._nodes, self.states, states, strict=True):
            if node.command.log is not None:
                self._lines.follow(before, now, node.command.log)
            elif before.is_running and not now.is_running and now.is_released:
                tell("This machine has left, because the job doesn't need it.")
            elif before.is_running and now.code == 0 and not now.has_joined:
                tell("The command has ended without joining the run, so this machine has shared nothing.")
        self.states = states

    def stop(self, number: int) -> None:
        """Send the signal ``number`` to all nodes of this computer, without waiting for their end."""
        for node in self._nodes:
            node.stop(number)

    def suspend(self, *_: object) -> None:
        """Handle Ctrl-Z: suspend the local nodes and this process. Returns when the user continues it.

        The nodes don't get that signal from the terminal.
        """
        for node in self._nodes:
            node.pause(True)
        try:
            os.kill(os.getpid(), signal.SIGSTOP)
        finally:
            for node in self._nodes:
                node.pause(False)

    def release(self, command: str) -> None:
        """Run the shell command of ``--when-done`` on this computer, and print a message if it fails."""
        self._lines.say("is no longer needed, so the command of --when-done runs.")
        if code := subprocess.run(["sh", "-c", command], check=False).returncode:
            self._lines.say(f"--when-done has failed with exit code {code}. If you rent it, end it yourself.")


def _make_commands(settings: Settings) -> list[NodeCommand]:
    """Return the command for each node of this computer: one, one for each GPU, or none with ``--no-local``.

    Raises:
        ConfigurationError: If ``--each-gpu`` finds no GPU, and there are no hosts either.
    """
    if not settings.trains_here:
        return []
    machine = settings.machine
    variables = make_hooked_environment(settings.variables) | describe_launcher_time()
    if settings.hosts:
        variables[HOSTS] = "1"
    commands = [
        NodeCommand(settings.words, variables, os.getcwd(), settings.grace, leaves_if_spare=machine.leave_if_spare)
    ]
    if machine.each_gpu:
        gpus = list_gpus(find_python(settings.words[0]), settings.variables)
        if not gpus and not settings.hosts:
            raise ConfigurationError(
                "--each-gpu needs GPUs, and PyTorch finds none.", "Check CUDA_VISIBLE_DEVICES, or leave out the flag."
            )
        commands = divide_by_gpu(commands[0], gpus, make_own_folder("logs"))
    if settings.hosts:  # one node must stay, to save the model here
        commands[0] = replace(commands[0], leaves_if_spare=False)
    return commands
