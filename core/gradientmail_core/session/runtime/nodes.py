"""Creates the node of an algorithm, and downloads the model of a run, for DiLoCo and gossip alike."""

from collections.abc import Sequence

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import ALGORITHM_NAME as GOSSIP
from gradientmail_core.algorithms.gossip import FactoredGossip, parse_gossip
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.inspect.status_data import count_job_steps
from gradientmail_core.membership.learner_interface import LearnerInterface
from gradientmail_core.membership.roles import Role
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_lookup import FoundRun
from gradientmail_core.migrate.job_upgrade import upgrade_job
from gradientmail_core.migrate.tape.tape_view import find_tape_step
from gradientmail_core.modes.gossip.context import GossipRun
from gradientmail_core.modes.gossip.node import GossipNode, load_newest_model
from gradientmail_core.node.node import Node
from gradientmail_core.node.node_base import NodeBase
from gradientmail_core.node.rounds.commit_reader import load_latest_commits
from gradientmail_core.session.runtime.algorithm_dispatch import Algorithm
from gradientmail_core.tensors.model import FlatArray


def create_node(
    algorithm: Algorithm, host: Host, *, min_nodes: int, role: Role, syncer: str | None
) -> NodeBase[LearnerInterface]:
    """Return a node for ``algorithm``. Raises :class:`ConfigurationError` for options that it doesn't support."""
    match algorithm:
        case DiLoCo():
            return Node(host, algorithm, min_nodes=min_nodes, role=role, syncer=syncer, on_accepted=upgrade_job)
        case FactoredGossip():
            return GossipNode(host, algorithm, min_nodes=min_nodes, role=role, syncer=syncer)
        case _:
            raise ConfigurationError(f"{algorithm!r} is no algorithm.", "Give DiLoCo(...) or FactoredGossip(...).")


def find_adopted(own: Algorithm | None, node: NodeBase[LearnerInterface] | None) -> Algorithm | None:
    """Return the algorithm that ``node`` has taken over from its run: gossip, or a preset of DiLoCo.

    Returns None if the run uses neither, or if the script has named its ``own`` algorithm.
    """
    if not (isinstance(own, DiLoCo) and own._is_fallback):
        return None
    if isinstance(node, GossipNode) or (isinstance(node, Node) and node.settings._used_preset is not None):
        return node.settings
    return None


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
