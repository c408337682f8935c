"""Keeps the learning rates of a hand-written loop, so that a machine that joins late can continue with them."""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau

from gradientmail_core.adapters.torch.lr_schedules import SavedSchedule, ScriptSchedules

_PLATEAU_FIELDS = ("best", "num_bad_epochs", "cooldown_counter", "last_epoch")


class LoopSchedules(ScriptSchedules):
    """Keeps a hand-written loop's schedulers at the job's position, and passes their state between machines.

    Args:
        schedulers: All schedulers of the loop.
        optimizers: The optimizers whose learning rates are passed on.
        steps: The length of the job.
        stepped: The names of the schedulers that move in each step, from :meth:`list_stepped` on another machine. With
            None, any scheduler may move in each step.

    Attributes:
        plateaus: The loop's ``ReduceLROnPlateau`` schedulers.
    """

    def __init__(
        self, schedulers: Sequence[Any], optimizers: Sequence[Any], steps: int, stepped: Sequence[object] | None
    ) -> None:
        self._all_schedulers = sorted(schedulers, key=_name_scheduler)
        self._stepped_schedulers = [
            scheduler for scheduler in self._all_schedulers if stepped is None or _name_scheduler(scheduler) in stepped
        ]
        super().__init__(self._all_schedulers, stepped=self._stepped_schedulers)
        self.plateaus = [scheduler for scheduler in self._all_schedulers if isinstance(scheduler, ReduceLROnPlateau)]
        groups_by_id = {id(group): group for optimizer in optimizers for group in optimizer.param_groups}
        self._groups = list(groups_by_id.values())  # a wrapper shares its groups with the optimizer inside
        self._job_steps = steps
        self._skipped_epochs = 0
        self._remembered: tuple[list[SavedSchedule], list[float]] = ([], [])

    @property
    def moves_in_steps(self) -> bool:
        """Whether the loop may step a scheduler with its optimizer. Until it has trained a step, that is a guess."""
        return any(self._moves_per_step) if self._steps else bool(self._stepped_schedulers)

    def list_stepped(self) -> list[str]:
        """Return the names of the schedulers that have moved in most steps of this machine."""
        paces = zip(self._schedulers, self._moves_per_step, strict=True)
        return [_name_scheduler(scheduler) for scheduler, pace in paces if 2 * pace > 1]

    def describe(self) -> dict[str, object]:
        """Return the state for other machines: job length, scheduler counts, plateau states and learning rates."""
        return {
            "steps": self._job_steps,
            "counts": [scheduler.last_epoch for scheduler in self._schedulers],
            "plateaus": [[getattr(scheduler, name) for name in _PLATEAU_FIELDS] for scheduler in self.plateaus],
            "rates": self._read_rates(),
        }

    def restore(self, described: object, step: int) -> None:
        """Step the schedulers to another machine's counts, and take its learning rates. Call it before the first step.

        The rates aren't taken if there are schedulers and the job's length differs. Malformed state is ignored.

        Args:
            described: The result of :meth:`describe` on that machine.
            step: The step after which it was described. No scheduler is stepped further.
        """
        match described:
            case {"steps": steps, "counts": list(counts), "rates": rates}:
                for scheduler, count in zip(self._schedulers, counts, strict=False):
                    if isinstance(count, int | float) and count > 0:
                        _advance(scheduler, int(min(count, step)))
                if steps == self._job_steps or not self._schedulers:  # a longer job has another schedule
                    self._write_rates(rates)

    def skip_epochs(self, count: int) -> None:
        """Step each scheduler that doesn't move in every training step ``count`` times, once for each skipped epoch.

        This is the guess of a late machine that has no other machine's state.
        """
        self._skipped_epochs = count
        for scheduler in self._schedulers:
            if scheduler not in self._stepped_schedulers:
                _advance(scheduler, scheduler.last_epoch + count)

    def finish_step(self, *, is_usual: bool = True) -> None:
        """After a training step, measure how the schedulers have moved, and complete :meth:`skip_epochs`.

        A scheduler that was expected to move in each step, but hasn't, is stepped once for each skipped epoch.
        """
        super().finish_step(is_usual=is_usual)
        for scheduler, pace in zip(self._schedulers, self._moves_per_step, strict=True):
            if self._skipped_epochs and scheduler in self._stepped_schedulers and not pace:
                _advance(scheduler, scheduler.last_epoch + self._skipped_epochs)
        self._skipped_epochs = 0

    def adopt_plateaus(self, described: object) -> None:
        """Take another machine's ``ReduceLROnPlateau`` states and learning rates, if these states differ from ours.

        ``described`` is the result of :meth:`describe` on that machine.
        """
        match described:
            case {"plateaus": list(states), "rates": rates} if states != self.describe()["plateaus"]:
                for scheduler, state in zip(self.plateaus, states, strict=False):
                    if _is_number_list(state, len(_PLATEAU_FIELDS)):
                        vars(scheduler).update(zip(_PLATEAU_FIELDS, state, strict=True))
                        self._write_rates(rates)

    def remember(self) -> None:
        """Back up all schedulers and learning rates, for :meth:`go_back`."""
        self._remembered = ([SavedSchedule(scheduler) for scheduler in self._all_schedulers], self._read_rates())

    def go_back(self) -> None:
        """Restore the schedulers and learning rates that :meth:`remember` has backed up."""
        schedules, rates = self._remembered
        for saved in schedules:
            saved.restore()
        self._write_rates(rates)

    @contextmanager
    def idling(self) -> Iterator[None]:
        """Context for a pass of the loop that doesn't count as a step. The schedulers are restored afterwards.

        Inside, each scheduler that moves in every step is set back by one. So the script's ``scheduler.step()`` repeats
        the last step, because the schedule may allow no further one.
        """
        earlier_backup = self._remembered
        self.remember()
        for scheduler in self._stepped_schedulers:
            if scheduler not in self.plateaus and vars(scheduler).get("last_epoch", 0) > 0:
                scheduler.last_epoch -= 1
        yield
        self.go_back()
        self._remembered = earlier_backup

    def _read_rates(self) -> list[float]:
        """Return the learning rate of each parameter group; 0 for a group without one."""
        return [float(group.get("lr") or 0.0) for group in self._groups]

    def _write_rates(self, rates: Any) -> None:
        """Set the learning rate of each parameter group. Does nothing unless ``rates`` lists one number for each."""
        if not _is_number_list(rates, len(self._groups)):
            return
        for group, rate in zip(self._groups, rates, strict=True):
            if isinstance(group.get("lr"), Tensor):  # compiled steps refer to it
                group["lr"].fill_(rate)
            elif group.get("lr") is not None:
                group["lr"] = rate


def _name_scheduler(scheduler: Any) -> str:
    """Return a name for a scheduler that is the same on every machine, and tells it from the loop's other schedulers.

    It consists of the class name, the name of a ``LambdaLR``'s function, and the number of the optimizer's parameters.
    """
    groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", ())
    rules = [getattr(rule, "__name__", "") for rule in getattr(scheduler, "lr_lambdas", ())[:1]]
    return " ".join([type(scheduler).__name__, *rules, str(sum(len(group["params"]) for group in groups))])


def _advance(scheduler: Any, count: int) -> None:
    """Step a scheduler until its ``last_epoch`` is ``count``, but not beyond its ``total_steps``."""
    with warnings.catch_warnings(action="ignore"):  # PyTorch expects an optimizer step before each of these
        for _ in range(int(scheduler.last_epoch), min(count, getattr(scheduler, "total_steps", count))):
            scheduler.step()


def _is_number_list(values: object, count: int) -> bool:
    if not isinstance(values, list) or len(values) != count:
        return False
    return all(isinstance(value, int | float) for value in values)
