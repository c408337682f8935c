"""The fine-tunes that the benchmark measures. Each takes one core one to two minutes."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal


@dataclass(frozen=True, slots=True)
class Task:
    """A job of ``steps`` steps with ``batch`` samples each. Tuning its learning rate starts at ``first_rate``."""

    name: str
    title: str
    model: str
    data: str
    trainer: Literal["Trainer", "TRL", "Lightning"]
    steps: int
    batch: int
    first_rate: float


TASKS: Final[Mapping[str, Task]] = {
    task.name: task
    for task in (
        Task("lora", "SmolLM2 135M, LoRA", "HuggingFaceTB/SmolLM2-135M-Instruct", "GSM8K", "TRL", 192, 1, 1.6e-3),
        Task("intents", "MiniLM 23M", "sentence-transformers/all-MiniLM-L6-v2", "banking77", "Trainer", 320, 16, 4e-4),
        Task("math", "DistilGPT2 82M", "distilbert/distilgpt2", "GSM8K", "Trainer", 160, 1, 2e-4),
        Task("images", "ResNet-18 11M", "microsoft/resnet-18", "Fashion-MNIST", "Lightning", 480, 32, 8e-4),
    )
}
