"""Lets trainers of PyTorch and MLX share one job, and tells the user what they do differently.

They share the steps and the model. Each framework has its own epochs and its own order of the data, and its nodes check
these among themselves. One framework makes the job's evaluations, because the other one couldn't read their results.

Special cases (mlx-lm):

* A job with both mlx-lm and PyTorch takes no streams, several loaders, plain loops or quantized base model. It also
  takes no adapter on a mixture of experts or a tied embedding, and no DoRA on an embedding.
* The defaults for LoRA differ: PEFT adapts ``q_proj`` and ``v_proj`` in all blocks of a Llama with a scale of 1, and
  mlx-lm all linear layers in the last 16 blocks with a scale of 20. mlx-lm's full fine-tuning freezes the embedding,
  the last norm and the head, so freeze them in PyTorch too.
* mlx-lm may not read the RoPE settings that transformers 5 has saved. In ``config.json``, copy the values under
  ``rope_parameters`` to ``rope_theta`` and ``rope_scaling``.
* mlx-lm's loss includes one padding token after each row. Of PyTorch's schedules, only those of transformers are
  compared with MLX's.
* MLX machines notice a PyTorch script's early stop late or not at all. No optimizer state passes between the
  frameworks, and a job that one has finished alone is a new training for the other.
"""

from dataclasses import asdict, replace
from functools import partial
from typing import Final, cast

from gradientmail_core.adapters.data.batch_source import BatchSource, Json
from gradientmail_core.adapters.data.same_samples import OWN_DATA
from gradientmail_core.adapters.data.same_tokens import count_missing_rows, parse_probes, probe_tokens
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import join_names
from gradientmail_core.membership.same_model import JOIN_ANYWAY
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.trainer_profile import (
    MLX,
    PYTORCH,
    TrainerProfile,
    can_compare_rates,
    compare_optimizers,
)
from gradientmail_core.session.driver.data import JobData
from gradientmail_core.session.driver.evaluator import Evaluator

_FIRST_TRAINER: Final = "trainer"
_EVALUATING_FRAMEWORK: Final = "evaluating-framework"


