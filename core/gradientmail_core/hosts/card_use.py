"""Decides whether a host gives each of its cards a node, by how the script uses the cards of this computer."""

import os
from typing import Final

from gradientmail_core.hosts.agent.gpus import VISIBLE, split_visible
from gradientmail_core.hosts.agent.installing.gpu_facts import read_gpu_facts
from gradientmail_core.hosts.agent.tools import Tools
from gradientmail_core.hosts.options.settings import Settings

_MAY_START_RANKS: Final = frozenset(
    {"torchrun", "accelerate", "deepspeed", "fabric", "mpirun", "srun", "sh", "bash", "zsh", "make"}
    | {"torch.distributed.run", "torch.distributed.launch", "accelerate.commands.launch"}
)
"""These programs choose by themselves how many processes use a machine's cards."""


def uses_one_card(settings: Settings) -> bool:
    """Return whether the script runs on this computer as one process, which has one GPU at most.

    Such a script may not bear several visible cards: TRL refuses them, and the ``Trainer`` multiplies its batch.
    """
    programs = [os.path.basename(word) for word in settings.words]
    if not settings.trains_here or programs[0].endswith(".sh") or not _MAY_START_RANKS.isdisjoint(programs):
        return False
    if VISIBLE in settings.variables:
        return len(split_visible(settings.variables[VISIBLE])) <= 1
    return len(read_gpu_facts(Tools()).cards) <= 1
