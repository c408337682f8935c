"""Logs what a process trains, and slows it down so that even a short training is really shared.

Each event is a line of JSON in the machine's ``events.jsonl``. These are the kinds:

* ``begin``, ``end``, ``early stop``: of a training.
* ``batch``, ``loss``, ``update``: a trained batch, its loss, and an optimizer step with its rates.
* ``overflow``: a step that fp16 has skipped. ``plateau``: a cut by ``ReduceLROnPlateau``.
* ``average``: an update of a moving average of the weights.
* ``evaluation``: metrics, and the checksums of the evaluated weights. ``validated model``: only the checksums.
* ``gradient``, ``gap``: in a still run, a step's gradient, and a step that was left out on purpose.
* ``loop``: the training is a loop over ``split``. ``loop without names``: in a still run, it names no state.
* ``copy``: in a stock run, such a loop has taken a copy of a model's weights.
* ``join``, ``merge``, ``freed``, ``warning``: the node has joined, a merge had several nodes, a job's claimed steps
  became free, or GradientMail has warned.
* ``process``: a Python process has started. ``server``: it connects to a vLLM server.
* ``call``, ``last call``: the late machine is due, or the last one.
* ``denial``: a write was denied. ``stop``: the script can't be compared.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from .digests import count_parameters, digest_samples, digest_tensors, digest_weights, list_shapes, split_batch
from .peak_memory import PeakMemory
from .seeds import Seeds
from .still_weights import StillWeights

RUNNING = "running"
"""A file in the machine's folder, which the comparison deletes when it ends the machine."""
ORDERS = "_GRADIENTMAIL_COMPARE"
"""The variable with a machine's :class:`Orders`, as JSON."""
EVENTS = "events.jsonl"
OUTPUT = "output.txt"
# Files that appear in the fleet's folder as the late machine is started, joins the run, and trains its first batch.
CALLED = "called"
JOINED = "joined"
STEPPED = "stepped"
STOPPED = "stopped"
"""Appears there when the machines have been told to leave the last steps to another one."""
SLOW_SECONDS = 0.5
"""The pause in each step of a machine that could otherwise use up the late machine's steps.

A full halt could withhold a merge that another machine needs.
"""
POLL_SECONDS = 0.05


class Orders(NamedTuple):
    """The instructions for the observer in one machine of a comparison. It gets them as JSON in a variable."""

    folder: str
    """The machine's folder for events and output, inside that of the fleet."""
    disk: str
    """Stands for the root directory, and holds the copy of ``original``."""
    original: str
    """The user's project folder."""
    parent: int
    """The process id of the comparison."""
    writable: list[str]
    """The folders that the machine may write to."""
    is_shared: bool
    """False for a stock run, which gets no hooks of the launcher."""
    pause: float
    """Seconds to sleep in each step, which leave the processor to the merges."""
    nodes: tuple[int, int] = (1, 1)
    """``min_nodes`` before and after the late machine is called."""
    calls_at: int = 0
    """The step at which this machine asks for the late one to be started. 0 for never."""
    counts_from_start: bool = False
    """Whether ``calls_at`` counts from the step at which a loop has resumed."""
    calls_in: int = 0
    """The number of trainings that the process ends before it asks for the late machine."""
    is_partner: bool = False
    """Whether this machine leaves that call to the first one, and only slows down until it is made."""
    is_replaced: bool = False
    """Whether this machine is stopped when it asks for the late one."""
    is_late: bool = False
    last_call_at: int = 0
    """The step at which this machine asks to be replaced by the last one. 0 for never."""
    last_call_in: int = 0
    """The number of trainings that the process ends before that."""
    drops_optimizers: bool = False
    """Whether older checkpoints may lose their optimizer's state, to save disk space."""
    is_still: bool = False
    """Whether the weights are held still, and the gradients are recorded."""
    leaves_gaps: bool = False
    """Whether it leaves some steps out, as if a partner had trained them."""


