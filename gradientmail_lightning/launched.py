"""Turns a trainer's strategy into the GradientMail strategy of the same kind under ``gradientmail run``."""

from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from gradientmail_core import ConfigurationError
from gradientmail_lightning.internals import replace_strategy
from gradientmail_lightning.strategy import GradientMailMixin

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

MODULES: Final = {"lightning": "lightning_pytorch", "pytorch_lightning": "pytorch_lightning"}
"""Our strategies, by the package of the stock ones."""
STRATEGIES: Final = {
    "SingleDeviceStrategy": "GradientMailStrategy",
    "DDPStrategy": "GradientMailDDPStrategy",
    "ModelParallelStrategy": "GradientMailModelParallelStrategy",
    "DeepSpeedStrategy": "GradientMailDeepSpeedStrategy",
}


def train(stock: Callable[..., object], trainer: "Trainer", /, *args: object, **kwargs: object) -> object:
    """Stands for ``Trainer.fit``."""
    if not isinstance(trainer.strategy, GradientMailMixin):
        replace_strategy(trainer, convert_strategy(trainer.strategy))
    return stock(trainer, *args, **kwargs)


def convert_strategy(strategy: object) -> object:
    """Return the GradientMail strategy with the settings and the methods of a stock one, or of a subclass.

    Raises :class:`ConfigurationError` if there is no such GradientMail strategy.
    """
    given = type(strategy)
    stock = next(kind for kind in given.__mro__ if _get_package(kind) in MODULES)
    if stock.__name__ not in STRATEGIES:
        raise ConfigurationError(
            f"A trainer with {given.__name__} can't take part in a run.", f"Use one of {', '.join(STRATEGIES)}."
        )
    module = import_module(f"gradientmail_lightning.{MODULES[_get_package(stock)]}")
    ours: Any = getattr(module, STRATEGIES[stock.__name__])
    converted = ours()
    vars(converted).update(vars(strategy))
    strategy.__dict__ = vars(converted)  # the script may still use its own object
    if given is not stock:  # only now, because the constructor of the script's own class must not run again
        converted.__class__ = type(given.__name__, (ours, given), {})
    return converted


def _get_package(kind: type) -> str:
    return kind.__module__.partition(".")[0]
