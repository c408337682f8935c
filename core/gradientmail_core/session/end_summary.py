"""What a session tells its user at the end."""

from gradientmail_core.diloco.learner import Learner
from gradientmail_core.engine.learner_interface import LearnerInterface
from gradientmail_core.events import SessionSummary
from gradientmail_core.session.wiring import Parts


def summarize(parts: Parts, learner: LearnerInterface, *, is_job_complete: bool) -> SessionSummary:
    """Return what the session has done and cost. After a complete job, no other node counts as still training."""
    statistics, usage, prices, node = parts.statistics, parts.meter.usage, parts.host.prices, parts.host.node
    training = () if is_job_complete else parts.engine.run_view.nodes.live_learners()
    return SessionSummary(
        node=node,
        url=parts.host.mailbox.url,
        steps=learner.state.local_step,
        merges=statistics.merges,
        shared_merges=statistics.shared_merges,
        lone_merges=statistics.lone_merges,
        waited_seconds=statistics.stall_seconds,
        bytes_up=usage.bytes_up,
        bytes_down=usage.bytes_down,
        dollars=prices.cost(usage.puts + usage.creates + usage.lists, usage.gets, usage.bytes_down),
        store=prices.store,
        tokens_of_others=max(statistics.tokens_of_others, 0) // len(learner.versions),
        other_nodes=tuple(name for name in statistics.other_nodes if name != node),
        refusals=tuple(statistics.refusals),
        still_training=tuple(name for name in training if name != node),
        fragments=len(learner.versions) if isinstance(learner, Learner) else 1,  # gossip merges all at once
    )
