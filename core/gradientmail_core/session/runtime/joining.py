"""The steps in which a session joins its run, or creates it."""

import logging
import math
import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any

from gradientmail_core.adapters.description.frozen_fingerprint import combined_digest
from gradientmail_core.adapters.framework_choice import find_model_files
from gradientmail_core.errors import ConfigurationError, RunFinished
from gradientmail_core.events import OldRunContinued, suggest_url
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.membership.learner_interface import LearnerInterface
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.same_model import JOIN_ANYWAY, JoiningModel, ModelView
from gradientmail_core.protocol.description_record import Description
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.protocol.keys import HEARTBEATS, HeartbeatKey, parse_live_key
from gradientmail_core.script_hosts.reports import report
from gradientmail_core.session.runtime.arrival import Arrival
from gradientmail_core.session.runtime.environment_variables import read_switch
from gradientmail_core.session.runtime.notebook_reruns import find_finished
from gradientmail_core.session.runtime.pattern_requests import SessionPatterns
from gradientmail_core.session.runtime.resuming import Resuming
from gradientmail_core.session.runtime.training_thread import Waiting
from gradientmail_core.session.runtime.wiring import Parts
from gradientmail_core.tensors.model import FlatArray, Model
from gradientmail_core.tensors.schema import FragmentLayout, run_lacks_outside_tensors
from gradientmail_core.utils import large_arrays
from gradientmail_core.utils.launch_environment import CONTINUE_PREVIOUS

logger = logging.getLogger("gradientmail")


@dataclass(frozen=True, slots=True)
class Joined:
    """The objects that a session has once it has joined its run and can train.

    Attributes:
        learner: Publishes the model's changes, and writes merges into it, on the training thread.
        waiting: Lets the training thread wait for the engine thread.
        patterns: The session's shared queues, barriers and ranks.
        first_processes: The incarnations (random ids of processes) of all nodes that were known when training began.
    """

    learner: LearnerInterface
    waiting: Waiting
    patterns: SessionPatterns
    first_processes: frozenset[str]


def join_run(
    parts: Parts,
    waiting: Waiting,
    resuming: Resuming,
    pause_and_wait: Callable[[], AbstractContextManager[None]],
    arrival: Arrival,
) -> Joined:
    """Join or create the run, wait for ``min_nodes``, resume, and write the run's parameters into the model.

    This blocks the training thread until the node can train.

    Args:
        pause_and_wait: Returns the context in which the training thread later waits for queues, barriers and ranks.
    """
    model = parts.model
    host = parts.host
    engine = parts.engine
    large_arrays.leave_room_for_checkpoints(sum(math.prod(tensor.shape) for tensor in model.schema.tensors))
    earlier = waiting.run(find_earlier_nodes(host))
    _enter_run(parts, waiting, is_resumed=resuming.has_own_checkpoint or arrival.is_ahead)
    report(has_run=True)

    # Wait for the other nodes. If this model has finished a training here before, their old sessions don't count.
    old_processes = find_finished(model, engine.run_id)
    if old_processes is not None:
        waiting.run(engine.wait_for_new_sessions(old_processes))
    waiting.loop.call(lambda: engine.add_background_task(arrival.watch(host)))
    waiting.run(engine.wait_for_nodes(arrival.patience, lambda: arrival.is_replaced))
    first_processes = frozenset(key.incarnation for key in engine.run_view.nodes.known.heartbeats.values())

    resuming.resume(waiting)
    learner = engine.start_training(model, waiting.loop, waiting.wake)
    getattr(model, "note_joined", lambda: None)()
    resuming.start_saving()

    # Warn if the node continues an idle run by accident. A job's run was chosen on purpose.
    is_intended = parts.statistics.has_resumed or host.splits_work
    if engine.rounds_seen and not earlier.is_training and not is_intended:
        waiting.run(_report_old_run(host, earlier, parts.statistics.joined_at or learner.state.global_step))
    return Joined(learner, waiting, SessionPatterns(host, engine, waiting.loop, pause_and_wait), first_processes)


def _enter_run(parts: Parts, waiting: Waiting, *, is_resumed: bool) -> None:
    """Look for the run in the mailbox, and let the engine join it, or create it from this model's parameters.

    Args:
        is_resumed: Whether the model comes from a checkpoint.

    Raises:
        ConfigurationError: If this node has the name of an invited member, but isn't that member.
    """
    model = parts.model
    host = parts.host
    engine = parts.engine
    algorithm = parts.algorithm

    # Choose the tensors and fragments: those of the run if it exists, or else those of a new one.
    schema = model.schema.choose_view(None)
    layouts = algorithm.partition.layouts(schema, algorithm.fragments)
    found = waiting.run(engine.find_run())
    if found is not None:
        schema = model.schema.choose_view(manifest_schema(found.manifest))
    if not (parts.is_invited or host.can_commit(host.node)):
        raise ConfigurationError(
            f"The name {host.node} is that of an invited member.", "Give this machine another name: node=..."
        )
    if found is not None and run_lacks_outside_tensors(schema, manifest_schema(found.manifest)):
        logger.warning(
            "The optimizer trains tensors outside the model. They are not merged, because this run was created "
            "without them. A run in another mailbox would merge them."
        )
        schema = schema.inside_model()
        layouts = algorithm.partition.layouts(schema, algorithm.fragments)
    layouts = layouts if found is None else found.choose_layouts_to_read(schema)

    # Read and describe this node's model, which the engine compares with the run's.
    parameters = [_read_parameters(model, layout) for layout in layouts]
    frozen_fingerprint = model.frozen_fingerprint
    joining = describe_joining(model, host.node, is_resumed=is_resumed)
    if found is None:
        joining = replace(joining, files=find_model_files(model))
    if joining.view is not None and schema == joining.view.schema:
        frozen_fingerprint = joining.view.fingerprint
    waiting.run(engine.join(found, schema, frozen_fingerprint, layouts, parameters, joining))


