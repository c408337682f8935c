"""Lets a ``Trainer`` train its share of a job (``split_work``).

The Trainer's loop over an epoch counts batches in local variables, so it can't jump. It is therefore called once for
each step of this node, as if that were a whole epoch. Before each call, the step counter and the schedule are moved to
where the job is. The Trainer then logs, evaluates and saves as usual.
"""

import inspect
from collections.abc import Iterable, Mapping, Sized
from typing import cast

from torch import Tensor
from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments

from gradientmail_core.adapters.data_loading.split_work_loader_order import count_dataset, find_ranks, open_loader
from gradientmail_core.adapters.torch_lr_schedules import TrainerSchedules
from gradientmail_core.job.position import Interval
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.session import Session
from gradientmail_core.session.node_session import NodeSession
from gradientmail_core.session.shared_job import SharedJob, on_leader_of
from gradientmail_hf.data import steps_per_epoch
from gradientmail_hf.trainer_access import Method, find_scheduler


class TrainerJob:
    """The job of a trainer that is about to train on ``loader``. Call :meth:`join` next."""

    def __init__(self, trainer: Trainer, loader: Iterable[object]) -> None:
        self._trainer, self._loader = trainer, loader
        state, scheduler = trainer.state, find_scheduler(trainer)
        epoch_steps = steps_per_epoch(loader, trainer.args.gradient_accumulation_steps)
        self._job = Job(state.max_steps, epoch_steps or 0, count_dataset(loader))
        # Schedules that depend on metrics are stepped after evaluations.
        stepped = [one for one in [scheduler] if one and "metrics" not in inspect.signature(one.step).parameters]

        def skip(start: int, stop: int) -> None:
            for one in stepped:
                for _ in range(start, stop):
                    one.step()

        self._schedules = TrainerSchedules(stepped, skip, state.global_step)
        self._shared: SharedJob | None = None
        self._earlier = StepSet.between(0, state.global_step)
        self._counted_steps = 0
        self._loss_before: Tensor | None = None

    def join(self, node: NodeSession[Session]) -> int:
        """Take part in the job of the node's run, and return how far that is."""
        args, state = self._trainer.args, self._trainer.state
        source = open_loader(
            self._loader,
            batches=len(cast(Sized, self._loader)) if self._job.epoch_steps else None,
            accumulate=args.gradient_accumulation_steps,
            steps=self._job.steps,
            ranks=find_ranks(args.world_size),
        )
        self._shared = SharedJob(
            on_leader_of(node),
            self._job,
            source,
            earlier=self._earlier,
            position=state.global_step,
            intervals=_find_intervals(args, state),
        )
        return self._shared.position

    def leave_stage(self, node: NodeSession[Session]) -> None:
        """Leave the run. The next :meth:`join` shares the steps that are left."""
        assert self._shared is not None
        self._earlier = self._shared.leave_stage(node)

    def begin(self) -> None:
        """Move the trainer to where the job is. If other nodes hold all remaining steps, wait for them."""
        assert self._shared is not None, "join comes first"
        self._shared.wait_for_step()
        self._move_to(self._shared.position)
        step = self._trainer.state.global_step
        vars(self._trainer).update(_globalstep_last_logged=step, _initial_global_step=step)

    def run_epoch(self, stock: Method, arguments: Mapping[str, object]) -> None:
        """Train until the job reaches the end of an epoch. ``stock`` is the Trainer's ``_run_epoch``."""
        trainer, handler = self._trainer, self._trainer.callback_handler
        assert self._shared is not None
        if not self._shared.wait_for_step():  # other nodes have finished a stage that began with this epoch
            self._move_to(self._job.steps)
            trainer.control.should_training_stop = True
            return
        end_epoch, has_ended = handler.on_epoch_end, False
        checkpoint = (
            arguments.get("resume_from_checkpoint") if arguments["epoch"] == arguments["epochs_trained"] else None
        )

        def end_step(args: TrainingArguments, state: TrainerState, control: TrainerControl) -> TrainerControl:
            nonlocal has_ended
            is_epoch_end = self._counted_steps and state.global_step % (self._job.epoch_steps or self._job.steps) == 0
            has_ended = bool(is_epoch_end) or control.should_epoch_stop or control.should_training_stop
            return end_epoch(args, state, control) if has_ended else control

        vars(handler)["on_epoch_end"] = end_step
        try:
            if isinstance(checkpoint, str):
                trainer._load_rng_state(checkpoint)
            while not has_ended:
                batches = self._begin_step()
                one_step = {
                    "train_dataloader": batches,
                    "steps_in_epoch": len(batches),
                    "num_update_steps_per_epoch": 1,
                }
                stock(**{**arguments, **one_step, "resume_from_checkpoint": None})
        finally:
            del vars(handler)["on_epoch_end"]

    def _begin_step(self) -> list[object]:
        assert self._shared is not None
        before, batches = self._trainer.state.global_step, list(self._shared.begin_step().batches)
        self._schedules.begin_step(self._shared.position)
        self._move_counters(self._shared.position - 1)
        self._counted_steps, self._loss_before = self._shared.position - before, self._trainer._tr_loss.clone()
        return batches

    def finish_step(self) -> None:
        """Note that the session has counted the step. Call :meth:`wait_for_step` next."""
        assert self._shared is not None
        self._shared.finish_step()

    def wait_for_step(self, control: TrainerControl) -> None:
        """After the node's last step, wait for the job's end. If another step turns up, take back the trainer's end."""
        assert self._shared is not None and self._loss_before is not None
        trainer, expected = self._trainer, self._trainer.state.global_step
        self._shared.wait_for_step()
        position = self._shared.position
        if position < expected:
            control.should_training_stop = control.should_evaluate = control.should_save = False
        self._counted_steps += position - expected
        self._move_to(position)
        # The Trainer divides the sum of the losses by the steps on its counter.
        if self._counted_steps != 1:
            trainer._tr_loss += (trainer._tr_loss - self._loss_before) * (self._counted_steps - 1)

    def close(self) -> None:
        """Release the loader's workers."""
        if self._shared is not None:
            self._shared.close()

    def _move_to(self, position: int) -> None:
        self._schedules.move_to(position)
        self._move_counters(position)

    def _move_counters(self, position: int) -> None:
        state = self._trainer.state
        state.global_step, state.epoch = position, position / (self._job.epoch_steps or self._job.steps)


def _find_intervals(args: TrainingArguments, state: TrainerState) -> list[Interval]:
    settings = (
        (args.logging_strategy, state.logging_steps),
        (args.eval_strategy, state.eval_steps),
        (args.save_strategy, state.save_steps),
    )
    return [Interval(steps) for strategy, steps in settings if strategy == "steps" and steps]