class JobFrameworks:
    """Lets a node join a job whose first trainer may use the other framework, PyTorch or MLX.

    Creating it reads the first trainer's description from the run, or stores this node's if there is none. All
    processes of the node call the methods in the same order.

    Args:
        own: The framework and optimizer settings of this node's trainer.

    Raises:
        RunMismatch: The other framework's trainer has other data or settings, or the run doesn't describe it.
    """

    def __init__(self, own: TrainerProfile, job: Job, source: BatchSource, data: JobData) -> None:
        self._own_profile = own
        self._data = data
        stored = data.look_up(_FIRST_TRAINER) or self._propose(job, source)
        self._first_profile = TrainerProfile.parse(stored)
        self._stored = cast("dict[str, Json]", stored)
        self._probes = parse_probes(self._stored.get("tokens"))
        """Some samples of the first trainer's dataset, as tokens to look for."""
        self._missing_rows: int | None = None
        """How many of these samples this node's dataset lacks; None if they weren't or can't be compared."""
        if self.is_mixed and data.compares_data:
            self._missing_rows = source.call_with_dataset(partial(count_missing_rows, self._probes))
        if self.is_mixed:
            self._check_recipe()

    def _check_recipe(self) -> None:
        """Raise :class:`RunMismatch` if the data or the optimizer differs from that of the other framework."""
        other = f"that of the job's machine with {self._first_profile.framework}"
        if self._missing_rows:
            raise RunMismatch(
                f"This machine's dataset differs from {other}: it lacks the tokens of {self._missing_rows:,} of "
                f"{len(self._probes):,} compared samples.",
                f"Check the files, the tokenizer and the chat template. If the mix is intended, pass {OWN_DATA}.",
            )
        differences = list(compare_optimizers(self._own_profile, self._first_profile))
        if differences and not self._data.allows_differences:
            raise RunMismatch(
                f"This machine's optimizer differs from {other} in {join_names(differences, len(differences))}.",
                f"Make them equal, or set {JOIN_ANYWAY}=1.",
            )

    @property
    def is_mixed(self) -> bool:
        """Whether the job's first trainer uses another framework than this node."""
        return self._own_profile.framework != self._first_profile.framework

    def choose_prefix(self) -> str:
        """Return the prefix of the names under which the nodes of this framework compare their data.

        It is empty for the framework of the job's first trainer.
        """
        return f"{self._own_profile.framework.lower()}-" if self.is_mixed else ""

    def translate(self, job: Job) -> Job:
        """Return this node's ``job`` as the run stores it: with the epoch length of the first trainer's framework.

        Raises:
            RunMismatch: Another node of this framework has another epoch length.
        """
        epoch_steps = self._stored.get("epoch_steps")
        if not self.is_mixed or not isinstance(epoch_steps, int):
            return job
        agreed = self._data.agree(f"steps-of-epoch-{job.samples}", job.epoch_steps)
        if agreed != job.epoch_steps:
            raise RunMismatch(
                f"An epoch has {job.epoch_steps:,} steps here, and {agreed!s:.20} on the job's other machines with "
                f"{self._own_profile.framework}.",
                "Start the same script on these machines. For a new run, use another mailbox.",
            )
        return replace(job, epoch_steps=max(epoch_steps, 0))

    def describe_differences(self) -> str:
        """Return the notice for a job with both frameworks, which says what differs and what can't be compared."""
        sentences = [
            f"This machine trains with {self._own_profile.framework}, and another machine of the job with "
            f"{self._first_profile.framework}. Each step is trained once."
        ]
        if self._data.compares_data:
            sentences.append(
                "The two frameworks draw their batches in different orders, so in an epoch some samples are trained "
                "twice, and others not at all."
            )
            if self._missing_rows is None:
                sentences.append("Their samples can't be compared, so check that both scripts have the same data.")
        if not can_compare_rates(self._own_profile, self._first_profile):
            sentences.append("The learning rates can't be compared, so check that both scripts have the same schedule.")
        return " ".join(sentences)

    def claim_evaluations(self, evaluator: Evaluator) -> bool:
        """Propose this node's framework for making the job's evaluations, and return whether it is the agreed one.

        The first proposal counts. But only PyTorch's trainers decide anything by evaluations, so MLX doesn't propose in
        a run that PyTorch has created.

        Raises:
            RunMismatch: The other framework makes them, and this script decides something by its evaluations.
        """
        if self._own_profile.framework == MLX and self._data.find_creator_framework() == PYTORCH:
            return False
        if self._data.agree(_EVALUATING_FRAMEWORK, self._own_profile.framework) == self._own_profile.framework:
            return True
        if evaluator.decides_by_metrics:
            raise RunMismatch(
                "This script chooses its best model, its rate or its end by evaluations, but machines with another "
                "framework make those of this job.",
                "Use another mailbox, and start this machine first, or give the other script no validation data.",
            )
        return False

    def _propose(self, job: Job, source: BatchSource) -> Json:
        """Offer this node's trainer as the job's first one, and return the description of the trainer that was first.

        Raises:
            RunMismatch: The job began with the other framework, and has no such description.
        """
        data = self._data
        if data.has_job() and (creator := data.find_creator_framework()) not in (None, self._own_profile.framework):
            if stored := data.look_up(_FIRST_TRAINER):  # it has begun just now
                return stored
            raise RunMismatch(
                f"This job began with {creator}, in an earlier release or in a loop without a trainer, so a machine "
                f"with {self._own_profile.framework} can't compare its training.",
                "Let a trainer with the job's own framework continue it first, or use another mailbox.",
            )
        tokens = source.call_with_dataset(probe_tokens) if data.compares_data else []
        return data.agree(
            _FIRST_TRAINER, asdict(self._own_profile) | {"epoch_steps": job.epoch_steps, "tokens": tokens}
        )
