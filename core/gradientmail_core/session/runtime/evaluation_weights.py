"""Puts the merged parameters into the model for an evaluation, and the node's own parameters back afterwards."""

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Literal, TypeAlias

from gradientmail_core.session.runtime.joining import Joined
from gradientmail_core.session.runtime.wiring import Parts
from gradientmail_core.tensors.model import FlatArray, backup_parameters

logger = logging.getLogger("gradientmail")

EvaluationMode: TypeAlias = Literal["auto", "once", "all", "local", "global"]
"""Which nodes evaluate, and which parameters.

In a shared job, one node evaluates with ``"once"``, and every node with ``"all"``. With ``"local"`` each node evaluates
its own parameters, and with ``"global"`` the last merged ones.
"""

DEFAULT_EVALUATION: EvaluationMode = "auto"
"""In a shared job, this is ``"once"`` if we know all hooks, and else ``"all"``. Otherwise it is ``"local"``."""


def write_parameters(parts: Parts, parameters: Sequence[FlatArray]) -> None:
    """Write the ``parameters`` of all fragments into the model."""
    for layout, values in zip(parts.engine.layouts, parameters, strict=True):
        parts.model.write(layout, values)


@contextmanager
def hold_merged_model(parts: Parts, joined: Joined) -> Iterator[bool]:
    """Load the newest merged parameters into the model for this context, and restore the node's own afterwards.

    Yields:
        True, or False if nothing was merged yet. Then the model stays as it is, and a warning is logged.
    """
    learner = joined.learner
    waiting = joined.waiting
    if not any(learner.versions) and not learner.pending_commits():
        logger.warning("Nothing was merged yet: the model keeps this node's own parameters.")
        yield False
        return
    layouts = parts.engine.layouts
    write_back = backup_parameters(parts.model, layouts)
    try:
        write_parameters(parts, learner.merged_parameters())
        yield True
    finally:
        waiting.update_model(write_back)
