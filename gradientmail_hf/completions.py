"""Keeps TRL's generating trainers, such as GRPO, in step with the job. They go by counters of their own.

Special cases (Hugging Face):

* With GRPO's ``num_iterations`` or ``steps_per_generation``, one machine trains all steps that use the same
  completions, and merges after them. All machines then need the same number of GPUs.
* vLLM gets the weights before the first generation of each step and each evaluation.
* The mean reward in ``gradientmail status`` is up to a minute old, and can lack the job's last step.
"""

import logging
import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from transformers import Trainer

from gradientmail_core import RunMismatch
from gradientmail_core.plugin import JobLoop, StepShape
from gradientmail_core.plugin.torch import replacing
from gradientmail_hf.internals import BATCH_COUNT, COMPLETIONS, GENERATOR_STEP

logger = logging.getLogger("gradientmail")

_FIRST_TRL_KEEPING_BASE: Final = (1, 20)
"""Older releases of TRL add the adapter to the base model for vLLM, and subtract it again."""


def count_served_batches(trainer: Trainer) -> int:
    """Return for how many training batches a TRL trainer uses the completions of one generation; 1 for others."""
    args = trainer.args
    default_batches = args.gradient_accumulation_steps if hasattr(trainer, COMPLETIONS) else 1
    batches_per_generation = getattr(args, "steps_per_generation", None) or default_batches
    return batches_per_generation * int(getattr(args, "num_iterations", 1))


def count_block_steps(trainer: Trainer) -> int:
    """Return how many consecutive optimizer steps share their generated completions; 1 if no two steps do.

    After that many steps, a generation and a step begin together again.
    """
    served = count_served_batches(trainer)
    return served // math.gcd(served, trainer.args.gradient_accumulation_steps)


def outdate_generator(trainer: Trainer) -> None:
    """Make TRL copy the weights to vLLM again before it next generates. Does nothing for other trainers.

    TRL copies them when ``global_step`` has changed, but a merge can change them while that stands still.
    """
    if hasattr(trainer, GENERATOR_STEP):
        setattr(trainer, GENERATOR_STEP, -1)


def warn_if_base_drifts(trainer: Trainer) -> None:
    """Warn if an old TRL leaves rounding errors in the frozen base model each time it copies an adapter to vLLM.

    Undoing them would take a copy of all weights.
    """
    trl = sys.modules.get("trl")
    if trl is None or "unsloth" in sys.modules:  # Unsloth gives vLLM only the adapter
        return
    if not (getattr(trainer, "use_vllm", False) and hasattr(trainer.model, "unmerge_adapter")):
        return
    if tuple(map(int, trl.__version__.split(".")[:2])) < _FIRST_TRL_KEEPING_BASE and trainer.is_world_process_zero():
        logger.warning(
            "GradientMail: TRL %s rounds the frozen base model each time it copies an adapter to vLLM, and differently "
            "on each machine. So only the adapters end equal, and a second training in this process may be refused. "
            "Install trl>=%d.%d.",
            trl.__version__,
            *_FIRST_TRL_KEEPING_BASE,
        )


class Completions:
    """Keeps a generating trainer of TRL, such as GRPO, from reusing completions for another node's prompts.

    Attributes:
        steps: How many consecutive optimizer steps share their completions (a *block*); 1 for most trainers.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self.steps = count_block_steps(trainer)
        self._next_step = -1

    def check(self, job: JobLoop, shape: StepShape) -> None:
        """Raise :class:`RunMismatch` if completions serve several steps, and the first machine has other settings."""
        if self.steps <= 1:
            return
        own = f"steps of {shape}, and completions for {count_served_batches(self._trainer)} batches"
        first = job.driver.data.agree("completions", own)
        if first != own:
            raise RunMismatch(
                f"This job has {first!s:.200}. This machine has {own}.",
                "Completions that serve several steps need the first machine's numbers. CUDA_VISIBLE_DEVICES chooses "
                "the GPUs.",
            )

    @contextmanager
    def training(self, number: int, epoch_steps: int) -> Iterator[None]:
        """Use this context around the job's step ``number``, so that it trains on completions for its own prompts.

        If completions serve several steps and this node hasn't trained the step before, they are generated again. vLLM
        always reloads the weights first. ``epoch_steps`` is the length of an epoch, or 0 if unknown.
        """
        trainer = self._trainer
        outdate_generator(trainer)
        has_jumped = number != self._next_step
        self._next_step = number + 1
        if self.steps == 1 or not has_jumped:
            yield
            return

        step = number % epoch_steps if epoch_steps else number
        setattr(trainer, BATCH_COUNT, step * trainer.args.gradient_accumulation_steps)
        setattr(trainer, COMPLETIONS, None)
        # Otherwise TRL 1.21 takes missing completions for a resume, and computes the count from global_step.
        with replacing(trainer.args, ignore_data_skip=True):
            yield
