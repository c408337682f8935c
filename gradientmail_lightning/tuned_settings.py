"""Remembers which settings Lightning's tuners search, because each node may find other values for them."""

from typing import TYPE_CHECKING

from gradientmail_lightning.messages import Messages
from gradientmail_lightning.trainer_settings import has_callback

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class TunedSettings:
    """Remembers whether a tuner has searched the learning rate or the batch size, also in an earlier ``fit``.

    Such a setting is left out when nodes check that they run the same training.

    Attributes:
        learning_rate: Whether a ``LearningRateFinder`` was seen since the last warning about its result.
        batch_size: Whether a ``BatchSizeFinder`` was ever seen.
    """

    def __init__(self, messages: Messages) -> None:
        self._messages = messages
        self.learning_rate = False
        self.batch_size = False

    def find_tuners(self, trainer: "Trainer") -> None:
        """Note whether the trainer's callbacks include a finder for the learning rate or for the batch size."""
        self.learning_rate |= has_callback(trainer, "LearningRateFinder")
        self.batch_size |= has_callback(trainer, "BatchSizeFinder")

    def warn_about_learning_rate(self, trainer: "Trainer", *, is_job: bool) -> None:
        """If a tuner has searched the rate, warn once that other nodes may find another. A job has only one then."""
        was_searched = self.learning_rate
        self.learning_rate = False
        if was_searched and not is_job and trainer.is_global_zero and trainer.optimizers:
            self._messages.logger.warning(
                "GradientMail: The learning rate finder chose %.3g for this node. Each node searches by itself, so "
                "others may train with another learning rate. To use one for all, set it in your script.",
                trainer.optimizers[0].param_groups[0]["lr"],
            )
