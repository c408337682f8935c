"""The places where a session has to tell its two algorithms apart: DiLoCo and gossip."""

from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any, TypeAlias

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import ALGORITHM_NAME as GOSSIP
from gradientmail_core.algorithms.gossip import FactoredGossip, parse_gossip
from gradientmail_core.algorithms.setting_conflicts import NODE_SETTINGS
from gradientmail_core.algorithms.settings_json import change_setting
from gradientmail_core.compat.tape.tape_view import find_tape_step
from gradientmail_core.diloco.node import Node
from gradientmail_core.diloco.rounds.commit_reader import load_latest_commits
from gradientmail_core.engine.learner_interface import LearnerInterface
from gradientmail_core.engine.node_base import NodeBase
from gradientmail_core.engine.roles import Role
from gradientmail_core.engine.run import Host, Run
from gradientmail_core.engine.run_lookup import FoundRun
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import logger
from gradientmail_core.gossip.context import GossipRun
from gradientmail_core.gossip.node import GossipNode, load_newest_model
from gradientmail_core.inspect.status_data import count_job_steps
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import Schema

Algorithm: TypeAlias = DiLoCo | FactoredGossip


def choose_algorithm(algorithm: Algorithm, schema: Schema) -> Algorithm:
    """Return the algorithm with its automatic settings filled in for the model that has this ``schema``.

    Warns if the settings look like those of standard DiLoCo, but aren't. Gossip is returned unchanged.
    """
    if not isinstance(algorithm, DiLoCo):
        return algorithm
    if algorithm._imitates_standard:
        logger.warning(
            "GradientMail: These settings are not standard DiLoCo here, because the outer optimizer and the number "
            "formats have other defaults. For the published algorithm, use algorithm=DiLoCo.standard(sync_every=...)."
        )
    return algorithm.for_model(schema)


def adopt_gossip(own: Algorithm, stored: Mapping[str, object]) -> FactoredGossip | None:
    """Return the gossip algorithm to switch to, if the run uses gossip and the script has named no algorithm.

    Args:
        own: The session's algorithm so far. The result gets the settings that the environment or ``max_cost`` has given
            it.
        stored: The run's settings, or a session's saved state.

    Returns:
        The algorithm, or None if the session keeps its own.

    Raises:
        ConfigurationError: If gossip lacks one of those settings.
    """
    is_gossip = GOSSIP in (stored.get("name"), stored.get("algorithm"))
    if not (is_gossip and isinstance(own, DiLoCo) and own._is_fallback):
        return None
    return FactoredGossip(**select_for_gossip(own._named))


def select_for_gossip(settings: Mapping[str, object]) -> dict[str, Any]:
    """Return the subset of ``settings``, from flags and environment variables, that gossip accepts.

    Settings that concern only a single DiLoCo node are dropped. Any other setting that gossip lacks raises
    :class:`ConfigurationError`.
    """
    known = {field.name for field in fields(FactoredGossip)}
    if unknown := sorted(settings.keys() - known - NODE_SETTINGS):
        raise ConfigurationError(
            f"The run uses gossip, and gossip has no setting {', '.join(unknown)}.",
            "Leave out that argument, flag or variable. Or start a new run with another algorithm.",
        )
    return {name: value for name, value in settings.items() if name in known}


def find_adopted(own: Algorithm | None, node: NodeBase[LearnerInterface] | None) -> Algorithm | None:
    """Return the algorithm that ``node`` has taken over from its run: gossip, or a preset of DiLoCo.

    Returns None if the run uses neither, or if the script has named its ``own`` algorithm.
    """
    if not (isinstance(own, DiLoCo) and own._is_fallback):
        return None
    if isinstance(node, GossipNode) or (isinstance(node, Node) and node.settings._used_preset is not None):
        return node.settings
    return None


def with_budget(algorithm: Algorithm, max_cost: float | str | None) -> Algorithm:
    """Return the algorithm with its cost limit set to ``max_cost``, or unchanged if that is None.

    Raises :class:`ConfigurationError` if a limit is given for gossip, which has no such setting.
    """
    if max_cost is None:
        return algorithm
    if isinstance(algorithm, FactoredGossip):
        raise ConfigurationError("FactoredGossip has no budget.", "Use DiLoCo, or leave max_cost out.")
    return change_setting(algorithm, "max_cost", max_cost)


def create_node(
    algorithm: Algorithm, host: Host, *, min_nodes: int, role: Role, syncer: str | None
) -> NodeBase[LearnerInterface]:
    """Return a node for ``algorithm``. Raises :class:`ConfigurationError` for options that it doesn't support."""
    match algorithm:
        case DiLoCo():
            return Node(host, algorithm, min_nodes=min_nodes, role=role, syncer=syncer)
        case FactoredGossip():
            return GossipNode(host, algorithm, min_nodes=min_nodes, role=role, syncer=syncer)
        case _:
            raise ConfigurationError(f"{algorithm!r} is no algorithm.", "Give DiLoCo(...) or FactoredGossip(...).")


async def download_parameters(host: Host, found: FoundRun) -> tuple[Sequence[FlatArray], int, int | None]:
    """Download the newest merged parameters of a run, whichever algorithm it uses.

    If the store has lost a commit, both the parameters and the step are those of an older commit.

    Returns:
        The flat parameters of each fragment; their step; and the length of the run's shared job, or None without one.
        In a shared job, the step counts the steps of all nodes that the parameters contain.
    """
    settings = found.manifest.algorithm
    if settings.get("name") == GOSSIP:
        run = GossipRun.from_manifest(found.manifest, found.layouts, parse_gossip(settings))
        return *await load_newest_model(host, run), None

    # The commits say where they are in the run. Only the step of a run without commits follows from its settings.
    sync_every = settings.get("sync_every")
    diloco = DiLoCo(
        sync_every=sync_every if isinstance(sync_every, int) and sync_every > 0 else 10**6, fragments=len(found.layouts)
    )
    commits = await load_latest_commits(host, Run(found.manifest, found.digest, found.layouts, diloco), {})

    loaded = [commit.older or commit.latest for commit in commits]
    step = await find_tape_step(host, found.manifest.run, loaded) or max(commit.newest_step for commit in loaded)
    step = min([step, *(commit.older.newest_step for commit in commits if commit.older is not None)])
    job_progress = await count_job_steps(host, found.manifest, (commit.record for commit in loaded))
    parameters = [commit.parameters for commit in commits]
    if job_progress is None:
        return parameters, step, None
    merged_steps, job_steps = job_progress
    return parameters, merged_steps, job_steps
