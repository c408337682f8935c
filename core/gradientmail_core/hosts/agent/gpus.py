"""Lists a machine's GPUs, and makes one node's command for each of them."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

from gradientmail_core.hosts.agent.node import NodeCommand

VISIBLE = "CUDA_VISIBLE_DEVICES"
"""The variable that limits a process to some GPUs. PyTorch's builds for AMD follow it, too."""
OWN_GPU = "_GRADIENTMAIL_GPU"
"""Repeats the card of a node that has one of several, because scripts often set the other variable themselves."""
NODE = "GRADIENTMAIL_NODE"
COUNT_GPUS = "import torch; print(torch.cuda.device_count())"


def split_visible(value: str) -> list[str]:
    """Return the ids of the GPUs in a value of ``CUDA_VISIBLE_DEVICES``."""
    return [gpu for gpu in map(str.strip, value.split(",")) if gpu not in ("", "-1")]


def list_gpus(python: str, variables: dict[str, str]) -> list[str]:
    """Return the id of each GPU that a command with these environment ``variables`` may use.

    The ids come from ``CUDA_VISIBLE_DEVICES`` if that is set. Otherwise PyTorch counts the GPUs, in a process of the
    executable ``python``. If that fails, the list is empty.
    """
    if VISIBLE in variables:
        return split_visible(variables[VISIBLE])
    result = subprocess.run([python, "-c", COUNT_GPUS], env=variables, capture_output=True, text=True, check=False)
    counts = [line for line in result.stdout.splitlines() if line.isdigit()]
    return [str(number) for number in range(int(counts[-1]) if counts else 0)]


def divide_by_gpu(command: NodeCommand, gpus: list[str], logs: Path) -> list[NodeCommand]:
    """Return one copy of the command for each GPU, which sees only that GPU.

    The first copy keeps the command's output, and the others get log files in the folder ``logs``. They may also halve
    their batch if they run out of memory. If the command has a node name, each copy gets a suffix to it. With fewer
    than two GPUs, the list has only the unchanged command.
    """
    if len(gpus) < 2:
        return [command]
    commands = []
    for number, gpu in enumerate(gpus):
        variables = {**command.variables, VISIBLE: gpu, OWN_GPU: gpu}
        if variables.get(NODE):
            variables[NODE] += f"-gpu{number}"
        log = logs / f"node-{number}.log" if number else command.log
        halves_batch = command.halves_batch or number > 0
        commands.append(replace(command, variables=variables, log=log, label=f"GPU {gpu}", halves_batch=halves_batch))
    return commands
