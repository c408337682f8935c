"""The parts of a strategy that depend on whether its node has one process or several."""

from importlib import import_module
from typing import Any, cast

import torch

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import NodeProcesses
from gradientmail_core.plugin.torch import TorchModel, TorchProcesses
from gradientmail_lightning.strategy import GradientMailMixin


class SingleProcessMixin(GradientMailMixin):
    """The base of the strategy for a node with one process. Like Lightning's default, it is DDP on several devices."""

    _root_device: torch.device
    cluster_environment: Any = None
    """Lightning sets this before the devices, and DDP needs it."""

    @property
    def parallel_devices(self) -> list[torch.device]:
        """Empty, so that Lightning sets the devices that it chose for the trainer."""
        return []

    @parallel_devices.setter
    def parallel_devices(self, devices: list[torch.device] | None) -> None:
        """Train on the trainer's device, or become the DDP strategy if it has several."""
        if devices and len(devices) > 1:
            self._become_ddp(devices)
        elif devices:
            self._root_device = devices[0]

    def _become_ddp(self, devices: list[torch.device]) -> None:
        """Turn this object into our DDP strategy. The trainer holds it already, and only now tells its devices.

        Raises:
            ConfigurationError: If it is of the script's own subclass, whose methods would be lost.
        """
        module = import_module(self._hooks_class.__module__)
        if type(self) is not module.GradientMailStrategy:
            raise ConfigurationError(
                f"{type(self).__name__} trains on one device, and the trainer has {len(devices)}.",
                "Use devices=1, or derive it from GradientMailDDPStrategy.",
            )
        stock = module.DDPStrategy(parallel_devices=devices, cluster_environment=self.cluster_environment)
        own = vars(self)
        own.update({name: value for name, value in vars(stock).items() if name not in own})
        self.__class__ = module.GradientMailDDPStrategy


class MultiProcessMixin(GradientMailMixin):
    """The base of the strategies for a node with several processes. Only the first process holds the session."""

    def setup_environment(self) -> None:
        """Set up the processes as usual, and give all of them the node name of the first one."""
        super().setup_environment()
        self.node = self.broadcast(self.node)

    @property
    def replica(self) -> tuple[int, int]:
        """This process's index among those of the node that read different data, and their number.

        With tensor parallelism, several processes read the same data and share an index.
        """
        kwargs = self.distributed_sampler_kwargs  # type: ignore[attr-defined]  # of ParallelStrategy
        return cast(int, kwargs["rank"]), cast(int, kwargs["num_replicas"])

    def _make_processes(self, adapter: TorchModel) -> NodeProcesses:
        """Return the node's processes, which communicate through ``torch.distributed``."""
        return TorchProcesses(adapter, self.root_device, replicas=self.replica[1])
