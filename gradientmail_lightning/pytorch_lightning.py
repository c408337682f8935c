"""The strategies for programs that import ``pytorch_lightning``.

Lightning is published as two packages with separate classes, so each strategy exists twice, too. They are defined at
module level so that a command line can name them and that they can be pickled.
"""

from pytorch_lightning.callbacks import Callback
from pytorch_lightning.strategies import (
    DDPStrategy,
    DeepSpeedStrategy,
    ModelParallelStrategy,
    SingleDeviceStrategy,
    StrategyRegistry,
)

from gradientmail_lightning.deepspeed_steps import DeepSpeedMixin
from gradientmail_lightning.hooks import SessionHooks
from gradientmail_lightning.process_mixins import MultiProcessMixin, SingleProcessMixin

NAMESPACE = "pytorch_lightning"


# A type checker takes the mixins for subclasses of ``lightning.pytorch``'s strategies. At run time they have no base.
class Hooks(SessionHooks, Callback):  # type: ignore[misc]  # the base is untyped
    """The callback that connects a trainer with its strategy."""


class GradientMailStrategy(SingleProcessMixin, SingleDeviceStrategy):  # type: ignore[misc]  # the base is untyped
    """Trains on one device, or with DDP on several. :class:`.strategy.GradientMailMixin` describes the arguments."""

    strategy_name = "gradientmail"
    _hooks_class = Hooks
    _namespace = NAMESPACE


class GradientMailDDPStrategy(MultiProcessMixin, DDPStrategy):  # type: ignore[misc]  # the base is untyped
    """Trains on several devices that each hold the whole model (data parallel)."""

    strategy_name = "gradientmail_ddp"
    _hooks_class = Hooks
    _namespace = NAMESPACE


class GradientMailModelParallelStrategy(MultiProcessMixin, ModelParallelStrategy):  # type: ignore[misc]  # the base is untyped
    """Trains on several devices that share the model (FSDP2, tensor parallel)."""

    strategy_name = "gradientmail_fsdp2"
    _hooks_class = Hooks
    _namespace = NAMESPACE
    _supports_remote_checkpoint = False


class GradientMailDeepSpeedStrategy(DeepSpeedMixin, DeepSpeedStrategy):  # type: ignore[misc]  # the base is untyped
    """Trains on several devices with DeepSpeed (ZeRO stages 1 to 3)."""

    strategy_name = "gradientmail_deepspeed"
    _hooks_class = Hooks
    _namespace = NAMESPACE
    _supports_remote_checkpoint = False


for _strategy in (
    GradientMailStrategy,
    GradientMailDDPStrategy,
    GradientMailModelParallelStrategy,
    GradientMailDeepSpeedStrategy,
):
    StrategyRegistry.register(_strategy.strategy_name, _strategy, description=_strategy.__doc__ or "", override=True)