class Recorder:
    """Appends one process's training events to its machine's file, where ``gradientmail compare`` reads them.

    ``install`` creates one in each Python process of the command, and the patched library functions call it. It also
    pauses each step, and waits for the machine that starts late. The process exits at once if its machine has ended
    already.

    Attributes:
        model: The model in training, or None outside of a training.
        fleet: The folder that all machines of this run share.
        find_step: Returns the number of the step in progress.
    """

    def __init__(self, orders: Orders, on_begin: Callable[[], None]) -> None:
        self.orders = orders
        self.fleet = Path(orders.folder).parent
        self._on_begin = on_begin
        self.model: Any = None
        self.mlx_optimizers: dict[int, Any] = {}
        """Those that have stepped in this training, by ``id``. A file doesn't show which tensors are their state."""
        self.memory = PeakMemory()
        self.seeds = Seeds(orders.is_still, orders.is_shared)
        self.weights = StillWeights(orders.is_still)
        self.may_step = False
        """Whether a trainer, loop or session that can be shared has begun. No optimizer may step before."""
        self.shift = 0
        """How far the job's counter is ahead of the step whose batches are trained."""
        self._counts_losses = True
        self._start_step = 0
        self.find_step: Callable[[], int] = lambda: 0
        self._last_paused_step = 0, 0
        """With its shift, because the counter stands still while a machine trains steps that another has left."""
        self._ended_trainings = 0
        try:
            self._file = os.open(Path(orders.folder, EVENTS), os.O_WRONLY | os.O_APPEND)
            self.note("process", group=os.getpgrp())
            os.stat(Path(orders.folder, RUNNING))
        except FileNotFoundError:  # the machine has ended before it knew of this process, so nobody would kill it
            os._exit(1)

    def note(self, kind: str, **values: object) -> None:
        """Append an event with these values to the machine's file, together with the process's rank and the time."""
        rank = next((os.environ[name] for name in ("RANK", "LOCAL_RANK", "MLX_RANK") if name in os.environ), 0)
        event = {"kind": kind, "rank": max(int(rank), 0), "time": time.time(), **values}
        os.write(self._file, json.dumps(event).encode() + b"\n")

    def stop(self, reason: str) -> NoReturn:
        """Log why the script can't be compared, and exit the process at once. The comparison then shows ``reason``."""
        self.note("stop", reason=reason)
        os._exit(1)  # the script could catch an exception

    def begin(self, model: object, find_step: Callable[[], int], start: int | None = 0) -> None:
        """Log the start of a training of ``model``.

        Args:
            find_step: Returns the number of the step in progress.
            start: The step at which a loop has resumed, or None if that is unknown.
        """
        import fcntl

        fcntl.flock(self._file, fcntl.LOCK_SH)  # shows that this process runs, even if its parent has ended
        self.model = model
        self.find_step = find_step
        self._on_begin()
        self.may_step = True
        self._start_step = (start or 0) if self.orders.counts_from_start else 0
        self.seeds.begin_training()
        self.weights.begin_training()
        self.note("begin", parameters=count_parameters(model), shapes=list_shapes(model), start=start)

    def note_batch(self, batch: object, planned: float, loaders: object = None) -> None:
        """Log a batch that a trainer is about to train, as :meth:`note_samples` does, which may sleep.

        In a still run, this also seeds the random generators from the batch.

        Args:
            planned: The number of steps of the whole training, or 0 if it is unknown.
            loaders: Lightning's data loaders, if the batch combines several.
        """
        samples = [checksum for part in split_batch(batch, loaders) for checksum in digest_samples(part)]
        self.note_samples(samples, planned)
        self.seeds.reset(samples)

    def note_samples(self, samples: list[int], planned: float) -> None:
        """Log a batch by the checksums of its samples, and sleep briefly if it is the first of its step.

        It may first block until the machine that starts late has joined.

        Args:
            planned: The number of steps of the whole training, or 0 if it is unknown.
        """
        step = self.find_step()
        self._wait_for_late_machine(step)
        self._call_last_machine(step)
        self.note("batch", step=step, shift=self.shift, samples=samples, planned=planned)
        if (step, self.shift) != self._last_paused_step:
            self._last_paused_step = step, self.shift
            self.memory.measure()
            time.sleep(SLOW_SECONDS if self._is_ahead(step) else self.orders.pause)

    def note_gradient(self, values: Mapping[str, object]) -> None:
        """Log a ``gradient`` event with the description that :class:`StillWeights` has made."""
        self.note("gradient", **values)

    @contextlib.contextmanager
    def ignoring_losses(self) -> Iterator[None]:
        """Make :meth:`note_loss` do nothing within this context."""
        self._counts_losses = False
        try:
            yield
        finally:
            self._counts_losses = True

    def note_loss(self, loss: Any) -> None:
        """Log a training loss, given as a scalar or as a mapping with the key ``"loss"``. Anything else is ignored."""
        if not self._counts_losses:
            return
        for value in find_numbers({"": loss.get("loss") if isinstance(loss, Mapping) else loss}).values():
            printed_bytes = os.path.getsize(Path(self.orders.folder, OUTPUT))
            self.note("loss", step=self.find_step(), loss=value, printed_bytes=printed_bytes)

    def note_evaluation(self, step: int, metrics: Mapping[str, Any], weights: list[int] | None = None) -> None:
        """Log an evaluation's numeric metrics, and the checksums of its ``weights``: by default, the model's now."""
        weights = weights or digest_weights(self.model)
        self.note("evaluation", step=step, metrics=find_numbers(metrics), weights=weights)

    def end(self, step: int, best: Mapping[str, Any] | None = None, **values: bool) -> None:
        """Log the end of the current training at ``step``, and forget its model.

        Args:
            best: The scores that the trainer claims for its best files or folders. The key "" is the model itself.
            values: ``is_early`` and ``may_continue``, for :meth:`note_end`.
        """
        scores = find_numbers(best or {})
        cwd = self.orders.disk + self.orders.original
        scores = {path and os.path.relpath(path, cwd): score for path, score in scores.items()}
        self.note_end(step, best=scores, **values)
        self.model = None
        self.mlx_optimizers.clear()
        self._ended_trainings += 1
        self.seeds.reset()  # for the next model

    def note_end(self, step: int, **values: object) -> None:
        """Log an ``end`` event with the peak memory and, except in a still run, the checksums of the weights.

        The recorder stays in its training. Pass ``may_continue=True`` if a later end may replace this one.
        """
        values = {"is_early": False, "best": {}, "may_continue": False, **values, **self.memory.measure()}
        values["optimizer_state"] = digest_tensors([optimizer.state for optimizer in self.mlx_optimizers.values()])
        self.note("end", step=step, weights=[] if self.orders.is_still else digest_weights(self.model), **values)

    def _wait_for_late_machine(self, step: int) -> None:
        """Before a batch, coordinate with the machine that starts late.

        At its ordered step, the first machine asks for the late one, and waits for the comparison's answer. From then
        on, machines that stay block until the late one has joined. The late one marks that it trains.
        """
        if self.orders.is_late:
            (self.fleet / STEPPED).touch()
        if self._is_call_due(step) and not self.orders.is_partner:
            self.note("call")
            self._wait_for(CALLED)
        if (self.fleet / CALLED).exists() and not self.orders.is_replaced and not self.orders.is_late:
            self._wait_for(JOINED)

    def _is_call_due(self, step: int) -> bool:
        """Return whether the job has reached the late machine's step, and that machine hasn't been called yet."""
        has_reached_step = 0 < self.orders.calls_at <= step - self._start_step
        is_in_training = self._ended_trainings >= self.orders.calls_in
        return has_reached_step and is_in_training and not (self.fleet / CALLED).exists()

    def _is_ahead(self, step: int) -> bool:
        """Return whether the late machine is still to be called, or has joined and not yet trained."""
        return self._is_call_due(step) or ((self.fleet / JOINED).exists() and not (self.fleet / STEPPED).exists())

    def _call_last_machine(self, step: int) -> None:
        """Before a batch near the end, ask for the last machine, and block until this one has been told to stop."""
        has_reached_step = 0 < self.orders.last_call_at <= step - self._start_step
        if has_reached_step and self._ended_trainings >= self.orders.last_call_in and (self.fleet / STEPPED).exists():
            self.note("last call")
            self._wait_for(STOPPED)

    def _wait_for(self, name: str) -> None:
        """Block until the file ``name`` exists in the fleet's folder. Raises if the comparison's process is gone."""
        while not (self.fleet / name).exists():
            os.kill(self.orders.parent, 0)  # raises if that was killed, and would never end this wait
            time.sleep(POLL_SECONDS)


def find_numbers(values: Mapping[str, Any]) -> dict[str, float]:
    """Return the entries of a mapping that can be converted to a single float, such as scalar tensors, as floats."""
    numbers = {}
    for name, value in values.items():
        with contextlib.suppress(TypeError, ValueError, RuntimeError):
            numbers[name] = float(value.item() if hasattr(value, "item") else value)
    return numbers
