"""Looks after the replicas of a model that a hand-written loop trains with several processes."""

from gradientmail_core.adapters.data.order_per_node import OwnOrder
from gradientmail_core.events import logger


class Replicas:
    """Connects the processes of a loop under torchrun, and warns if their parameters drift apart.

    A trainer's plugin needs none, because its trainer keeps them equal. All processes call the methods together.

    Attributes:
        processes: The node's ranks.
        order: Gives this process the node's own order of the data.
    """

    def __init__(self, model: object) -> None:
        # The core has to work without PyTorch.
        from gradientmail_core.adapters.torch.distributed import TorchProcesses

        self.processes = TorchProcesses.of(model)
        self.order = OwnOrder()
        self._steps = 0
        self._has_warned = False

    def note_step(self) -> None:
        """Count an optimizer step, and warn once if the processes have different parameters."""
        self.order.note_step()
        self._steps += 1
        # Comparing after steps 1, 2, 4, 8 and so on costs nothing. The first steps of a warm-up may change nothing.
        if self._steps.bit_count() == 1 and not self._has_warned and not self.processes.has_equal_replicas():
            self._has_warned = True
            if self.processes.is_leader:
                logger.warning(
                    "The processes of this node train different parameters, and only the first one's are merged. "
                    "Average their gradients, for example with DistributedDataParallel."
                )
