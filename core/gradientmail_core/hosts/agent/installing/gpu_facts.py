"""Finds out which GPUs a host has, and whether a framework can compute on them."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

from gradientmail_core.hosts.agent.tools import ToolFailed, Tools, find_program

VISIBLE = "CUDA_VISIBLE_DEVICES"
DRIVER_FOLDERS = ("/usr/lib/wsl/lib", "/usr/local/nvidia/bin", "/opt/rocm/bin")
"""Where the drivers' tools are on WSL, in containers and with ROCm. A login's PATH often lacks these folders."""
_USE_GPU = {
    # PyTorch brings the kernel of a sum, and compiles that of a product for the card.
    "torch": "import torch; two = torch.ones(1, device='cuda') + 1; getattr(two, 'prod', lambda: two)().item()",
    "mlx": "import mlx.core as mx; mx.set_default_device(mx.gpu); (mx.ones(1) + 1).item()",
}
_IS_TAKEN = re.compile(r"(?i)out of memory|OutOfMemory|MemoryAllocation|ALLOC_FAILED|busy or unavailable")
_CUDA_OF_DRIVERS = ((580, 13), (525, 12), (450, 11), (0, 10))
"""The newest major version of CUDA that a driver runs, from each version of the driver on."""


@dataclass(frozen=True)
class Card:
    """A GPU of a host.

    Attributes:
        id: What stands for it in ``CUDA_VISIBLE_DEVICES``.
        model: Its name, such as ``"Tesla V100"``.
        capability: Its compute capability, such as 7.0; None if the driver doesn't tell.
    """

    id: str
    model: str
    capability: float | None = None


@dataclass(frozen=True)
class GpuFacts:
    """The GPUs that a host's script may use.

    Attributes:
        cards: Those that ``CUDA_VISIBLE_DEVICES`` doesn't hide.
        newest_cuda: The newest major version of CUDA that the driver runs; None if it doesn't tell.
        is_amd: Whether the cards need ROCm.
        obstacle: Why there are no cards, although the host seems to have some; otherwise empty.
    """

    cards: tuple[Card, ...] = ()
    newest_cuda: int | None = None
    is_amd: bool = False
    obstacle: str = ""


def name_nvidia_gpus(tools: Tools) -> list[str]:
    """Return the model name of each NVIDIA GPU of this host; an empty list if ``nvidia-smi`` fails."""
    return [model for _, model, _ in _parse_list(_ask(tools, "nvidia-smi", "-L"))]


def read_gpu_facts(tools: Tools) -> GpuFacts:
    """Ask the drivers' tools about this host's GPUs. What they don't answer stays unknown."""
    listed = _parse_list(_ask(tools, "nvidia-smi", "-L"))
    is_amd = not listed
    if is_amd:
        agents = _ask(tools, "rocm_agent_enumerator") or _ask(tools, "rocminfo")
        models = re.findall(r"(?m)^\s*(?:Name:\s*)?(gfx(?!000)\w+)", agents)  # gfx000 is the processor
        listed = [(str(number), model, "") for number, model in enumerate(models)]
    if not listed:
        return GpuFacts(obstacle=_find_obstacle(tools))

    # Older drivers refuse a whole query for one field that they don't know, so each field has its own.
    answers = [] if is_amd else re.findall(r"(?m)^\s*(\d\d?\.\d)\s*$", _query(tools, "compute_cap"))
    capabilities = dict(enumerate(map(float, answers)))
    cards = {uuid or number: Card(number, model, capabilities.get(int(number))) for number, model, uuid in listed}
    visible = _select_visible(cards)
    if not visible:
        return GpuFacts(obstacle=f"{VISIBLE} hides its GPUs")
    return GpuFacts(visible, None if is_amd else _read_newest_cuda(tools), is_amd)


def try_gpus(tools: Tools, python: Path, framework: str, gpus: GpuFacts) -> str:
    """Compute on one card of each model, and return the output of the first failure; an empty string if all works.

    A card that somebody else has filled says nothing about the framework, so the next one is tried.

    Args:
        tools: Runs the trial.
        python: The Python that has the framework.
        framework: ``"torch"`` or ``"mlx"``.
        gpus: The cards to try.
    """
    # nvidia-smi counts the cards in this order. Numbers that the user has given mean what they mean to the script.
    order = {} if VISIBLE in os.environ else {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
    working_models = set()
    for card in gpus.cards:
        if card.model in working_models:
            continue
        try:
            tools.run(python, "-B", "-c", _USE_GPU[framework], variables={**order, VISIBLE: card.id})
            working_models.add(card.model)
        except ToolFailed as error:
            if not _IS_TAKEN.search(error.cause):
                return error.cause
    return ""


def _parse_list(output: str) -> list[tuple[str, str, str]]:
    """Return the number, the model and the UUID of each card in the output of ``nvidia-smi -L``."""
    found = re.findall(r"GPU (\d+): ([^(\n]*)(?:\(UUID: ([\w-]+))?", output)
    return [(number, model.strip(), uuid) for number, model, uuid in found]


def _select_visible(cards: dict[str, Card]) -> tuple[Card, ...]:
    """Return those of the ``cards``, given by UUID, that ``CUDA_VISIBLE_DEVICES`` leaves to the script."""
    if VISIBLE not in os.environ:
        return tuple(cards.values())
    visible = []
    for name in os.environ[VISIBLE].replace(" ", "").split(","):
        if name in ("", "-1"):
            break
        matches = (card for uuid, card in cards.items() if name == card.id or uuid.startswith(name))
        card = next(matches, Card(name, name))  # a part of a card, from MIG, isn't listed
        visible.append(Card(name, card.model, card.capability))
    return tuple(visible)


def _read_newest_cuda(tools: Tools) -> int | None:
    """Return the newest major version of CUDA that the NVIDIA driver runs; None if it doesn't tell."""
    summary = _ask(tools, "nvidia-smi")
    stated = re.search(r"CUDA (?:UMD )?Version: (\d+)", summary)
    if stated:
        return int(stated[1])
    driver = re.search(r"\b(\d{3})\.\d+", _query(tools, "driver_version"))
    return next(cuda for oldest, cuda in _CUDA_OF_DRIVERS if int(driver[1]) >= oldest) if driver else None


def _find_obstacle(tools: Tools) -> str:
    """Return why no tool lists a GPU although the host seems to have one; an empty string if it has none."""
    program = find_program("nvidia-smi", *DRIVER_FOLDERS)
    if program:
        try:
            tools.run(program, "-L")
        except ToolFailed as error:
            return f"nvidia-smi fails: {error.cause.splitlines()[0].rstrip('.')}"
    elif os.path.exists("/dev/nvidia0"):
        return "nvidia-smi is missing"
    return "ROCm's tools are missing" if os.path.exists("/dev/kfd") else ""


def _query(tools: Tools, field: str) -> str:
    """Return the value of a field of ``nvidia-smi`` for each card, one in a line."""
    return _ask(tools, "nvidia-smi", f"--query-gpu={field}", "--format=csv,noheader")


def _ask(tools: Tools, name: str, *options: str) -> str:
    """Return the output of a driver's tool; an empty string if it is missing or fails."""
    program = find_program(name, *DRIVER_FOLDERS)
    try:
        return tools.run(program, *options) if program else ""
    except ToolFailed:
        return ""
