"""Tells the user what a hand-written loop does wrong when machines share its steps."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from gradientmail_core.adapters.script_reader.script_loop import ScriptLoop
from gradientmail_core.events import logger
from gradientmail_core.session.driver.admission import Admission

if TYPE_CHECKING:
    from gradientmail_core.adapters.torch.acting_watch import ActingWatch


class LoopMistakes:
    """Gives each warning once, after the step that shows whether it holds.

    Args:
        drawing_model: The trained module if the loop draws its data itself, and otherwise None.
    """

    def __init__(self, drawing_model: Any) -> None:
        self._script: ScriptLoop | None = None
        self._acting: ActingWatch | None = None
        if hasattr(drawing_model, "register_forward_pre_hook"):  # the core has to work without PyTorch
            from gradientmail_core.adapters.torch import acting_watch

            self._acting = acting_watch.ActingWatch(drawing_model)

    def note_source(self, script: ScriptLoop) -> None:
        """Keep the findings in the loop's source until its first step is over."""
        self._script = script

    @contextmanager
    def watch_step(self) -> Iterator[None]:
        """Enclose one of this machine's steps."""
        if self._acting is None:
            yield
            return
        with self._acting.step():
            yield

    def warn(self, admission: Admission, *, sees_all_steps: bool, has_missed_epochs: bool) -> None:
        """After a step, give the warnings that are due, and leave a loop that can't be shared to one machine.

        Args:
            sees_all_steps: Whether the loop asks ``is_mine``, which makes its sums and indices right.
            has_missed_epochs: Whether this machine has joined after the job's first epoch.
        """
        script = self._script
        self._script = None
        if script is not None:
            texts = [*(script.counter_warnings if sees_all_steps else script.warnings)]
            if texts and (has_missed_epochs if sees_all_steps else script.decides_by_count):
                admission.keep_alone(texts.pop(0))
            for text in texts:
                logger.warning("GradientMail: %s", text)
        if self._acting is not None and self._acting.acts:
            self._acting = None
            admission.keep_alone(
                "The loop runs its model before it trains, on other inputs. If it makes its data in this way, as DQN "
                "does, each machine would have its own memory, exploration and scores."
            )
