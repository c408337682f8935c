"""Says whether a job is outside the range in which shared models were as good as one machine's.

Nothing that merges measure has separated the worse models from the good ones: see docs/time-to-finish.md.
"""

from collections.abc import Iterable
from typing import Final

from gradientmail_core.events import QualityUnknown
from gradientmail_core.protocol.update_checks import Rate

SAFE_NODES: Final = 2
"""Every measured fine-tune with Adam was as good on two machines. On four, some seeds of LoRA and GRPO were worse."""
SAFE_NODES_WITH_SGD: Final = 1
"""A ResNet from scratch was worse on two."""


def find_unknown_quality(nodes: int, rates: Iterable[Rate | None]) -> QualityUnknown | None:
    """Return a notice if so many ``nodes``, whose optimizers have these ``rates``, are more than are known as safe."""
    has_sgd = any(rate is not None and not rate.is_adaptive for rate in rates)
    safe_nodes = SAFE_NODES_WITH_SGD if has_sgd else SAFE_NODES
    return QualityUnknown(safe_nodes) if nodes > safe_nodes else None
