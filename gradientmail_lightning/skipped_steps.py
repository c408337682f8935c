"""Shows a module and its callbacks the steps that they wait for."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final

from gradientmail_core.plugin import Hook, SkippedSteps, find_conditions
from gradientmail_core.plugin.torch import is_a
from gradientmail_lightning import internals

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_INSIDE: Final = (
    *("training_step", "on_before_zero_grad", "on_before_backward", "backward", "on_after_backward"),
    *("on_before_optimizer_step", "configure_gradient_clipping", "optimizer_step"),
)
_FOLLOW_THE_JOB: Final = ("SessionHooks", "ModelCheckpoint", "ProgressBar")


class TrainerSteps(SkippedSteps):
    """The steps of a trainer that hasn't been moved to its job's position yet."""

    def __init__(self, trainer: "Trainer", tell: Callable[[str], None]) -> None:
        self._trainer, self._shift, self._is_in_step, module = trainer, 0, False, trainer.lightning_module
        callbacks = [one for one in vars(trainer)["callbacks"] if not any(is_a(one, kind) for kind in _FOLLOW_THE_JOB)]
        owners = [*((one, (trainer, module)) for one in callbacks), (module, ())]

        def read(name: str) -> list[Hook]:
            methods = [(getattr(owner, name), given) for owner, given in owners if hasattr(owner, name)]
            return [Hook(partial(method, *given), find_conditions(method, *given)) for method, given in methods]

        inside = [condition for name in _INSIDE for hook in read(name) for condition in hook.conditions]
        before, after = read("on_train_batch_start"), read("on_train_batch_end")
        super().__init__(before, inside, after, tell, trainer.global_step, internals.count_optimizers(trainer))

    def catch_up_before(self, batch: object, batch_index: int) -> None:
        """Call this before the others' ``on_train_batch_start``."""
        if not self._is_in_step:
            self._is_in_step = True
            self._call(self.begin_step(self._trainer.global_step), batch, batch_index)

    def catch_up_after(self, outputs: object, batch: object, batch_index: int) -> None:
        """Call this before the others' ``on_train_batch_end``, in the last batch of a step."""
        self._call(self.end_step(self._trainer.global_step), outputs, batch, batch_index)

    def show(self, step: int) -> None:
        """Set ``global_step`` back to ``step`` until :meth:`show_own`."""
        shift = min(step - self._trainer.global_step, 0) // self._increment
        internals.add_steps(self._trainer, shift)
        self._shift += shift

    def show_own(self, *, ends_step: bool = False) -> None:
        """Give the trainer its own counter again."""
        internals.add_steps(self._trainer, -self._shift)
        self._shift, self._is_in_step = 0, self._is_in_step and not ends_step

    def _call(self, calls: Iterable[tuple[int, Hook]], *arguments: object) -> None:
        for step, hook in calls:
            self.show(step)
            try:
                hook.method(*arguments)
            finally:
                self.show_own()
