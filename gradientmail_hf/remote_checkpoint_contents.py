"""Remote checkpoints of a Trainer: its whole state, saved to the mailbox.

They contain the trainable parameters, the optimizer, the schedule, the gradient scaler, the Trainer's counters, the
position in the data, and the state of the random generators. A session saves them after a step, when the Trainer has
stepped its schedule and cleared the gradients, and restores them when it joins the run.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias, cast

from accelerate.data_loader import SeedableRandomSampler
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset, SequentialSampler
from transformers import Trainer

from gradientmail_core.plugin import SavedState
from gradientmail_core.plugin.torch import ShiftedSampler, Stateful, TorchCheckpoint, load_value, set_random_state
from gradientmail_hf.data import sampler_of, unwrap_loader
from gradientmail_hf.internals import restart_token_speed

_COUNTERS: Final = ("global_step", "num_input_tokens_seen", "total_flos", "log_history")

DataPosition: TypeAlias = Mapping[str, object]
"""The position of a resizable batch sampler in the data. It is empty if the Trainer counts its batches."""


@dataclass(frozen=True, slots=True)
class RestoredProgress:
    """The optimizer step and the position in the data at which the node's last process had saved its state."""

    step: int
    data_position: DataPosition


class TrainerCheckpoint:
    """Saves and restores a ``Trainer``'s whole training state, for the checkpoints that a node keeps in the mailbox.

    Args:
        trainer: Provides the scheduler, the gradient scaler and the counters.
        model: The trained model.
        optimizer: Its optimizer, with or without Accelerate's wrapper.
        data_position: Returns the current position in the data.
        is_ignored: If True, :meth:`load` restores nothing.

    Attributes:
        omitted: The parts of the state that can't be restored, each with the reason.
        restored: The step and the position in the data that were restored; None if nothing was.
    """

    def __init__(
        self,
        trainer: Trainer,
        model: nn.Module,
        optimizer: object,
        data_position: Callable[[], DataPosition],
        *,
        is_ignored: bool,
    ) -> None:
        self._trainer = trainer
        self._data_position = data_position
        self.is_ignored = is_ignored
        self._random_state: object = None
        self.omitted: dict[str, str] = {}
        self.restored: RestoredProgress | None = None
        torch_optimizer = getattr(optimizer, "optimizer", optimizer)
        parts = {"scheduler": trainer.lr_scheduler, "scaler": getattr(trainer.accelerator, "scaler", None)}
        others = {name: cast(Stateful, part) for name, part in parts.items() if part is not None}
        self._parts = TorchCheckpoint(model, cast(Optimizer, torch_optimizer), trainer=self, **others)
        if trainer.args.load_best_model_at_end:
            self.omitted["the best checkpoint"] = "its files are on the local disk"

    def save(self) -> SavedState:
        """Return a copy of the trainer's whole state: weights, optimizer, schedule, counters and random state."""
        return self._parts.save()

    def load(self, state: SavedState) -> bool:
        """Restore the trainer from ``state`` and return True, or return False if remote checkpoints are ignored."""
        if self.is_ignored:
            return False
        self._parts.load(state)
        self._random_state = load_value(state, "random")
        return True

    def restore_random_state(self) -> None:
        """Set the random generators again, if a state was restored and this is its first batch.

        The Trainer draws random numbers between the restore and the first batch.
        """
        state = self._random_state
        self._random_state = None
        if state is not None:
            set_random_state(state)

    def state_dict(self) -> dict[str, object]:
        """Return the trainer's own part of the state: its counters, its log history and the position in the data."""
        state = self._trainer.state
        return {**{name: getattr(state, name) for name in _COUNTERS}, "data_position": dict(self._data_position())}

    def load_state_dict(self, state_dict: dict[str, object]) -> None:
        """Set the trainer's counters and log history, and keep the step and the data position in ``restored``."""
        state = self._trainer.state
        vars(state).update({name: state_dict[name] for name in _COUNTERS})
        restart_token_speed(self._trainer)
        self.restored = RestoredProgress(state.global_step, cast(DataPosition, state_dict["data_position"]))

    def omit_unsaved_data(self, loader: object, *, has_position: bool) -> None:
        """Note in ``omitted`` if a restart couldn't continue at the same position or in the same order of the data.

        ``has_position`` says that the loader has a resizable batch sampler, which saves both.
        """
        if has_position:
            return
        if self._trainer.args.ignore_data_skip:
            self.omitted["the position in the data"] = "with ignore_data_skip each process starts with a new epoch"
        elif (reason := _why_not_reproducible(loader)) is not None:
            self.omitted["the order of the data"] = reason


def _why_not_reproducible(loader: object) -> str | None:
    """Return the reason why a restarted process can't read ``loader`` in the same order; None if it can."""
    torch_loader = unwrap_loader(loader)
    if not isinstance(torch_loader, DataLoader):
        return f"the loader is a {type(torch_loader).__name__}"
    if isinstance(torch_loader.dataset, IterableDataset):
        return None
    sampler = sampler_of(torch_loader)
    if isinstance(sampler, SequentialSampler | ShiftedSampler | SeedableRandomSampler):
        return None
    return f"the {type(sampler).__name__} chooses a new one in each process"