def _read_parameters(model: Model, layout: FragmentLayout) -> FlatArray:
    """Return a flat copy of the model's current values of one fragment."""
    values = large_arrays.empty(layout.size)
    model.read(layout, values)
    return values


def describe_joining(model: object, node: str, *, is_resumed: bool) -> JoiningModel:
    """Return what a joining node shows about its model, so that the run can check that it is the same model.

    The description is empty for a model class of the user's own. ``is_resumed`` says whether the model comes from a
    checkpoint. The environment decides whether the node joins despite differences.
    """
    own_description = getattr(model, "description", None)
    description = own_description if isinstance(own_description, Description) else Description()
    joins_anyway = read_switch(JOIN_ANYWAY, os.environ) or read_switch(CONTINUE_PREVIOUS, os.environ)
    output = getattr(getattr(model, "mirrored", model), "probed_output", None)
    description = replace(description, node=node, output=output)
    return JoiningModel(description, is_resumed, joins_anyway, view=_describe_view(model))


def _describe_view(model: Any) -> ModelView | None:
    """Return an mlx-lm adapter's tensors and frozen parameters under PEFT's names; None for other models."""
    frozen = getattr(model, "frozen_in_view", None)
    return None if frozen is None else ModelView(model.schema.view, frozen, combined_digest(frozen))


@dataclass(frozen=True, slots=True)
class EarlierNodes:
    """The nodes that have written heartbeats to a mailbox before this process.

    Attributes:
        idle_seconds: The time since the newest of their heartbeats; None if that is unknown.
        is_training: Whether a node other than this one may still be training.
        pulse: The name of each such node, with the number of its newest heartbeat.
    """

    names: tuple[str, ...]
    idle_seconds: float | None
    is_training: bool
    pulse: frozenset[tuple[str, int]] = frozenset()


async def find_earlier_nodes(host: Host) -> EarlierNodes:
    """Read from the mailbox which nodes have written heartbeats. Call it before this process sends its first one."""
    now = time.time()
    newest = dict[str, tuple[HeartbeatKey, float | None]]()  # each node's newest heartbeat, and its age in seconds
    async for entry in host.mailbox.list(HEARTBEATS):
        key = parse_live_key(entry.key)
        if isinstance(key, HeartbeatKey) and (key.node not in newest or key.number > newest[key.node][0].number):
            age = None if entry.modified is None else max(now - entry.modified, 0.0)
            newest[key.node] = key, age

    def may_be_training(key: HeartbeatKey, age: float | None) -> bool:
        is_recent = age is None or age < host.timeouts.lease
        # "x" has left. "s" is a syncer, which may outlive the training.
        return key.node != host.node and key.state not in ("x", "s") and is_recent

    pulse = frozenset((key.node, key.number) for key, age in newest.values() if may_be_training(key, age))
    ages = [age for _, age in newest.values() if age is not None]
    return EarlierNodes(tuple(sorted(newest)), min(ages, default=None), bool(pulse), pulse)


async def _report_old_run(host: Host, earlier: EarlierNodes, step: int) -> None:
    """Emit a warning that this node continues an idle run, at ``step``.

    There is none if the run only seems idle because this machine's clock is ahead of the store's.
    """
    idle_seconds = earlier.idle_seconds
    lease = host.timeouts.lease
    if idle_seconds is not None and idle_seconds >= lease:
        # This node has just written a heartbeat, so the age of the newest one is the clock's error.
        clock_error = (await find_earlier_nodes(host)).idle_seconds or 0.0
        if clock_error >= lease:
            idle_seconds -= clock_error
            if idle_seconds < lease:
                return
    host.emit(OldRunContinued(host.mailbox.url, step, earlier.names, idle_seconds))


def check_steps_left(
    mailbox: str | os.PathLike[str] | Mailbox, *, run_step: int, trained_steps: int, last_step: int | None
) -> None:
    """Raise :class:`RunFinished` if the run is so far that a fresh trainer would end without a single step.

    A trainer that resumes from a checkpoint may find that the run has finished meanwhile. That isn't an error.

    Args:
        run_step: The step that the run has reached.
        trained_steps: The steps that the trainer has made already, as in its checkpoint.
        last_step: The step at which the trainer ends; None if that is open.
    """
    if trained_steps or last_step is None or run_step < last_step:
        return
    url = os.fspath(mailbox) if isinstance(mailbox, str | os.PathLike) else mailbox.url
    raise RunFinished(
        f"Nothing is left to train: the run at {url} is at step {run_step:,}, and this training ends at step "
        f"{last_step:,}.",
        f"For a new run, use another mailbox, for example {suggest_url(url)}. To continue this one, train for more "
        "steps in total. `gradientmail export` gives its model.",
    )
