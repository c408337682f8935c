"""Leads a hand-written loop to its run. It joins before it shows its data, so it may have to join again."""

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from gradientmail_core.errors import RunMismatch
from gradientmail_core.protocol.training_records import Identity
from gradientmail_core.session.runtime.arrival import Arrival
from gradientmail_core.session.runtime.resuming import Resuming
from gradientmail_core.session.runtime.wiring import Parts
from gradientmail_core.session.trainings.evidence import add_data, add_evidence
from gradientmail_core.session.trainings.machine_options import select_values
from gradientmail_core.session.trainings.route import Route
from gradientmail_core.session.trainings.run_finder import Request, RunFinder
from gradientmail_core.session.trainings.same_training import BATCH, SIZE
from gradientmail_core.session.trainings.stage import Stage
from gradientmail_core.sinks.console_messages import ANOTHER_TRAINING
from gradientmail_core.tensors.model import Model, backup_parameters
from gradientmail_core.utils.arithmetic import ceil_div


class LoopSession(Protocol):
    """The private members of a :class:`Session` that its :class:`LoopRoute` uses."""

    _parts: Parts
    _resuming: Resuming
    _saved_run: object
    _optimizer: Callable[[], object]

    def _enter_stage(self, stage: Stage, arrival: Arrival) -> None:
        """Join the run of ``stage``, and prepare for training."""

    def _take_back_join(self, reason: str) -> None:
        """Abort the current run, and get ready to join another one."""


class LoopRoute(Route):
    """Finds and joins the run of a hand-written loop's shared job, among all trainings that the mailbox holds.

    The loop's data and length are unknown at the join. So ``Session.split`` calls :meth:`show_data`, which changes to
    another run if they don't match. So a script should copy its model, as for a moving average, after that call.

    Args:
        finder: Searches the mailbox's trainings.
        tell: Shows a message to the user.
        session: The loop's session.
        start_step: The step of the checkpoint that the loop has loaded, or None if the script doesn't say.
        has_remote_checkpoint: Whether the session has a ``remote_checkpoint``.
    """

    def __init__(
        self,
        finder: RunFinder,
        tell: Callable[[str], None],
        session: LoopSession,
        start_step: int | None,
        *,
        has_remote_checkpoint: bool,
    ) -> None:
        super().__init__(finder, tell)
        self._session = session
        self._start_step = start_step
        self._has_remote_checkpoint = has_remote_checkpoint
        self._has_checkpoint = False
        self._restore_weights: Callable[[], None] | None = None

    def show_data(self, describe: Callable[[Identity], Identity]) -> None:
        """Check the choice of the run again, now that the loop's data and length are known.

        If they belong to another training, the session leaves, the model gets its own weights back, and the session
        joins the right run. This has an effect only once.

        Args:
            describe: Adds the data and the length to the training's description.

        Raises:
            RunMismatch: The start is refused, or the loop has restored a remote checkpoint of another training.
        """
        if self.request is None or self.request.is_complete:
            return
        request = replace(self.request, identity=describe(self.request.identity), is_complete=True)
        restore_weights = self._restore_weights
        self.request = request
        self._restore_weights = None
        if self.finder.complete(request) or restore_weights is None:
            self._session._resuming.take_handover()
            return

        # The session is in another training's run. Undo all that it has got from there.
        parts = self._session._parts
        self._leave(ANOTHER_TRAINING)
        if self._has_remote_checkpoint and parts.statistics.has_resumed:
            raise RunMismatch(
                "This loop has restored the remote checkpoint of a training with other data or another length.",
                "Use another mailbox for this training.",
            )
        restore_weights()
        if not self._has_checkpoint:
            parts.model.reset_optimizer()
        self._find_and_enter(lambda: self.finder.find(request), is_new=True)

    def _describe(self) -> Request:
        """Return a description of the loop's training, as far as that is known before the loop shows its data."""
        session = self._session
        model = session._parts.model
        optimizer = session._optimizer()
        self._has_checkpoint = session._resuming.has_own_checkpoint or bool(getattr(optimizer, "state", None))
        identity = identify_loop(model, optimizer, self._start_step, has_checkpoint=self._has_checkpoint)
        can_move = self._start_step is not None
        return Request(identity, Stage(), model, session._saved_run, can_move=can_move, is_complete=False)

    def _enter(self, arrival: Arrival) -> None:
        """Join the run of ``destination``. If that may be the wrong one, back up the model's weights first."""
        is_unsure = self.request is not None and not self.request.is_complete
        if is_unsure and self.finder.has_found and self._restore_weights is None:
            parts = self._session._parts
            layouts = parts.algorithm.partition.layouts(parts.model.schema, parts.algorithm.fragments)
            self._restore_weights = backup_parameters(parts.model, layouts)
        self._session._resuming.is_run_certain = self._restore_weights is None
        self._session._enter_stage(self.destination.stage, arrival)

    def _leave(self, reason: str) -> None:
        """Abort the session's run, and make the session ready to join another."""
        self._session._take_back_join(reason)


