"""Lets PyTorch Lightning train one model on several machines that share only ssh, a bucket or a directory.

    from lightning.pytorch import Trainer
    from gradientmail_lightning import GradientMailStrategy

    Trainer(strategy=GradientMailStrategy(on="gpu-2")).fit(model)

The strategies here are for ``lightning.pytorch``. Those for ``pytorch_lightning`` are in
``gradientmail_lightning.pytorch_lightning``; if only that package is installed, they are here, too. Importing this
package registers the names ``"gradientmail"``, ``"gradientmail_ddp"``, ``"gradientmail_fsdp2"`` and
``"gradientmail_deepspeed"``.

To see how the plugin works, read ``strategy.py`` first, and then ``hooks.py``.
"""

from importlib.util import find_spec
from typing import TYPE_CHECKING

from gradientmail_core import DiLoCo, Hosts
from gradientmail_core.plugin.torch import SharedQueueDataset

if TYPE_CHECKING or find_spec("lightning") is not None:
    from gradientmail_lightning.lightning_pytorch import (
        GradientMailDDPStrategy,
        GradientMailDeepSpeedStrategy,
        GradientMailModelParallelStrategy,
        GradientMailStrategy,
    )
else:
    from gradientmail_lightning.pytorch_lightning import (
        GradientMailDDPStrategy,
        GradientMailDeepSpeedStrategy,
        GradientMailModelParallelStrategy,
        GradientMailStrategy,
    )


__all__ = [
    "DiLoCo",
    "GradientMailDDPStrategy",
    "GradientMailDeepSpeedStrategy",
    "GradientMailModelParallelStrategy",
    "GradientMailStrategy",
    "Hosts",
    "SharedQueueDataset",
]
