"""Collects what a node compares with the run when it joins."""

import os
from dataclasses import replace

from gradientmail_core.engine.same_model import JOIN_ANYWAY, JoiningModel
from gradientmail_core.protocol.description_record import Description
from gradientmail_core.session.environment_variables import read_switch


def describe_joining(model: object, node: str, *, is_resumed: bool) -> JoiningModel:
    """Return the description of ``model``, which is empty for a class of the user's own."""
    found = getattr(model, "description", None)
    description = found if isinstance(found, Description) else Description()
    return JoiningModel(replace(description, node=node), is_resumed, read_switch(JOIN_ANYWAY, os.environ))