def identify_loop(model: Model, optimizer: object, step: int | None, *, has_checkpoint: bool) -> Identity:
    """Return the description of a hand-written loop's training when it joins: its model, optimizer and step.

    Args:
        model: The adapter of the model.
        optimizer: The attached optimizer, or None.
        step: The step of the loop's checkpoint, or None if the script doesn't say.
        has_checkpoint: Whether the session or the optimizer has a state. It counts only if ``step`` is None.
    """
    defaults = dict(getattr(optimizer, "defaults", {}))
    settings = {"trainer": "loop", "model": model.schema.inside_model().digest[:16]}
    if isinstance(rate := defaults.pop("lr", None), int | float):
        settings["learning_rate"] = str(rate)
    is_resumed = has_checkpoint if step is None else step > 0
    if optimizer is not None:
        defaults["optimizer"] = type(getattr(optimizer, "optimizer", optimizer)).__name__
    if not is_resumed and (groups := getattr(optimizer, "param_groups", ())):
        defaults["learning rates"] = [group.get("initial_lr", group.get("lr")) for group in groups]
    processes = int(os.environ.get("WORLD_SIZE") or 1)
    identity = Identity(settings, select_values(defaults), processes=processes, step=step or 0, is_resumed=is_resumed)
    return add_evidence(identity, model)


def add_split(
    own: Identity, data: object, epochs: int | None, steps: int | None, accumulate: int, *, compares_data: bool
) -> Identity:
    """Return a training's description with the length, data size and batch size that ``Session.split`` has got.

    Args:
        own: The description from the join.
        data: The loop's data.
        epochs: The job's epochs, or None.
        steps: The job's optimizer steps, or None.
        accumulate: The batches in an optimizer step.
        compares_data: Whether to add digests of the samples, too.
    """
    settings = {**own.settings, "length": f"{epochs} epochs" if steps is None else f"{steps} steps"}
    circumstances = {}
    if isinstance(data, Sequence):
        with suppress(ArithmeticError, TypeError):  # split() says what is wrong with its numbers
            length = steps or ceil_div(len(data), accumulate) * (epochs or 1)  # an epoch's steps are rounded up
            settings["length"] = f"{length} steps"
        data = {f"in {accumulate} parts": data}  # batches of another size can't be compared
    elif "torch" in sys.modules:  # the core has to work without PyTorch
        from gradientmail_core.adapters.data.loader_source import count_dataset, describe_loader

        settings[SIZE] = str(count_dataset(data))
        with suppress(TypeError):
            if (shape := describe_loader(data, 0, accumulate, own.processes)).batch:
                circumstances[BATCH] = str(shape.size)
    own = replace(own, settings=settings, circumstances=circumstances)
    return add_data(own, data) if compares_data else own
