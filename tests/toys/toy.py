"""The options of the toy training on one node."""

import math
import os
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal


@dataclass(frozen=True)
class Toy:
    """A step or an interval of 0 means never."""

    plugin: str
    folder: str
    name: str

    # The run
    has_run: bool = True  # otherwise the script has none of our lines
    is_compiled: bool = True  # then mlx-lm's batches are recorded only through our lines
    split_work: bool | None = True
    min_nodes: int = 1
    founders: Sequence[str] = ()  # the nodes that begin the job together, with this one
    lease: float = 120.0
    tokens: int = 0  # of a sample, if the node counts them
    run_options: Mapping[str, Any] = field(default_factory=dict)

    # Data
    samples: int = 40
    batch: int = 4
    accumulate: int = 1
    epochs: int = 3
    max_steps: int = 0  # instead of epochs
    workers: int = 0
    data: Literal["same", "reordered", "own", "augmented"] = "same"
    fold: int = 0  # each has other samples
    folds: int = 1
    is_shuffled: bool = True
    drop_last: bool = False
    stream: bool = False
    shards: int = 0  # of a stream of `datasets`
    packs: int = 0  # batches into which a sampler packs the samples
    overestimates_packs: bool = False

    # Model and optimizer
    seed: int | None = None  # by default, each process has its own
    dropout: bool = False
    draws_noise: bool = False
    has_uneven_loss: bool = False
    nan_sample: int | None = None
    has_buffers: bool = False  # Lightning
    rate: float = 0.1
    schedule: Literal["linear", "constant", "plateau", "trainer"] = "linear"  # the last has the trainer's length
    divides_schedule: bool = False  # Lightning: the script divides that length by its number of processes
    schedule_interval: Literal["step", "epoch"] = "step"  # Lightning
    adam: bool = False
    overflows: int = 0  # steps until the loss scale fits fp16
    manual_optimizers: int = 0  # which Lightning's module steps itself

    # Evaluations and checkpoints. `Node.evaluate` explains the metrics.
    every: int = 10  # steps between evaluations
    save_every: int = 30
    by_epoch: bool = False  # instead of these two
    log_every: int = 10
    evaluates_first: bool = False  # Trainer
    has_second_held_out: bool = False  # Trainer
    monitor: Literal["", "score", "sum"] = ""
    mode: Literal["min", "max"] = "min"
    best_step: int = 0
    score_noise: float = 0.0  # of this node's validations
    kept_checkpoints: int | None = None
    saves_newest: bool = False  # Lightning, beside the best ones
    loads_best: bool = False
    patience: int = 0
    resumes: bool = False  # if it has a checkpoint
    start_step: int | None = None  # of a plain loop's checkpoint
    output_name: str = ""  # by default, the node's
    hub: str = ""  # the URL to which the Trainer pushes

    # The script's own code
    loop: Literal["scheduled", "deciding", "awaiting", "pausing", "resuming"] = "scheduled"  # in `plain_training.py`
    method: Literal["GRPO", "RLOO"] = "GRPO"  # in `trl_training.py`
    trainer_options: Mapping[str, Any] = field(default_factory=dict)
    hooks: Sequence[str] = ("Progress",)  # classes in the trainer's file of hooks
    average: Literal["", "swapped", "inside", "swa"] = ""  # swapped in for evaluations, or inside the model
    leaves_at: int = 0
    unfreezes_at: int = 0  # in a hook
    unfreezes_inside_at: int = 0  # in the training step
    prunes: bool = False  # while the scored model is loaded
    moves_evaluation: bool = False  # Trainer: the first one comes a step sooner
    keeps_state: bool = False  # in Lightning's validation_step
    has_backbone: bool = False  # which Lightning's own callback gives to the optimizer

    # The machine
    ranks: int = 1
    batch_seconds: float = 0.0
    evaluation_seconds: float = 0.0
    joins_after: tuple[str, int, str] | None = None  # another node has recorded so many events of a kind
    is_slow_without: str = ""  # another node, for which it leaves steps until that has trained a batch
    trouble: Literal["", "crash", "crash in evaluation", "sigterm", "hang", "slow", "pause", "swap"] = ""
    trouble_after: int = 0  # batches
    trouble_seconds: float = 600.0

    @property
    def rank(self) -> int:
        return int(os.environ.get("RANK", 0))

    @property
    def epoch_steps(self) -> int:
        return self.packs or math.ceil(self.samples / (self.batch * self.ranks * self.accumulate))

    @property
    def steps(self) -> int:
        return self.max_steps or self.epochs * self.epoch_steps

    @property
    def counts_steps(self) -> bool:
        """Whether the trainer is given steps instead of epochs."""
        return self.stream or self.max_steps > 0

    @property
    def output(self) -> Path:
        return Path(self.folder, self.output_name or self.name)

    @property
    def exit_code(self) -> int:
        if self.trouble.startswith("crash"):
            return -signal.SIGKILL
        return 128 + signal.SIGTERM if self.trouble == "sigterm" else 0

    def compute_linear_rate(self, step: Any) -> Any:
        return self.rate * (1 - step / self.steps)
