"""The steps in which a session joins its run, or creates it."""

import logging
import math
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

from gradientmail_core import large_arrays
from gradientmail_core.engine.learner_interface import LearnerInterface
from gradientmail_core.engine.same_model import JOIN_ANYWAY, JoiningModel
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import OldRunContinued
from gradientmail_core.protocol.description_record import Description
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.session.environment_variables import read_switch
from gradientmail_core.session.notebook_reruns import find_finished
from gradientmail_core.session.pattern_requests import SessionPatterns
from gradientmail_core.session.resuming import Resuming
from gradientmail_core.session.reused_mailbox import find_earlier_nodes
from gradientmail_core.session.training_thread import Waiting
from gradientmail_core.session.wiring import Parts
from gradientmail_core.tensors.model import FlatArray, Model
from gradientmail_core.tensors.schema import FragmentLayout, leaves_out_outside

logger = logging.getLogger("gradientmail")


@dataclass(frozen=True, slots=True)
class Joined:
    """What a session has once it trains. ``first_processes`` are the incarnations of all nodes when it began."""

    learner: LearnerInterface
    waiting: Waiting
    patterns: SessionPatterns
    first_processes: frozenset[str]


def join_run(
    parts: Parts, waiting: Waiting, resuming: Resuming, pause_and_wait: Callable[[], AbstractContextManager[None]]
) -> Joined:
    """Join the run, wait for ``min_nodes``, resume, and write the run's parameters into the model."""
    model, host, engine = parts.model, parts.host, parts.engine
    large_arrays.leave_room_for_checkpoints(sum(math.prod(tensor.shape) for tensor in model.schema.tensors))
    earlier = waiting.run(find_earlier_nodes(host))
    _enter_run(parts, waiting, is_resumed=resuming.has_own_checkpoint)
    if (processes := find_finished(model, engine.run_id)) is not None:
        waiting.run(engine.wait_for_new_sessions(processes))
    waiting.run(engine.wait_for_nodes())
    first_processes = frozenset(key.incarnation for key in engine.run_view.nodes.known.heartbeats.values())
    resuming.resume(waiting)
    learner = engine.start_training(model, waiting.loop, waiting.wake)
    getattr(model, "note_joined", bool)()
    resuming.start_saving()
    if engine.rounds_seen and not earlier.is_training and not parts.statistics.has_resumed:
        host.emit(OldRunContinued(host.mailbox.url, learner.state.global_step, earlier.names, earlier.idle_seconds))
    return Joined(learner, waiting, SessionPatterns(host, engine, waiting.loop, pause_and_wait), first_processes)


def _enter_run(parts: Parts, waiting: Waiting, *, is_resumed: bool) -> None:
    model, host, engine, algorithm = parts.model, parts.host, parts.engine, parts.algorithm
    schema = model.schema
    layouts = algorithm.partition.layouts(schema, algorithm.fragments)
    found = waiting.run(engine.find_run())
    if not (parts.is_invited or host.can_commit(host.node)):
        raise ConfigurationError(
            f"The name {host.node} is that of an invited member.", "Give this machine another name: node=..."
        )
    if found is not None and leaves_out_outside(schema, manifest_schema(found.manifest)):
        logger.warning(
            "The optimizer trains tensors outside the model. They are not merged, because this run was created "
            "without them. A run in another mailbox would merge them."
        )
        schema = schema.inside_model()
        layouts = algorithm.partition.layouts(schema, algorithm.fragments)
    layouts = layouts if found is None else found.choose_layouts_to_read(schema)
    parameters = [_read_parameters(model, layout) for layout in layouts]
    frozen = model.frozen_fingerprint
    own = describe_joining(model, host.node, is_resumed=is_resumed)
    waiting.run(engine.join(found, schema, frozen, layouts, parameters, own))


def _read_parameters(model: Model, layout: FragmentLayout) -> FlatArray:
    values = large_arrays.empty(layout.size)
    model.read(layout, values)
    return values


def describe_joining(model: object, node: str, *, is_resumed: bool) -> JoiningModel:
    """Return the description of ``model``, which is empty for a class of the user's own."""
    found = getattr(model, "description", None)
    description = found if isinstance(found, Description) else Description()
    return JoiningModel(replace(description, node=node), is_resumed, read_switch(JOIN_ANYWAY, os.environ))
