"""Gives a ``Trainer`` the logs, the counts of tokens and operations, and the summary of its whole job."""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple

import torch
from transformers import PrinterCallback, ProgressCallback, Trainer, TrainerCallback, TrainerControl
from transformers.trainer_callback import ExportableState

from gradientmail_core.plugin import END, METRIC_PREFIX, Entry, SharedLog, Value, is_amount, is_storable
from gradientmail_core.plugin.torch import LateCopy, find_tracker_run, replacing
from gradientmail_hf.internals import TRAINED_TOKENS, restart_token_speed
from gradientmail_hf.script_hooks import find_loggers, is_script_logger

_TRAINING: Final = "Trainer "
_EVALUATION: Final = "Trainer's evaluation "
"""The beginnings of the labels. The name of a log's first value follows."""
_TRAINING_LOG: Final = f"{_TRAINING}loss"
_COUNTERS: Final = ("epoch", "num_tokens", "num_input_tokens_seen", "train_runtime")
"""These logs count from the start, so a curve of their means would say nothing."""

# The names of the job's totals.
_LOSS: Final = "loss"
_FLOS: Final = "flos"
_INPUT_TOKENS: Final = "input tokens"
_TRL_TOKENS: Final = "TRL's tokens"

Event = Callable[[dict[str, Any]], object]
"""Passes logs to the callbacks that the trainer's handler has at that moment."""


class _UncountedStep(NamedTuple):
    """A step whose amounts wait for the GPU, because reading them at once would hold up the next step.

    Attributes:
        amounts: What the step adds to the job's totals, as far as the host knows it.
        late_amounts: The step's loss, and with several processes also their operations.
    """

    number: int
    amounts: Mapping[str, float]
    late_amounts: LateCopy


