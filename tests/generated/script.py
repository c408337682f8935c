"""A user's script, put together from the features that real ones have. Only a plain loop knows of GradientMail."""

import importlib
import sys
from dataclasses import dataclass, replace

STEP_SAMPLES, EPOCH_STEPS = 4, 10
SAVE_EVERY, SWITCH_STEP = 4, 5
"""When the script's own callbacks save, and when they change the training; that is before any late machine joins."""
NEVER_BETTER = 1e3
"""No score improves by this, so early stopping and a plateau come at the same step in every run."""


@dataclass(frozen=True)
class Script:
    """``evaluate`` and ``save`` are intervals in steps; ``EPOCH_STEPS`` stands for the trainer's setting for epochs."""

    trainer: str = "hf"
    data: str = "list"
    epochs: int = 3
    accumulate: int = 1
    optimizer: str = "SGD"
    schedule: str = "constant"
    evaluate: int = 0
    save: int = 0
    features: tuple[str, ...] = ()
    trainings: int = 1
    ranks: int = 1
    has_checkpoint: bool = False
    """Whether a stock run has crashed in its second epoch, on the disk of the machine ``first`` only."""
    late_ranks: int = 0
    """The processes of the late machine, if they differ."""
    drop_last: bool = False
    dated: bool = False
    """Whether the samples contain the date of a chat template. The late machine lives on the next day."""
    combined: str = ""
    """The mode in which Lightning combines the loader with a second one."""
    counted: bool = False
    """Whether Lightning's stream has one epoch's samples, and the trainer has ``max_epochs``."""
    counts_batches: bool = False
    """Whether the Accelerate loop has a progress bar and counts batches, unlike those of diffusers."""
    has_cli: bool = False
    """Whether ``LightningCLI`` makes the trainer. It saves its configuration, and refuses to overwrite one."""
    is_noisy: bool = False
    """Whether the model has dropout, and the samples of a list are augmented."""
    shape: str = "epochs"
    """A plain loop goes by "epochs", is a "while" over its loader, or "draws" its batches itself."""
    tool: str = "torch"
    """That of a plain loop: "torch", "fabric" or "mlx"."""
    logs: int = 0
    """The interval at which a plain loop prints."""
    base_model: int = 0
    tuning: float = 1.0
    """A factor on the initial weights, which stands for a fine-tuned relative of the base model."""
    dataset: int = 0
    rate: float = 0.01
    output_dir: str = "./"

    @property
    def program(self) -> str:
        return f"from tests.generated.script import Script; {self!r}.read_options().run()"

    @property
    def steps(self) -> int:
        return self.epochs * EPOCH_STEPS

    @property
    def batch_size(self) -> int:
        return STEP_SAMPLES // self.accumulate

    @property
    def samples(self) -> int:
        return (EPOCH_STEPS * STEP_SAMPLES + (self.data == "ragged") * (1 if self.drop_last else -1)) * self.ranks

    def compute_rate(self, step: int) -> float:
        return self.rate * (1 - 0.9 * step / self.steps)

    def read_options(self) -> "Script":
        given = {flag.removeprefix("--"): text for flag, text in zip(sys.argv[1::2], sys.argv[2::2], strict=True)}
        return replace(self, **{name: type(getattr(self, name))(text) for name, text in given.items()})

    def run(self) -> None:
        module = importlib.import_module(f"tests.generated.{self.trainer}_script")
        for number in range(self.trainings):
            module.train(self, f"{self.output_dir.removeprefix('./')}out-{'ab'[number]}", number)
