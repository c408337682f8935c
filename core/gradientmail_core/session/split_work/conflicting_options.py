"""Which settings can't be used together with ``split_work``."""

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.session.algorithm_dispatch import Algorithm


def check_splitting(algorithm: Algorithm, role: str, ranks: int | None = None) -> None:
    """Raise :class:`ConfigurationError` for settings that contradict ``split_work``."""
    if not isinstance(algorithm, DiLoCo):
        raise ConfigurationError(
            "split_work needs commits that say which steps are done, and gossip has none.",
            "Use DiLoCo, or leave split_work out.",
        )
    for name, value in (("global_batch_size", algorithm.global_batch_size), ("ranks", ranks)):
        if value is not None:
            raise ConfigurationError(
                f"split_work and {name} both divide the data among the nodes.", f"Leave {name} out."
            )
    if role == "either":
        raise ConfigurationError(
            "With role='either', a node may pause while the others wait for its share of the job.",
            "With split_work, use role='both' or 'learner'.",
        )
