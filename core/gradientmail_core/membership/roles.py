"""Roles: whether a node trains, aggregates, or both.

========  ======  ==========  ========================================================================
role      trains  aggregates  use it
========  ======  ==========  ========================================================================
both      yes     yes         by default
learner   yes     never       on nodes with a slow upload; another node must aggregate
either    yes     if elected  to let the run choose a node that pauses training and aggregates for all
syncer    never   yes         on a machine without a GPU, to relieve all others (``gradientmail syncer``)
========  ======  ==========  ========================================================================

While a syncer is up, the other nodes leave aggregation to it.
"""

from typing import Literal, TypeAlias, get_args

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.keys import NodeState

Role: TypeAlias = Literal["both", "learner", "either", "syncer"]

NON_AGGREGATING_STATES: frozenset[NodeState] = frozenset({"l", "v", "p"})
_LEARNER_STATES: dict[NodeState, NodeState] = {"t": "l", "w": "v", "e": "p"}

DEFAULT_ROLE: Role = "both"


def check_role(role: str) -> Role:
    """Return ``role`` unchanged if it is a valid node role; otherwise raise :class:`ConfigurationError`."""
    if role not in get_args(Role):
        raise ConfigurationError(f"role is {role!r}.", f"Use one of {', '.join(get_args(Role))}.")
    return role  # type: ignore[return-value]  # checked above


def check_training_role(role: str) -> Role:
    """Return ``role`` unchanged, or raise :class:`ConfigurationError` if it is unknown or doesn't train."""
    checked = check_role(role)
    if checked == "syncer":
        raise ConfigurationError(
            "role is 'syncer', which does not train.", "Start it with `gradientmail syncer URL`, or use 'either'."
        )
    return checked


def heartbeat_state_for(role: Role, state: NodeState) -> NodeState:
    """Return the letter that a heartbeat shows for ``state``, if the node has this role.

    The states training, waiting and paused (``t``, ``w``, ``e``) become ``l``, ``v`` and ``p`` for a learner, and ``s``
    for a syncer. All other states stay as they are.
    """
    if role == "learner":
        return _LEARNER_STATES.get(state, state)
    return "s" if role == "syncer" and state in _LEARNER_STATES else state
