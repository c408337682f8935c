"""Mixes as matrices, and by how much they should bring the nodes together."""

from collections.abc import Sequence
from typing import assert_never

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.algorithms.gossip_partners import All, Mix, Nothing, Pair, Peers, choose_partners


def mixing_matrix(mix: Mix, nodes: Sequence[str], seed: str, stage: int = 0) -> NDArray[np.float64]:
    """Return the mix as a matrix over ``nodes``, if all partners answer."""
    index = {node: position for position, node in enumerate(nodes)}
    weights = np.zeros((len(nodes), len(nodes)))
    for node in nodes:
        members = [index[member] for member in (node, *choose_partners(mix, node, nodes, seed, stage))]
        weights[index[node], members] = 1.0 / len(members)
    return weights


def contraction_factor(mix: Mix, nodes: int, rounds: int = 1) -> float:
    """Return ``rho`` of ``algorithms/gossip_partners.py`` for that many nodes and ``rounds`` mixes in a row."""
    match mix:
        case All():
            return 0.0
        case Nothing():
            return 1.0
        case _ if nodes < 2:
            return 1.0
        case Pair() if nodes % 2:  # as among one more node, but the one without a partner keeps its deviation
            return float((_peers_contraction(1, nodes + 1) * (nodes + 1) / nodes) ** rounds)
        case Pair():
            return float(_peers_contraction(1, nodes) ** rounds)
        case Peers(k=k):
            return float(_peers_contraction(min(k, nodes - 1), nodes) ** rounds)
        case _:
            assert_never(mix)


def _peers_contraction(k: int, nodes: int) -> float:
    return (1.0 - k / (nodes - 1)) / (k + 1)
