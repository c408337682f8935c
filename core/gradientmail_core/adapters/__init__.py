"""Adapters let the engine read and write the models and the data of each framework.

* ``torch/``: PyTorch's models, optimizers, schedulers and checkpoints.
* ``mlx/``: MLX's models, optimizers and checkpoints.
* ``data/``: decides which samples a node reads, in which order, and in which batches.
* ``description/``: describes a model and its training, so that nodes can compare theirs when they join.
* ``script_reader/``: the only code that reads a script's source.

Read ``framework_choice.py`` first, which chooses the adapter for a model, and then ``torch/model.py``.
"""

from gradientmail_core.adapters.framework_choice import adapt_model, framework_of, has_other_processes

__all__ = ["adapt_model", "framework_of", "has_other_processes"]
