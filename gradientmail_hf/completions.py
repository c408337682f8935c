"""Keeps TRL's generating trainers, such as GRPO, in step with the job. They go by counters of their own."""

import math

from transformers import Trainer

from gradientmail_core import RunMismatch
from gradientmail_core.plugin import JobLoop, StepShape
from gradientmail_hf.internals import BATCH_COUNT, COMPLETIONS, GENERATOR_STEP


def count_served_batches(trainer: Trainer) -> int:
    """Return how many batches one generation serves."""
    args = trainer.args
    usual = args.gradient_accumulation_steps if hasattr(trainer, COMPLETIONS) else 1
    parts = getattr(args, "steps_per_generation", None) or usual
    return parts * int(getattr(args, "num_iterations", 1))


def count_block_steps(trainer: Trainer) -> int:
    """Return after how many steps a generation begins with a step again."""
    served = count_served_batches(trainer)
    return served // math.gcd(served, trainer.args.gradient_accumulation_steps)


def outdate_generator(trainer: Trainer) -> None:
    """Let vLLM load the weights before it next generates. A merge can change them while the counter stands still."""
    if hasattr(trainer, GENERATOR_STEP):
        setattr(trainer, GENERATOR_STEP, -1)


class Completions:
    """The completions of a ``trainer``. If they serve several steps, those are a block of ``steps``."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer, self.steps, self._next = trainer, count_block_steps(trainer), -1

    def check(self, job: JobLoop, shape: StepShape) -> None:
        """Raise :class:`RunMismatch` if the first machine has other blocks."""
        own = f"steps of {shape}, and completions for {count_served_batches(self._trainer)} batches"
        if self.steps > 1 and (first := job.shared.data.agree("completions", own)) != own:
            raise RunMismatch(
                f"This job has {first!s:.200}. This machine has {own}.",
                "Completions that serve several steps need the first machine's numbers. CUDA_VISIBLE_DEVICES chooses "
                "the GPUs.",
            )

    def begin_step(self, number: int, epoch_steps: int) -> None:
        """Prepare the job's step ``number``. The rest of another node's block is generated again, as after resuming."""
        outdate_generator(trainer := self._trainer)
        if self.steps > 1 and number != self._next:
            step = number % epoch_steps if epoch_steps else number
            setattr(trainer, BATCH_COUNT, step * trainer.args.gradient_accumulation_steps)
            setattr(trainer, COMPLETIONS, None)
        self._next = number + 1
