"""Shows a trainer's callbacks, and its ``training_step``, the steps that they wait for."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from transformers import Trainer
from transformers.trainer_callback import DefaultFlowCallback

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import Hook, SkippedSteps, TrainerOptions, find_conditions

_EARLY_EVENTS: Final = ("on_step_begin", "on_pre_optimizer_step", "on_optimizer_step")
_RELORA: Final = (
    "ReLoRA folds each machine's own adapter into its frozen weights, so several machines would train different models."
)
_RELORA_REMEDY: Final = "Use plain LoRA with a higher rank, or train on one machine."


class TrainerSteps(SkippedSteps):
    """The steps of a trainer that hasn't been moved to its job's position yet."""

    def __init__(self, trainer: Trainer, tell: Callable[[str], None]) -> None:
        self._trainer = trainer
        callbacks = trainer.callback_handler.callbacks
        callbacks = [one for one in callbacks if not isinstance(one, DefaultFlowCallback | TrainerOptions)]

        def read(*events: str) -> list[Hook]:
            methods = [getattr(one, event) for event in events for one in callbacks if hasattr(one, event)]
            return [Hook(method, find_conditions(method, trainer.args, trainer.state)) for method in methods]

        inside = find_conditions(trainer.training_step)
        super().__init__(read(*_EARLY_EVENTS), inside, read("on_step_end"), tell, trainer.state.global_step)
        self._has_relora = any("relora" in type(one).__name__.lower() for one in callbacks)
        if self._has_relora:
            tell(f"{_RELORA} {_RELORA_REMEDY}")

    def catch_up_before(self, parts: Mapping[str, object]) -> None:
        """Call this before the callbacks' ``on_step_begin``, with its further arguments."""
        calls = self.begin_step(self._trainer.state.global_step)
        if self._has_relora and self.has_jumped:
            raise ConfigurationError(_RELORA, _RELORA_REMEDY)
        self._call(calls, parts)

    def catch_up_after(self, parts: Mapping[str, object]) -> None:
        """Call this before the callbacks' ``on_step_end``."""
        self._call(self.end_step(self._trainer.state.global_step), parts)

    @contextmanager
    def showing(self, step: int) -> Iterator[None]:
        """Within this context, ``global_step`` is ``step``."""
        state = self._trainer.state
        own, state.global_step = state.global_step, step
        try:
            yield
        finally:
            state.global_step = own

    def _call(self, calls: Iterable[tuple[int, Hook]], parts: Mapping[str, object]) -> None:
        trainer = self._trainer
        for step, hook in calls:
            with self.showing(step):
                hook.method(trainer.args, trainer.state, trainer.control, **parts)
