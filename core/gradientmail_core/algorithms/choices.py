"""The algorithms that ``gradientmail run --algorithm`` and ``GRADIENTMAIL_ALGORITHM`` can name.

Special cases (Presets):

* Unlike in the papers, a round with only one node's delta takes no outer step, and the steps after the last whole round
  are only averaged. So are buffers. A delta over ten times its usual size counts less, or is refused.
* A machine that names no algorithm takes the run's, and one that names another is refused. So start the machine with
  the flag first, or give it to all.
* ``Nesterov()`` warms its momentum up, and lowers it in short rounds. For the published optimizer, pass
  ``warmup=0, inner_memory=0``.
* On a slow network, ``DiLoCo.streaming(overlap_steps=5)`` waits less, and ``decoupled`` can drop most steps. With
  ``INT2``, set ``error_feedback=True``.
* Under ``gradientmail run``, a script with ``FactoredGossip`` also needs ``--algorithm gossip``. A gossip node ends
  with the mean of all nodes, and ``gradientmail status`` shows only the nodes, because the run keeps no log.
"""

from collections.abc import Callable, Mapping
from typing import Final

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.errors import ConfigurationError

ALGORITHMS: Final[Mapping[str, Callable[..., DiLoCo | FactoredGossip]]] = {
    "default": DiLoCo,
    "standard": DiLoCo.standard,
    "streaming": DiLoCo.streaming,
    "decoupled": DiLoCo.decoupled,
    "eager": DiLoCo.eager,
    "sparse": DiLoCo.sparse,
    "local-sgd": DiLoCo.local_sgd,
    "gossip": FactoredGossip,
    "global-m1": FactoredGossip.global_m1,
    "global-m1-local-m2": FactoredGossip.global_m1_local_m2,
    "local-m1-local-m2": FactoredGossip.local_m1_local_m2,
    "noloco": FactoredGossip.noloco,
}
"""The constructor of each algorithm, by name. Each takes settings as keyword arguments."""


def find_algorithm(name: str) -> Callable[..., DiLoCo | FactoredGossip]:
    """Return the constructor of the algorithm with this name. Raises :class:`ConfigurationError` if there is none."""
    constructor = ALGORITHMS.get(name.lower().replace("_", "-"))
    if constructor is None:
        raise ConfigurationError(
            f"There is no algorithm {name!r}.",
            f"Use one of {', '.join(ALGORITHMS)}. DiLoCo as it was published is 'standard'.",
        )
    return constructor
