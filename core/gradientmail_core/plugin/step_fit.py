"""Gives a trainer the step size of the first machine that ran the same command, before it builds its schedule.

Special cases (Data):

* The batch size isn't adapted to other numbers of GPUs in your own loop, or after ``trainer.add_callback(...)`` without
  ``gradientmail run``. Nor is it for a stream in GRPO and RLOO, or in Lightning on several GPUs without
  ``split_dataset_by_node``. Lightning's manual optimization can only take smaller batches.
* A number of GPUs inside your own schedule's lambda isn't noticed.
* If an epoch's short last step doesn't divide evenly among the GPUs, samples in the smaller batches get more weight, or
  are computed on several GPUs. Padding samples and Lightning's shuffling on several GPUs apply to all machines in the
  epochs whose order that machine draws.
* Lightning's validation between two accumulated batches moves behind the optimizer step on a machine with another
  accumulation.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace

from gradientmail_core.errors import ConfigurationError, RunMismatch, SchemaMismatch
from gradientmail_core.plugin.options import TrainerOptions
from gradientmail_core.protocol.step_shape import StepShape, make_step_mismatch
from gradientmail_core.session.driver.early_agreement import EarlyAgreement
from gradientmail_core.session.trainings.command_history import name_history
from gradientmail_core.session.trainings.lead_training import wait_for_next_training


class StepFit:
    """Chooses the batch size and accumulation with which this machine makes the same steps as the job's first one.

    Machines may have different numbers of GPUs, but an optimizer step must use as many samples on all of them. A plugin
    calls :meth:`choose` before it joins the run, and joins within :meth:`joining`.

    Args:
        options: The plugin's options, which say how to reach the mailbox.
        run_on_rank_zero: Calls a function on rank 0, and returns its result on all ranks.

    Attributes:
        given: The step that the script's settings make on this machine.
        own: The step with which this machine trains.
        job: The step of the machine that came first.
    """

    def __init__(self, options: TrainerOptions, run_on_rank_zero: Callable[[Callable[[], object]], object]) -> None:
        connection = options.run_connection
        self._agreement = EarlyAgreement(options.mailbox, connection.secret, encrypt=connection.encrypt)
        self._history = name_history(options.mailbox, options.fixed_name)
        self._ask_first = run_on_rank_zero
        self.given = StepShape()
        self.own = StepShape()
        self.job = StepShape()

    def agree(self, subject: str, settings: object, proposal: object) -> object:
        """Propose a JSON value, and return the one that the first machine has proposed. All processes call this.

        Machines agree with each other if they pass the same ``subject`` and ``settings``. A host lets the user's
        computer come first.
        """

        def agree() -> object:
            wait_for_next_training(self._history)
            return self._agreement.agree(subject, settings, proposal)

        return self._ask_first(agree)

    def choose(
        self,
        given: StepShape,
        data: object,
        *,
        accumulates: bool = True,
        is_limited: bool = False,
        counts: object = None,
    ) -> dict[str, int]:
        """Agree with the other machines on the job's step, and set ``given``, ``own`` and ``job``.

        All processes call this.

        Args:
            given: The step that the script's settings make on this machine.
            data: A JSON value that tells this training from others in the mailbox, such as the dataset's size.
            accumulates: Whether the trainer's gradient accumulation may be changed.
            is_limited: Whether an epoch is limited to a number of batches. Its length then says nothing about the data.
            counts: The script's settings that count steps, such as ``max_steps``, by name.

        Returns:
            The ``counts`` of the first machine.

        Raises:
            RunMismatch: No batch size and accumulation make the job's step on this machine.
        """
        # The same command on another number of processes takes the step of the machine that ran it first.
        stored = self.agree("command", [data, given.batch, given.accumulate], asdict(given) | {"counts": counts})
        first = StepShape.parse(stored)
        job = given
        if first.processes != given.processes:
            batches = given.epoch_batches * given.processes // first.processes
            is_near = abs(batches - first.epoch_batches) <= given.batches + 1
            job = first if is_near or is_limited else replace(first, epoch_batches=batches)

        # With other commands for the same step, drop_last or padding may still change an epoch by one step.
        first = StepShape.parse(self.agree("size", [data, job.size, job.rounds], asdict(job)))
        if first != job and abs(first.epoch_steps - job.epoch_steps) == 1:
            job = first

        if (own := given.fit(job, accumulates=accumulates)) is None:
            if accumulates:
                raise make_step_mismatch(given, job)
            batch, remainder = divmod(job.size, given.batches)
            raise make_step_mismatch(
                given, job, "It can't accumulate.", None if remainder else replace(given, batch=batch)
            )
        self.given = given
        self.own = own
        self.job = replace(job, closes_gaps=given.closes_gaps)

        match stored:
            case {"counts": dict(first_counts)}:
                return {name: count for name, count in first_counts.items() if type(count) is int}
        return {}

    @contextmanager
    def joining(self) -> Iterator[None]:
        """Withdraw this machine's proposed steps if the run refuses it in this context, so that nobody adopts them."""
        try:
            yield
        except (ConfigurationError, RunMismatch, SchemaMismatch):
            self._agreement.withdraw()
            raise
