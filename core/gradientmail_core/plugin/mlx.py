"""The part of the plugins' interface that needs MLX."""

from gradientmail_core.adapters.mlx.checkpoint import MlxCheckpoint
from gradientmail_core.adapters.mlx.distributed import MlxProcesses
from gradientmail_core.adapters.mlx.model import MlxModel
from gradientmail_core.adapters.mlx.parameter_selection import sample_weights

__all__ = [
    "MlxCheckpoint",
    "MlxModel",
    "MlxProcesses",
    "sample_weights",
]
