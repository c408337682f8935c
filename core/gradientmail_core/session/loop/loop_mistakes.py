"""Tells the user what a hand-written loop does wrong when machines share its steps."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from gradientmail_core.adapters.script_reader.script_loop import ScriptLoop
from gradientmail_core.events import logger
from gradientmail_core.session.driver.driver import Driver
from gradientmail_core.session.loop.loop_variables import read_running_variables

if TYPE_CHECKING:
    from gradientmail_core.adapters.torch.acting_watch import ActingWatch
    from gradientmail_core.adapters.torch.forgotten_averages import ForgottenAverages


class LoopMistakes:
    """Gives each warning once, after the step that shows whether it holds.

    Args:
        model: The trained module.
        draws_data: Whether the loop draws its data itself.
    """

    def __init__(self, driver: Driver, model: Any, *, draws_data: bool) -> None:
        self._driver = driver
        self._model = model if hasattr(model, "register_forward_pre_hook") else None  # PyTorch may be missing
        self._script: ScriptLoop | None = None
        self._acting: ActingWatch | None = None
        self._averages: ForgottenAverages | None = None
        self._has_watched_averages = False
        """Whether a step or a pause was watched since the last :meth:`warn`."""
        if self._model is not None and draws_data:
            from gradientmail_core.adapters.torch import acting_watch

            self._acting = acting_watch.ActingWatch(model)

    def note_source(self, script: ScriptLoop, handed_over: Iterable[object]) -> None:
        """Keep the findings in the loop's source until its first step is over, and begin to look for averages.

        Args:
            handed_over: The objects of ``split(state=...)``.
        """
        self._script = script
        if self._model is not None:
            from gradientmail_core.adapters.torch import forgotten_averages

            known = [*handed_over, *(average.average for average in script.averages)]
            self._averages = forgotten_averages.ForgottenAverages(self._model, read_running_variables, known)

    @contextmanager
    def watch_step(self) -> Iterator[None]:
        """Enclose one of this machine's steps."""
        self._begin_watch(is_pause=False)
        with nullcontext() if self._acting is None else self._acting.step():
            yield
        self.end_watch()

    def watch_pause(self) -> None:
        """Begin to watch what the script does after an epoch's batches. :meth:`end_watch` follows."""
        self._begin_watch(is_pause=True)

    def end_watch(self) -> None:
        """End the watch of a step or a pause, if one is running."""
        if self._averages is not None:
            self._averages.end()

    def _begin_watch(self, *, is_pause: bool) -> None:
        if self._averages is not None:
            self._has_watched_averages |= self._averages.begin(is_pause=is_pause)

    def warn(self, *, sees_all_steps: bool, has_missed_epochs: bool) -> None:
        """After a step, give the warnings that are due, and leave a loop that can't be shared to one machine.

        Args:
            sees_all_steps: Whether the loop asks ``is_mine``, which makes its sums and indices right.
            has_missed_epochs: Whether this machine has joined after the job's first epoch.
        """
        admission = self._driver.admission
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
        averages = self._averages if self._has_watched_averages else None
        self._has_watched_averages = False
        if averages is not None and (name := self._driver.state.ask_leader(lambda: averages.found)):
            self._averages = None
            admission.keep_alone(
                f"`{name}` holds a moving average of the weights. On a further machine it would lack steps, or begin "
                "with other weights. To share the job, give the average to split() in state=. Its update belongs "
                "outside of `if loader.is_mine:`."
            )
