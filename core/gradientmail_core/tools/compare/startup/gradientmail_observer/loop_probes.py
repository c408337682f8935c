"""Tells the recorder what a hand-written loop trains: one over ``session.split``, or one with Accelerate."""

from __future__ import annotations

import functools
import importlib
import os
import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from .digests import digest_samples, digest_weights
from .hooks import around
from .recorder import Recorder


class UnsharedLoop:
    """Counts the optimizer steps of an Accelerate loop that runs without GradientMail.

    It starts from zero, because the script's own counter is unknown.

    Attributes:
        steps: The planned number of steps, which is unknown and so 0.
        position: The number of the step in progress.
        has_stepped: Whether the optimizer has stepped since the last backward pass, so that the next begins a step.
    """

    steps = 0

    def __init__(self, optimizer: object) -> None:
        self.optimizer = weakref.ref(optimizer)
        self.position = 0
        self.has_stepped = True


class LoopProbes:
    """Patches Accelerate and GradientMail's session to log the batches, losses and end of a hand-written loop.

    A batch is hashed when its loader yields it, and logged only once a gradient follows. :class:`OptimizerProbes`
    reports the gradients and steps. ``changes`` maps a module's name to the function that patches it.
    """

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._loop: Any = None
        self._model: object = None
        self._samples: list[int] | None = None
        self._has_session = False
        self._watches_copies = False
        self._split_pid = 0
        self._split_options: Mapping[str, Any] = {}
        self.changes: dict[str, Callable[[Any], None]] = {
            "accelerate.accelerator": self._watch_accelerator,
            "accelerate.data_loader": self._watch_prepared_loaders,
            "gradientmail_hf.accelerate": self._watch_shared_loop,
            "gradientmail_core.session.driver.data": self._watch_job_data,
            "gradientmail_core.session.loop.loop_state": self._watch_validations,
            "gradientmail_core.session.session": lambda module: self._watch_split(module.Session),
            "gradientmail_core.session.loop.unshared_data": self._watch_unshared_data,
            "gradientmail_core.session.participant": lambda module: self._watch_session(module.Participant),
        }

    @property
    def is_training(self) -> bool:
        """Whether the current training is a hand-written loop, and not a trainer's or none."""
        return self._loop is not None and self._recorder.model is self._model

    @property
    def is_idling(self) -> bool:
        """Whether a loop over ``session.split`` is in a step that trains nothing.

        That is another machine's step, or one after the job's end, which is taken back.
        """
        return getattr(self._loop, "_is_idling", False)

    @property
    def is_catching_up(self) -> bool:
        """Whether a loop over ``session.split`` is showing another step than the job's current one.

        It does so for one step, to pass through an epoch that is over, or to reach a validation or a checkpoint.
        """
        loop = self._loop
        if getattr(loop, "_loop", None) is None:
            return False
        if loop._loop.state.repeated is not None or loop.position != loop._driver.position:
            return True
        return bool(loop._has_epochs and loop.position > loop._epoch_end)

    @property
    def guesses_rate(self) -> bool:
        """Whether a loop's learning rate is only a guess, and so can't be compared.

        That is the case if a still run has moved a loop over ``session.split`` from the job's start before it knows how
        the script steps its schedulers.
        """
        if not self._recorder.orders.is_still or getattr(self._loop, "_loop", None) is None:
            return False
        followers = self._loop._loop.followers
        return followers.schedules is not None and followers._stepped is None

    def note_gradient(self, loss: object = None) -> None:
        """Log the loop's latest batch as trained unless it is logged already, and log the ``loss`` if one is given.

        Does nothing outside of a hand-written loop, or after the job's end.
        """
        if self.is_training and not self.is_idling:
            if self._samples is not None:
                if self.is_catching_up:  # with a shift that no step has, or two steps in a row could look like one
                    self._recorder.shift = self._recorder.shift or -1 - self._loop.steps
                self._recorder.note_samples(self._samples, self._loop.steps)
            self._samples = None
            self._recorder.note_loss(loss)

    def note_step(self) -> None:
        """Finish a loop's optimizer step: log its batch if that is still open, and reset a still run's seeds."""
        self.note_gradient()
        if self.is_training:
            self._recorder.seeds.reset()
        if isinstance(self._loop, UnsharedLoop):
            self._loop.has_stepped = True

    def _begin(self, loop: Any, model: object) -> None:
        """Log the start of a training, and take its step numbers from ``loop`` from now on."""
        self._loop = loop
        self._model = model
        start = None if isinstance(loop, UnsharedLoop) else loop.position
        job = getattr(loop, "_driver", loop)  # a plain loop shows an earlier step while it repeats its best epoch
        self._recorder.begin(model, lambda: job.position, start)

    def _end(self, *, is_early: bool = False) -> None:
        """Log the end of the current loop's training, and forget the loop.

        Args:
            is_early: The script has stopped it on purpose. Any other end before the last step may be followed by more.
        """
        is_unfinished = self._loop.position < self._loop.steps and not is_early  # as after an exception
        self._recorder.end(self._loop.position, is_early=is_early, may_continue=is_unfinished)
        self._loop = None
        self._model = None

    def _remember_batch(self, batch: object) -> object:
        """Keep the checksums of a batch that a loader has yielded, and return the batch. Ignores a trainer's batches.

        In a still run, this also seeds the random generators from the batch.
        """
        if self._recorder.model is None or self.is_training:
            self._samples = digest_samples(batch)
            self._recorder.seeds.reset(self._samples)
        return batch

    def _watch_job_data(self, module: Any) -> None:
        """Patch GradientMail's data loading, so that each batch of a shared job is hashed when it is read."""
        around(module.JobData, "_read_batch")(lambda original_fn, *args: self._remember_batch(original_fn(*args)))

    def _watch_validations(self, module: Any) -> None:
        """Patch a shared loop to log the checksums of the merged weights that it loads for the script's validation."""

        @around(module.LoopState, "hold")
        def hold(original_fn: Any, state: Any, step: int) -> None:
            original_fn(state, step)
            self._note_validation(step)

    def _note_validation(self, step: int) -> None:
        """Log the checksums of the weights that a loop validates after ``step``, unless they are held still."""
        if self.is_training and not self._recorder.orders.is_still:
            self._recorder.note("validated model", step=step, weights=digest_weights(self._model))

    def _watch_unshared_data(self, module: Any) -> None:
        """Patch the loader of a stock run to hash each batch, and to log validations and the end as a job would."""

        @around(module.UnsharedData, "__iter__")
        def read(original_fn: Any, loop: Any) -> Iterator[object]:
            if loop is not self._loop or loop._is_rereading:
                yield from original_fn(loop)
                return
            validates = any(map(self._split_options.get, ("best", "keep", "state")))
            every = self._split_options.get("every")
            for batch in original_fn(loop):
                yield self._remember_batch(batch)
                if every and loop.ends_step and loop.position % every == 0:
                    self._note_validation(loop.position)
            if validates and not every:
                self._note_validation(loop.position)
            if loop.position >= loop.steps and not loop._has_epochs:
                end(loop)

        @around(module.UnsharedData, "epochs")
        def epochs(original_fn: Any, loop: Any, *args: Any, **kwargs: Any) -> Iterator[int]:
            yield from original_fn(loop, *args, **kwargs)
            end(loop)

        @around(module.UnsharedData, "stop")
        def stop(original_fn: Any, loop: Any) -> None:
            original_fn(loop)
            end(loop)

        def end(loop: Any) -> None:
            if loop is self._loop and loop._evaluator is None:  # otherwise the script may still load its best model
                self._end(is_early=loop.is_stopped)

    def _end_at_exit(self) -> None:
        """Log the end of a stock run's loop that was left with a ``break``. A loader's forked worker logs nothing."""
        if _is_split_loop(self._loop) and os.getpid() == self._split_pid:
            self._end(is_early=self._loop.is_stopped)

    def _watch_prepared_loaders(self, module: Any) -> None:
        """Patch Accelerate's data loaders to hash each batch, and to log a possible end after an unshared epoch."""

        def read(original_fn: Any, loader: Any) -> Any:
            before = (self._loop, getattr(self._loop, "position", 0))
            try:
                yield from map(self._remember_batch, original_fn(loader))
            finally:  # any epoch may be the last, and the script may change the model right after it
                loop = self._loop
                if isinstance(loop, UnsharedLoop) and self.is_training and (loop, loop.position) != before:
                    self._recorder.note_end(loop.position, may_continue=True)

        around(module.DataLoaderShard, "__iter__")(read)
        around(module.DataLoaderDispatcher, "__iter__")(read)

    def _watch_accelerator(self, module: Any) -> None:
        """Patch ``Accelerator.backward`` to log batch and loss, and to count the steps of an unshared loop.

        In a still run, ``Accelerator.prepare`` also shrinks the initial weights.
        """
        recorder = self._recorder

        @around(module.Accelerator, "prepare")
        def prepare(original_fn: Any, accelerator: Any, *parts: Any, **options: Any) -> Any:
            recorder.weights.displace(*parts)
            return original_fn(accelerator, *parts, **options)

        @around(module.Accelerator, "backward")
        def backward(original_fn: Any, accelerator: Any, *args: Any, **options: Any) -> Any:
            has_no_trainer = recorder.model is None or self.is_training
            is_prepared = accelerator._optimizers and accelerator._dataloaders
            if has_no_trainer and is_prepared and not recorder.orders.is_shared and not self._has_session:
                self._count_unshared_step(accelerator)
            self.note_gradient(args[0] if args else options.get("loss"))
            with recorder.ignoring_losses():  # Accelerate scales it
                return original_fn(accelerator, *args, **options)

    def _count_unshared_step(self, accelerator: Any) -> None:
        """Advance an unshared Accelerate loop's step counter at the first backward pass after an optimizer step.

        The first call, or a new optimizer, begins a training.
        """
        if self.is_training and not hasattr(self._loop, "has_stepped"):  # the script has our lines
            return
        optimizer = accelerator._optimizers[-1]
        if not self.is_training or self._loop.optimizer() is not optimizer:
            self._begin(UnsharedLoop(optimizer), _join_models(accelerator))
        if self._loop.has_stepped:
            self._loop.position += 1
        self._loop.has_stepped = False

    def _watch_shared_loop(self, module: Any) -> None:
        """Patch GradientMail's loop for Accelerate to log the start and the end of its training."""

        @around(module.SharedLoop, "__iter__")
        def epochs(original_fn: Any, loop: Any) -> Any:
            self._begin(loop, _join_models(loop._accelerator))
            try:
                yield from original_fn(loop)
            finally:  # the script may break
                if self._loop is loop and (loop.position >= loop.steps or sys.exc_info()[0] is None):
                    self._end()

    def _watch_split(self, cls: type) -> None:
        """Patch ``Session``, so that a loop over its ``split`` logs its start, evaluations, early stop and end."""
        recorder = self._recorder
        self._watch_session(cls)

        @around(cls, "split")
        def split(original_fn: Any, session: Any, data: object, *args: Any, **kwargs: Any) -> Any:
            recorder.seeds.seed_passes(data)
            loop = original_fn(session, data, *args, **kwargs)
            self._split_options = kwargs
            self._split_pid = os.getpid()
            if session._has_run:
                self._begin(loop, getattr(loop._adapter, "module", session.model))
            else:  # only a session with a run closes itself when the program ends
                self._begin(loop, session._module)
                program_end = importlib.import_module("gradientmail_core.session.runtime.signals.program_end")
                program_end.call_at_exit(self._end_at_exit)
            recorder.note("loop")
            if not any(kwargs.get(name) for name in ("best", "keep", "state")):
                self._watch_copies()
                if recorder.orders.is_still:
                    recorder.note("loop without names", weights=digest_weights(self._model))

            def score(function: Any) -> Any:
                result = function()
                recorder.note_evaluation(loop.position, result if isinstance(result, Mapping) else {"loss": result})
                return result

            around(loop, "evaluate")(
                lambda original_fn, function, **options: original_fn(functools.partial(score, function), **options)
            )

            @around(loop, "stop")
            def stop(original_fn: Any) -> None:
                recorder.note("early stop")
                original_fn()

            return loop

    def _watch_copies(self) -> None:
        """In a stock run, patch PyTorch to log each ``state_dict`` that a loop takes, and each copy of its model."""
        if self._recorder.orders.is_shared or self._watches_copies or "torch" not in sys.modules:
            return
        self._watches_copies = True

        recorder = self._recorder

        @around(sys.modules["torch"].nn.Module, "state_dict")
        def take(original_fn: Any, *args: Any, **kwargs: Any) -> Any:
            if self.is_training and "destination" not in kwargs:  # which a module passes to its parts
                recorder.note("copy", step=recorder.find_step())
            return original_fn(*args, **kwargs)

        @around(sys.modules["torch"].nn.Module, "__setstate__")
        def copy(original_fn: Any, module: object, state: object) -> Any:
            if self.is_training and type(module) in (type(self._model), type(getattr(self._model, "module", None))):
                recorder.note("copy", step=recorder.find_step())
            return original_fn(module, state)

    def _watch_session(self, cls: type) -> None:
        """Patch ``Session`` or ``Participant``, so that closing one, or creating another, logs the end of a loop.

        In a still run, creating a session also shrinks the initial weights.
        """

        @around(cls, "__init__")
        def create(original_fn: Any, session: Any, model: object, **options: Any) -> None:
            if _is_split_loop(self._loop):  # a loop that breaks at its last step leaves its session open
                self._end()
            self._has_session = True
            self._recorder.may_step = True
            self._recorder.weights.displace(model)
            original_fn(session, model, **options)

        @around(cls, "close")
        def close(original_fn: Any, *args: Any, **kwargs: Any) -> None:
            loop = self._loop
            if not _is_split_loop(loop):
                return original_fn(*args, **kwargs)  # type: ignore[no-any-return]
            self._loop = None  # a session closes its participant
            original_fn(*args, **kwargs)
            self._loop = loop
            return self._end(is_early=loop.is_stopped)


def _is_split_loop(loop: object) -> bool:
    """Return whether ``loop`` is a loader from ``session.split``, and not None or an Accelerate loop."""
    return hasattr(loop, "is_stopped")


def _join_models(accelerator: Any) -> object:
    """Return all models that an ``Accelerator`` has prepared, as one ``ModuleList``."""
    return sys.modules["torch"].nn.ModuleList(accelerator._models)
