"""Says how a script has ended on a machine, and after a failure what the user can do."""

import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeAlias

from gradientmail_core.events import count_of
from gradientmail_core.hosts.agent.node_state import KILLED, NodeState
from gradientmail_core.hosts.agent.tools import quote_end
from gradientmail_core.hosts.terminal.memory_lines import advise_on_memory

# A running job's hosts all get the files as they were at its start, so only a new start sends a mended one.
TRY_AGAIN: Final = "Then start again, after Ctrl-C if the job still runs."
_REMEDIES: Final = {
    "No space left|Disk quota": "Its disk is full. Free some space, or choose another disk with --host-folder PATH.",
    r"(?i)gated repo|\b401 |token is required|api[_ ]key": "If it lacks a key, send that, as in --env HF_TOKEN.",
    r"reads the variable (\w+)": r"Add --env \1, so that all machines train alike.",
    "activate: No such|open .*activate|conda: (command )?not found": "Remove the line that activates an environment, "
    "and activate that before `gradientmail run`.",
    "support .?nn.DataParallel": "Add --each-gpu, so that each of its cards trains by itself.",
    "You requested gpu": 'It has fewer cards. Use devices="auto", and choose your own with CUDA_VISIBLE_DEVICES.',
    "(?i)address already in use": "If the script starts a process for each card itself, add --no-each-gpu.",
    r"Failed to find C compiler|Python\.h: No such": "Install gcc and Python's headers there.",
    "No module named": "If the module is yours, add --include PATH for its folder. With --python, install it there.",
    "FileNotFoundError|No such file": "If the file is outside of this folder, add --include PATH, and give the script "
    "a relative path or an argument.",
    "KeyError: '([A-Z_0-9]+)'": r"If that is a variable, add --env \1.",
    "(RunMismatch|SchemaMismatch|ConfigurationError): ": "",  # ours end with a remedy
}
"""Maps a pattern in the last output of a failed script to the advice that the user gets. The first match counts."""
_REFUSAL: Final = re.compile(r"errors\.RunMismatch: (.+)", re.DOTALL)
"""The error by which the job refuses a machine. It says why and what to change, so its traceback adds nothing."""
_LOG_TAIL_BYTES: Final = 1 << 16

FindRemedy: TypeAlias = Callable[[str], str | None]
"""Gets the last output of a failed script, and returns a remedy if it knows one."""


def describe_end(state: NodeState, log: Path, find_remedy: FindRemedy | None = None) -> str:
    """Return the message that says how a node has ended.

    Args:
        state: The node's last state.
        log: The file with its output, whose end is quoted if it has failed.
        find_remedy: Is asked first for the remedy of a failure.
    """
    steps = count_of(state.steps, "step")
    if state.has_result:
        return f"finished, and has trained {steps}."
    if state.is_released:
        return f"has left after {steps}, because the job doesn't need it."
    if state.was_signalled:
        return f"stopped after {steps}."

    cause = f"the script has failed with exit code {state.code}"
    if state.code == 0:
        cause = "the script has ended " + ("before the job" if state.has_joined else "without joining the run")
    elif state.code == KILLED:
        cause = "the script was killed, perhaps for lack of memory"

    output = _read_through_cause(log)
    excerpt = quote_end(output, 6)
    if refusal := _REFUSAL.search(excerpt):
        return " ".join(f"is left out. {refusal[1]} {_match_remedy(excerpt)}".split())
    if state.has_finished_job:
        return (
            f"has trained {steps}, and the job is finished. Its script has stopped afterwards:{quote_end(output, 1)} "
            f"All its output is in {os.path.relpath(log)}."
        )
    advice = advise_on_memory(state, excerpt)
    if state.label and advice is not None:
        advice += " If the model needs all cards of the machine at once, add --no-each-gpu."
    if advice is None:
        own_remedy = find_remedy and find_remedy(quote_end(output, 20))  # an ImportError can take a dozen lines
        advice = f"{own_remedy or _match_remedy(excerpt)} {TRY_AGAIN}".lstrip()
    return f"{cause}:{excerpt} {advice} All its output is in {os.path.relpath(log)}."


def _read_through_cause(log: Path) -> str:
    """Return the end of a log, up to the error that has caused the failure."""
    output = ""
    with suppress(OSError), log.open("rb") as file:
        file.seek(max(log.stat().st_size - _LOG_TAIL_BYTES, 0))
        output = file.read().decode(errors="replace")

    # Tools such as trl and torchrun add a traceback of their own, after the one that shows the cause.
    through_first_error = re.search(
        r"(?s).*?Traceback \(most.*?\n(\[rank\d+\]: )?[\w.]+(Error|Exception|Mismatch)\b[^\n]*", output
    )
    if through_first_error and re.search("CalledProcessError|ChildFailedError", output):
        return through_first_error[0]
    return output


def _match_remedy(excerpt: str) -> str:
    """Return the general advice for the last lines of a failed script's output."""
    for pattern, remedy in _REMEDIES.items():
        if match := re.search(pattern, excerpt):
            return match.expand(remedy)
    return "Mend that."
