"""Makes a node of each GPU."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

from gradientmail_core.hosts.agent.node import NodeCommand

VISIBLE = "CUDA_VISIBLE_DEVICES"
"""PyTorch's builds for AMD follow it, too."""
NODE = "GRADIENTMAIL_NODE"
COUNT_GPUS = "import torch; print(torch.cuda.device_count())"


def list_gpus(python: str, variables: dict[str, str]) -> list[str]:
    """Return a value of :data:`VISIBLE` for each GPU that a command with these ``variables`` may use."""
    if VISIBLE in variables:
        named = [one.strip() for one in variables[VISIBLE].split(",")]
        return [one for one in named if one not in ("", "-1")]
    answer = subprocess.run([python, "-c", COUNT_GPUS], env=variables, capture_output=True, text=True, check=False)
    counts = [line for line in answer.stdout.splitlines() if line.isdigit()]
    return [str(number) for number in range(int(counts[-1]) if counts else 0)]


def divide_by_gpu(command: NodeCommand, gpus: list[str], logs: Path) -> list[NodeCommand]:
    """Return a command for each of the ``gpus``. The first keeps its output, and the others write into ``logs``."""
    if len(gpus) < 2:
        return [command]
    commands = []
    for number, gpu in enumerate(gpus):
        variables = {**command.variables, VISIBLE: gpu}
        if variables.get(NODE):
            variables[NODE] += f"-gpu{number}"
        log = logs / f"node-{number}.log" if number else command.log
        commands.append(replace(command, variables=variables, log=log, label=f"GPU {gpu}"))
    return commands
