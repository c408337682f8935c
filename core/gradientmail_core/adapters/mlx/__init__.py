"""Reads and writes MLX models, optimizers and checkpoints, also across the processes of one node.

Read ``model.py`` first. Its ``MlxModel`` copies parameters out of a module and back into it. The other files:

* ``parameter_selection.py``, ``peft_view.py``: which arrays are merged, and under which names.
* ``step_scaling.py``: learning rates when several nodes share the steps of a job.
* ``distributed.py``: a node of several processes.
* ``checkpoint.py``: the state with which another process continues the training.
"""

from typing import TYPE_CHECKING

from gradientmail_core.utils.lazy_names import import_on_use

if TYPE_CHECKING:
    from gradientmail_core.adapters.mlx.checkpoint import MlxCheckpoint
    from gradientmail_core.adapters.mlx.model import MlxModel

__all__ = ["MlxCheckpoint", "MlxModel"]

# Importing another module of this package must not load MLX.
__getattr__ = import_on_use(__name__, {"checkpoint": "MlxCheckpoint", "model": "MlxModel"})