class TrainerLog(SharedLog):
    """Replaces what a ``Trainer`` logs and counts with the numbers of its job.

    The trainer logs at every step at which one machine would. Its log history gets this node's values at once, and the
    job's entry replaces them. Trackers and the console only get that entry. The results of evaluations are the same on
    all nodes already, so only a tracker run that other nodes may write to waits for their entries.

    Args:
        samples: The size of the training data; 0 if it is unknown.
    """

    def __init__(self, trainer: Trainer, samples: int) -> None:
        super().__init__(trainer.state.global_step)
        self._trainer = trainer
        self._samples = samples
        self.repeats_results = False
        """Whether the script's own callbacks get the results of other nodes' evaluations, too."""
        self._evaluations: list[Entry] = []
        self._joined_at = self.resumed_at
        self._step_number = 0
        self._before_step: Mapping[str, float] = {}
        self._after_step: Mapping[str, float] = {}
        """The trainer's totals before and after this node's last step."""
        self._uncounted: deque[_UncountedStep] = deque()
        self._last_log: Mapping[str, Value] = {}
        self._last_total_names: Mapping[str, str] = {}
        self._is_following = False
        self._is_replaying = False
        self._requests = TrainerControl()
        """What callbacks have asked for when they got an entry, between two steps."""
        self._ended_trackers: set[str] = set()
        """The tracker runs to which this node writes the summary."""

    # -- totals --------------------------------------------------------------------------------------------

    def read_totals(self) -> dict[str, float]:
        """Return the counts that a checkpoint has. The operations lack those since the trainer's last log."""
        state = self._trainer.state
        return {_FLOS: state.total_flos, _INPUT_TOKENS: state.num_input_tokens_seen}

    def skip_to(self, position: int) -> None:
        """Set the trainer's counts to the job's, when it jumps to ``position`` before its first step."""
        self._joined_at = position
        if not self.is_own(position):
            self._set_totals(position)
            restart_token_speed(self._trainer)

    def follow_step(self, position: int) -> None:
        """Set the trainer's counts to the job's, after a step of another node."""
        self._is_following = True
        self._set_totals(position)

    def begin_own_step(self, number: int, position: int) -> None:
        """Set the trainer's counts to the job's before the step ``number``, which ends at ``position``."""
        self.begin_step()
        self._is_following = False
        if not self.is_own(position):
            self._set_totals(position - 1)
        self._step_number = number
        self._before_step = self._read_counters()

    def finish_own_step(self, loss: torch.Tensor | float) -> None:
        """Add this node's step to the job's totals. ``loss`` is that of this process. All processes call this."""
        trainer = self._trainer
        self._after_step = self._read_counters()
        amounts = {name: total - self._before_step[name] for name, total in self._after_step.items()}
        late_amounts = torch.as_tensor(loss).float().reshape(1)
        if (processes := trainer.args.world_size) > 1:  # the trainer has added up only the tokens of all
            own_loss = late_amounts.to(trainer.args.device) / processes
            own = torch.cat([own_loss, torch.full_like(own_loss, amounts[_FLOS])])
            late_amounts = trainer.accelerator.reduce(own, "sum")
        self._uncounted.append(_UncountedStep(self._step_number, amounts, LateCopy(late_amounts)))
        self._count_steps()

    def _count_steps(self, *, waits: bool = False) -> None:
        """Add this node's steps to the job's totals, as far as the GPU has finished them. With ``waits``, add all."""
        while self._uncounted and (waits or self._uncounted[0].late_amounts.has_arrived()):
            number, amounts, late_amounts = self._uncounted.popleft()
            if waits:
                late_amounts.wait()
            self.count([number], {**amounts, **dict(zip((_LOSS, _FLOS), late_amounts.values.tolist(), strict=False))})

    def _read_counters(self) -> dict[str, float]:
        """Return the numbers to which the trainer adds in each step, by the names of their totals."""
        trainer = self._trainer
        counters: dict[str, float] = {_FLOS: trainer.current_flos, _INPUT_TOKENS: trainer.state.num_input_tokens_seen}
        if isinstance(tokens := getattr(trainer, TRAINED_TOKENS, None), int):
            counters[_TRL_TOKENS] = tokens
        return counters

    def _set_totals(self, position: int) -> None:
        """Set the trainer's counts to those of the job after ``position`` steps, as far as these are known."""
        trainer = self._trainer
        totals = self.find_totals(position)
        if _FLOS in totals:
            trainer.state.total_flos = float(round(totals[_FLOS]))
            trainer.current_flos = 0
        if _INPUT_TOKENS in totals:
            trainer.state.num_input_tokens_seen = round(totals[_INPUT_TOKENS])
        if _TRL_TOKENS in totals and hasattr(trainer, TRAINED_TOKENS):
            setattr(trainer, TRAINED_TOKENS, round(totals[_TRL_TOKENS]))

    def hurry(self) -> None:
        """After the node's last step, report the counts of all its steps."""
        self._count_steps(waits=True)
        super().hurry()

    def conclude(self, position: int, *, is_last: bool, is_end: bool) -> None:
        """Give the trainer the remaining entries, and the job's final counts for its last checkpoint."""
        self._count_steps(waits=True)
        super().conclude(position, is_last=is_last, is_end=is_end)
        if not self.is_own(position):
            self._set_totals(position)

    # -- from the trainer ----------------------------------------------------------------------------------

    def pass_log(self, event: Event, logs: dict[str, Any], *, is_evaluation: bool) -> object:
        """Add the trainer's ``logs`` to the job's log, and give them to the callbacks that can't wait for its entry."""
        state = self._trainer.state
        position = state.global_step
        first_name = next((name for name in logs if name not in ("epoch", "step")), None)
        if self._is_replaying or first_name is None or not is_storable(_to_numbers(logs)):  # such as images
            return event(logs)

        series = (_EVALUATION if is_evaluation else _TRAINING) + first_name
        totals = self._find_total_names(logs)
        if series == _TRAINING_LOG and self._is_following:
            totals = {**self._last_total_names, **totals}
            self._complete(logs, totals)

        waiting: Sequence[TrainerCallback] = []
        if not self.is_direct(position):
            waiting = [*self._trackers.values()] if is_evaluation else find_loggers(self._trainer)
        control = self._pass_without(waiting, event, logs)

        values = _to_numbers(logs)  # a callback may have added some
        totals = {name: total for name, total in totals.items() if is_amount(values.get(name))}
        values.update({name: round(values[name]) for name in totals})
        if is_storable(values):
            self.add(position, series, values, totals)
            if series == _TRAINING_LOG:
                self._last_log = values
                self._last_total_names = totals
        return control

    def pick_curves(self, values: Mapping[str, Value]) -> dict[str, float]:
        """Return the trainer's own means in a log of the training, such as the loss and the reward."""
        if "loss" not in values:
            return {}
        names = (name for name in values if name not in _COUNTERS and not name.startswith(METRIC_PREFIX))
        return {name: value for name in names if is_amount(value := values[name])}

    def pass_summary(self, event: Event, logs: dict[str, Any]) -> object:
        """Put the job's numbers into the trainer's summary of the training, and give it to the callbacks."""
        end = self.end
        if end is None:  # the job continues without this node
            return event(logs)
        if not self.is_own(end.position):
            summary = self._summarize(end)
            logs.update(summary)
            for row in self._trainer.state.log_history[-1:]:
                row.update(summary)
        written = [callback for run, callback in self._trackers.items() if run not in self._ended_trackers]
        return self._pass_without(written, event, logs)

    def repeat_requests(self, control: TrainerControl) -> None:
        """At the end of a step, repeat the callbacks' requests to save or evaluate, which its beginning has cleared."""
        control.should_save |= self._requests.should_save
        control.should_evaluate |= self._requests.should_evaluate
        self._requests = TrainerControl()

    def _find_total_names(self, logs: Mapping[str, object]) -> dict[str, str]:
        """Return, for each logged value that equals one of the trainer's counts of tokens, the name of that total."""
        counts = {
            count: total
            for counters in (self._after_step, self._read_counters())
            for total, count in counters.items()
            if count and total != _FLOS
        }
        return {name: counts[value] for name, value in logs.items() if is_amount(value) and value in counts}

    def _complete(self, logs: dict[str, Any], totals: Mapping[str, str]) -> None:
        """After another node's step, add what only a trained step logs, from the last log, and update the totals."""
        counters = self._read_counters()
        missing = {name: value for name, value in self._last_log.items() if name not in logs}
        current = {name: counters[total] for name, total in totals.items()}
        for values in (logs, *self._trainer.state.log_history[-1:]):
            values.update(missing | current)

    def _summarize(self, end: Entry) -> dict[str, float]:
        """Return the summary's metrics for the job, computed as the trainer does for one machine."""
        args = self._trainer.args
        state = self._trainer.state
        steps = end.position - self.first_step
        if args.max_steps > 0 or not self._samples:
            samples = steps * args.train_batch_size * args.gradient_accumulation_steps * args.world_size
        else:
            samples = self._samples * args.num_train_epochs * steps / state.max_steps

        summary = {"total_flos": state.total_flos}
        if end.seconds and steps > 0:
            summary["train_runtime"] = end.seconds
            summary["train_samples_per_second"] = round(samples / end.seconds, 3)
            summary["train_steps_per_second"] = round(steps / end.seconds, 3)
        if end.position and (loss := self.find_totals(end.position).get(_LOSS)) is not None:
            summary["train_loss"] = loss / end.position
        return summary

    def _pass_without(self, left_out: Sequence[TrainerCallback], event: Event, logs: dict[str, Any]) -> object:
        """Give ``logs`` to the trainer's callbacks, except for those that are ``left_out``."""
        if not left_out:
            return event(logs)
        handler = self._trainer.callback_handler
        with replacing(handler, callbacks=[callback for callback in handler.callbacks if callback not in left_out]):
            return event(logs)

    # -- from the job --------------------------------------------------------------------------------------

    @cached_property
    def _trackers(self) -> dict[str, TrainerCallback]:
        """The callbacks that write to a known run of a tracker, by its digest. They have begun it before any log."""
        loggers = find_loggers(self._trainer) if self._trainer.state.is_world_process_zero else []
        runs = {find_tracker_run(callback, vars(callback).values()): callback for callback in loggers}
        return {run: callback for run, callback in runs.items() if run is not None}

    def list_trackers(self) -> list[str]:
        """Return the digests of the tracker runs that the trainer's callbacks write to."""
        return list(self._trackers)

    def write(self, tracker: str, entries: Sequence[Entry]) -> None:
        """Give entries of the training and of its evaluations to the callback that writes to this tracker run."""
        for entry in entries:
            if entry.label == END:
                self._ended_trackers.add(tracker)
            elif entry.label.startswith((_TRAINING, _EVALUATION)):
                self._replay(entry, [self._trackers[tracker]])

    def show(self, entries: Sequence[Entry]) -> None:
        """Put the entries into the log history, and give them to the loggers and the console."""
        entries = [entry for entry in entries if entry.label.startswith((_TRAINING, _EVALUATION))]
        self._evaluations += [entry for entry in entries if entry.label.startswith(_EVALUATION)]
        history = self._trainer.state.log_history
        history[:] = _insert_entries(history, [entry for entry in entries if entry.label.startswith(_TRAINING)])
        _update_counts(history, self._evaluations)

        loggers = [callback for callback in find_loggers(self._trainer) if callback not in self._trackers.values()]
        for entry in entries:
            self._replay(entry, [callback for callback in loggers if self._lacks(callback, entry)])

    def _lacks(self, callback: TrainerCallback, entry: Entry) -> bool:
        """Return whether a logger should get an entry, and doesn't get its values in another way."""
        is_past = self._joined_at > 0 and entry.position <= self._joined_at
        if is_past and isinstance(callback, PrinterCallback | ProgressCallback | ExportableState):
            return False  # the console begins at the join, and the run restores a callback's state
        is_own = is_script_logger(callback)
        if is_own and self.resumed_at > 0 and entry.position <= self.resumed_at:  # it may append to a file
            return False
        # The job repeats earlier evaluations for all but the script's own callbacks.
        return entry.label.startswith(_TRAINING) or (is_past and is_own and not self.repeats_results)

    def _replay(self, entry: Entry, callbacks: list[TrainerCallback]) -> None:
        """Call ``on_log`` of the ``callbacks`` with an entry, while the trainer's counters show its step."""
        trainer = self._trainer
        state = trainer.state
        handler: Any = trainer.callback_handler
        control = self._requests if entry.position > self._joined_at else TrainerControl()
        epoch = entry.values.get("epoch")
        with (
            replacing(self, _is_replaying=True),
            replacing(state, global_step=entry.position, epoch=epoch if is_amount(epoch) else state.epoch),
            replacing(handler, callbacks=callbacks),
        ):
            handler.call_event("on_log", trainer.args, state, control, logs=dict(entry.values))
        trainer.control.should_training_stop |= self._requests.should_training_stop


