"""Reads and writes PyTorch models, optimizers and checkpoints, also across the processes of one node.

Read ``model.py`` first. Its ``TorchModel`` copies parameters out of a module and back into it. The main other files:

* ``parameter_selection.py``, ``parameter_names.py``: which tensors are merged, and under which names.
* ``device_copies.py``, ``shards.py``, ``distributed.py``: copies to and from devices, sharded tensors, and ranks.
* ``step_scaling.py``, ``lr_schedules.py``: learning rates when several nodes share the steps of a job.
* ``moving_averages.py``, ``weight_copies.py``, ``start_hooks.py``: the copies of the weights that a script keeps.
* ``checkpoint.py``, ``optimizer_state.py``: the state with which another process continues the training.
"""

from typing import TYPE_CHECKING

from gradientmail_core.utils.lazy_names import import_on_use

if TYPE_CHECKING:
    from gradientmail_core.adapters.torch.checkpoint import TorchCheckpoint
    from gradientmail_core.adapters.torch.model import TorchModel

__all__ = ["TorchCheckpoint", "TorchModel"]

# Importing another module of this package must not load PyTorch.
__getattr__ = import_on_use(__name__, {"checkpoint": "TorchCheckpoint", "model": "TorchModel"})
