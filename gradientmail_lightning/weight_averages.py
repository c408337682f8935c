"""Brings the weight averaging callbacks of a node that joins late to where its job is."""

import math
from typing import TYPE_CHECKING, Any

from gradientmail_core.plugin import replacing
from gradientmail_core.plugin.torch import is_a
from gradientmail_lightning import internals

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_SWA = "StochasticWeightAveraging"


def switch_to_swa_schedule(trainer: "Trainer", step: int, epoch: int) -> None:
    """If ``StochasticWeightAveraging`` sets the learning rate in this skipped ``epoch``, let it swap the scheduler."""
    for one in vars(trainer)["callbacks"]:
        if not getattr(one, "_initialized", True) and is_a(one, _SWA) and one.swa_start <= epoch <= one.swa_end:
            stock: Any = [kind for kind in type(one).__mro__ if kind.__name__ == _SWA][-1]
            with internals.showing_step(trainer, step, epoch), replacing(one, _latest_update_epoch=math.inf):
                stock.on_train_epoch_start(one, trainer, trainer.lightning_module)


def fill_empty_averages(trainer: "Trainer") -> None:
    """Give the run's weights to averages without an update. They would validate, and end with, the untrained model."""
    for one in vars(trainer)["callbacks"]:
        average: Any = getattr(one, "_average_model", None)
        if is_a(one, _SWA) and not (one.n_averaged or one._init_n_averaged):
            one.transfer_weights(trainer.lightning_module, average)
        elif is_a(average, "AveragedModel") and not average.n_averaged:
            average.module.load_state_dict(trainer.lightning_module.state_dict(), strict=False)