def _insert_entries(history: Sequence[dict[str, Any]], entries: Sequence[Entry]) -> list[dict[str, Any]]:
    """Return a log history with the entries in place of this node's rows for them, sorted by step."""
    replaced = {(entry.position, entry.label) for entry in entries}

    def is_replaced(row: Mapping[str, Any]) -> bool:
        # A checkpoint sorts the names of a row, so any may have been the first.
        names = ["loss"] if "loss" in row else row
        return any((row.get("step"), f"{_TRAINING}{name}") in replaced for name in names)

    rows = [{**entry.values, "step": entry.position} for entry in entries]
    rows += [row for row in history if not is_replaced(row)]
    return sorted(rows, key=lambda row: (row.get("step", 0), "loss" not in row))  # the Trainer logs, then evaluates


def _update_counts(history: Sequence[dict[str, Any]], evaluations: Sequence[Entry]) -> None:
    """Give the rows of evaluations the job's counts of tokens, which are their integers. The scores stay."""
    entries = {(entry.position, entry.label): entry for entry in evaluations}
    for row in history:
        for name in [] if "loss" in row else list(row):
            if (entry := entries.get((row.get("step", 0), f"{_EVALUATION}{name}"))) is not None:
                row.update({name: value for name, value in entry.values.items() if isinstance(value, int)})


def _to_numbers(logs: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of ``logs`` in which tensors and NumPy's values with one element are plain numbers."""
    return {
        name: value.item() if getattr(value, "shape", None) in ((), (1,)) else value for name, value in logs.items()
    }
