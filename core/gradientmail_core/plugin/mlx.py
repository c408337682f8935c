"""What the core offers to plugins for MLX."""

from gradientmail_core.adapters.mlx_distributed import MlxProcesses
from gradientmail_core.adapters.mlx_parameter_selection import sample_weights
