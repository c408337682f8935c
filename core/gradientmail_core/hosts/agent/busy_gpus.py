"""Leaves out the GPUs of a host that somebody else is using.

Special cases (Hosts):

* A host leaves out NVIDIA cards on which other programs compute. ``--env CUDA_VISIBLE_DEVICES=0,1`` takes those cards
  anyway. If the login sets that variable, as Slurm does, only its cards are used.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.agent.gpus import VISIBLE
from gradientmail_core.hosts.agent.node import REPORT

ORDER = "CUDA_DEVICE_ORDER"
BUS_ORDER = "PCI_BUS_ID"
"""``nvidia-smi`` numbers the cards in this order. By default, CUDA puts the fastest first."""
COMPUTING_MIB = 600
"""A program that computes with less is a browser, a remote desktop, or a notebook that holds no model."""
DESKTOP_MIB = 3072
DESKTOP_SHARE = 0.25
"""Memory without a listed program is a desktop's, up to the larger of these. More is that of another container."""
PATIENCE_SECONDS = 8.0
"""A program that is just ending frees its card within this time. In a container, we can't tell whose it is."""
QUERY_SECONDS = 30.0
LIST_UUIDS = (
    "import torch; print(*(torch.cuda.get_device_properties(n).uuid for n in range(torch.cuda.device_count())))"
)


@dataclass(frozen=True)
class Card:
    """One GPU as ``nvidia-smi`` shows it. ``is_busy`` says whether somebody else is using it."""

    index: str
    uuid: str
    name: str
    is_busy: bool


@dataclass(frozen=True)
class GpuChoice:
    """The ``variables`` that hide busy GPUs from a command, and a ``notice`` about them. Both are empty without any."""

    variables: dict[str, str]
    notice: str = ""


def choose_free_gpus(python: str, variables: dict[str, str], root: Path) -> GpuChoice:
    """Return how a command keeps off those of its GPUs that somebody else is using.

    Args:
        python: The executable of the command's environment.
        variables: The command's environment. If that limits the GPUs, as Slurm does, only those are chosen from.
        root: The agent's folder. Programs that were started from it are our own.

    Raises:
        ConfigurationError: If all of the command's GPUs are busy.
    """
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        cards = read_cards(variables, root)
        if not any(card.is_busy for card in cards):
            return GpuChoice({})
        visible = _match_visible(cards, python, variables)
        busy = [card for card in visible.values() if card is not None and card.is_busy]
        if not busy:
            return GpuChoice({})
        if time.monotonic() >= deadline:
            break
        time.sleep(min(1.0, PATIENCE_SECONDS))

    names = ("GPUs " if len(busy) > 1 else "GPU ") + ", ".join(card.index for card in busy)
    remedy = f"take {'them' if len(busy) > 1 else 'it'} anyway, add --env {VISIBLE}={','.join(visible)}"
    free = [gpu for gpu, card in visible.items() if card not in busy]
    if not free:
        raise ConfigurationError(f"Somebody else is using its {names}, and it has no other.", f"Wait, or to {remedy}.")
    chosen = {VISIBLE: ",".join(free)}
    if VISIBLE not in variables:
        chosen[ORDER] = BUS_ORDER
    return GpuChoice(chosen, f"leaves out {names}, which somebody else is using. To {remedy}.")


def read_cards(variables: dict[str, str], root: Path) -> list[Card]:
    """Return the host's NVIDIA GPUs. What ``nvidia-smi`` doesn't answer counts as unused."""
    programs = _query("--query-compute-apps=gpu_uuid,pid,used_memory", variables)
    cards = []
    for index, uuid, name, used, total in _query("--query-gpu=index,uuid,name,memory.used,memory.total", variables):
        sizes = [(_is_ours(pid, root), _read_mib(size)) for gpu, pid, size in programs if gpu == uuid]
        computing = sum(size for is_ours, size in sizes if not is_ours)
        unlisted = _read_mib(used) - sum(size for _, size in sizes)
        is_busy = computing >= COMPUTING_MIB or unlisted > max(DESKTOP_MIB, DESKTOP_SHARE * _read_mib(total))
        cards.append(Card(index, uuid, name, is_busy))
    return cards


def _match_visible(cards: list[Card], python: str, variables: dict[str, str]) -> dict[str, Card | None]:
    """Return the card for each id of a GPU that the command may use; None if it is unknown, as for a part of one."""
    if VISIBLE not in variables:
        return {card.index: card for card in cards}
    ids = [gpu.strip() for gpu in variables[VISIBLE].split(",") if gpu.strip()]
    names = ids
    has_other_order = variables.get(ORDER) != BUS_ORDER and len({card.name for card in cards}) > 1
    if has_other_order and all(gpu.isdigit() for gpu in ids):
        uuids = _run([python, "-c", LIST_UUIDS], variables).strip().rpartition("\n")[2].split()
        names = [f"GPU-{uuid}" for uuid in uuids]

    visible: dict[str, Card | None] = dict.fromkeys(ids)
    if len(names) == len(ids):
        for number, name in enumerate(names):
            matches = (card for card in cards if card.index == name or card.uuid.startswith(name))
            visible[ids[number]] = next(matches, None)
    return visible


def _query(option: str, variables: dict[str, str]) -> list[list[str]]:
    """Return the rows of one of ``nvidia-smi``'s tables. Lines with another number of columns are left out."""
    program = shutil.which("nvidia-smi", path=variables.get("PATH")) or "/usr/lib/wsl/lib/nvidia-smi"
    lines = _run([program, option, "--format=csv,noheader,nounits"], variables).splitlines()
    return [[cell.strip() for cell in line.split(",")] for line in lines if line.count(",") == option.count(",")]


def _run(words: list[str], variables: dict[str, str]) -> str:
    """Return what a program prints, also if it fails; an empty text if it is missing or hangs."""
    with suppress(OSError, subprocess.TimeoutExpired):
        result = subprocess.run(
            words, env=variables, stdin=subprocess.DEVNULL, capture_output=True, timeout=QUERY_SECONDS, check=False
        )
        return result.stdout.decode(errors="replace")
    return ""


def _read_mib(text: str) -> int:
    """Return a size from ``nvidia-smi``; 0 for one that it doesn't know, such as ``[N/A]``."""
    return int(text) if text.isdigit() else 0


def _is_ours(pid: str, root: Path) -> bool:
    """Return whether a process belongs to a node that was started in the agent's folder ``root``."""
    with suppress(OSError):
        return os.fsencode(f"{REPORT}={root.absolute()}/") in Path("/proc", pid, "environ").read_bytes()
    return False
