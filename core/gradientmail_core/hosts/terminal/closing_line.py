"""The last line of a command with hosts: how much sooner the job has ended, and which machine has trained how much."""

from collections.abc import Mapping, Sequence

from gradientmail_core.hosts.agent.node_state import NodeState


def describe_closing(local: Sequence[NodeState], hosts: Mapping[str, Sequence[NodeState]]) -> str:
    """Return the line for a job that this computer has finished; an empty text if it has finished none.

    Args:
        local: The last states of this computer's nodes.
        hosts: The same for each host, by its name.
    """
    finished = next((state for state in local if state.has_finished_job), None)
    if finished is None:
        return ""
    shares = [f"{sum(state.steps for state in local):,} here"]
    shares += [f"{sum(state.steps for state in states):,} on {name}" for name, states in hosts.items() if states]
    sentences = (finished.verdict, finished.outcome, f"Steps trained: {', '.join(shares)}")
    return " ".join(f"{sentence}." for sentence in sentences if sentence)
