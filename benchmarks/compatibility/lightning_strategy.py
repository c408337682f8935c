"""A pytest plugin: wherever Lightning would choose a strategy for one device, it gets a ``GradientMailStrategy``.

Each trainer is the only node of a run of its own, in memory. Tests that train with several processes are skipped: they
would use the stock strategy anyway.
"""

import functools
from uuid import uuid4

import pytest
from lightning.pytorch.strategies import SingleDeviceStrategy
from lightning.pytorch.strategies.launchers import _MultiProcessingLauncher
from lightning.pytorch.trainer.connectors.accelerator_connector import _AcceleratorConnector

from gradientmail_lightning import GradientMailStrategy

_stock = _AcceleratorConnector._choose_strategy


@functools.wraps(_stock)
def _choose_strategy(connector: _AcceleratorConnector) -> object:
    chosen = _stock(connector)
    return GradientMailStrategy(f"memory://{uuid4()}", callbacks=[]) if type(chosen) is SingleDeviceStrategy else chosen


def _skip(*args: object, **options: object) -> None:
    pytest.skip("starts several processes")


_MultiProcessingLauncher.launch = _skip  # type: ignore[method-assign]
_AcceleratorConnector._choose_strategy = _choose_strategy  # type: ignore[method-assign,assignment]
