"""What the terminal says about a machine that has run out of memory."""

from collections.abc import Mapping
from typing import Any, Final

from gradientmail_core.hosts.agent.node_state import NodeState
from gradientmail_core.script_hosts.reports import FAILED_ALLOCATION
from gradientmail_core.utils.arithmetic import ceil_div

_OTHER_MACHINE: Final = "add a host with more memory, with --on in a second terminal"
_BY_HAND: Final = (
    "Its memory is too small, and this script's batches can't be halved for it. Stop all, halve the batch size, double "
    "the accumulation, and run the command again. In your own loop, pass accumulate=2 to split(), divide the loss by "
    "2, and step only under `if loader.ends_step:`."
)


def describe_halvings(before: NodeState, now: NodeState) -> list[str]:
    """Return a line for each time that a node has started again with a smaller batch, between two of its states."""
    return [_describe_halving(shortage) for shortage in now.earlier_shortages[len(before.earlier_shortages) :]]


def _describe_halving(shortage: Mapping[str, Any]) -> str:
    """Return the line for one lack of memory, after which the script starts again."""
    batch = shortage["batch"]
    half = ceil_div(batch, 2)
    if batch <= 1:
        return "ran out of memory in an evaluation. It starts again, and moves the outputs off its GPU."
    if shortage["work"] == "evaluation":
        return f"ran out of memory evaluating {batch} samples at once. It starts again with at most {half}."
    return (
        f"ran out of memory with {batch} samples at once. It starts again with at most {half}, and accumulates more, "
        "so the steps stay the same."
    )


def advise_on_memory(state: NodeState, excerpt: str) -> str | None:
    """Return what to do about a node that has ended for lack of memory; None if it has ended for another reason.

    Args:
        state: Its last state.
        excerpt: The end of its output. Only that shows the cause in a loop, or before a trainer has begun.
    """
    if state.shortage is None:
        if not FAILED_ALLOCATION.search(excerpt):
            return None
        if not state.has_joined:
            return (
                "Its memory was full before the training began. If the script evaluates first, stop all, and give that "
                f"a smaller batch. Otherwise {_OTHER_MACHINE}."
            )
    elif "unable to find an engine" in excerpt and state.shortage["batch"] == 1:
        return (
            "cuDNN fails even with one sample. Check that the host's LD_LIBRARY_PATH names no other cuDNN than "
            "PyTorch's own. Otherwise its memory is too small."
        )
    elif state.shortage["batch"]:
        return (
            "Its memory is too small even for one sample at a time. Stop all, and save memory with gradient "
            f"checkpointing, LoRA or shorter samples. Or {_OTHER_MACHINE}."
        )
    elif state.shortage["work"] == "evaluation":
        return (
            "Its memory is too small for the evaluation, whose batches can't be halved for it. Stop all, make them "
            "smaller, and run the command again."
        )
    return _BY_HAND
