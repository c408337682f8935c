"""Lays out the text of ``gradientmail status``, with the most important lines first."""

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import ALGORITHM_NAME as GOSSIP
from gradientmail_core.algorithms.quorum import ALL_LEARNERS
from gradientmail_core.events import count_of
from gradientmail_core.inspect.job_outcome import JobOutcome
from gradientmail_core.inspect.status_data import NodeStatus, RoundStatus, RunStatus, format_age
from gradientmail_core.tools.cli.state_labels import STATE_LABELS
from gradientmail_core.utils.number_formatting import format_bytes, format_count
from gradientmail_core.utils.wrapping import INDENT, wrap_words

SHOWN_EVALUATIONS = 10
SHOWN_GONE_NODES = 6
"""Each restart adds a name, and these must not push the progress off the screen."""
SHOWN_SETTINGS = ("sync_every", "quorum_size", "delta_codec", "commit_codec", "master_dtype")
"""The settings that the status shows if they differ from the default."""


def format_status(
    status: RunStatus, *, origin: str = "", start: str = "", details: bool = False, width: int = 80
) -> Iterator[str]:
    """Yield the lines that ``gradientmail status`` prints: progress, machines, the run, and its results.

    Args:
        origin: A phrase on how the run was found, if the user hasn't named it.
        start: When the training was started, and with which command.
        details: Also show the merges of each fragment, and what is stored.
        width: The most characters in a line. Only a long URL or name exceeds it.
    """
    lines = [*_format_overview(status, origin, start, details=details), *(_format_details(status) if details else ())]
    for line in lines:
        margin = INDENT if line.startswith(INDENT) else ""
        wrapped = wrap_words(line.removeprefix(margin), width - len(margin))
        yield from (margin + part for part in wrapped.split("\n"))


def _format_overview(status: RunStatus, origin: str, start: str, *, details: bool) -> Iterator[str]:
    """Yield the lines that are always shown, before they are wrapped."""
    yield from status.headlines
    yield from (INDENT + line for line in _format_nodes(status, details=details))
    yield from filter(None, (status.check, *status.warnings))
    yield ""
    yield f"Run {status.run[:8]} at {_shorten_url(status.url)}"
    if origin:
        yield f"  This is {origin}."
    if start:
        yield f"  started {start}"
    yield f"  settings: {', '.join(_format_settings(status.settings))}"
    data = f"{format_count(status.tokens)} {status.data_unit} merged"
    yield f"  {format_count(status.parameters)} parameters, {data} in {count_of(status.merges, 'merge')}"
    if status.dollars:
        data_per_dollar = f"{format_count(status.tokens / status.dollars)} {status.data_unit} per dollar"
        yield f"  merges have cost about ${status.dollars:,.2f} at the list prices of {status.store}: {data_per_dollar}"
    if isinstance(budget := status.settings.get("max_cost"), float):
        yield f"  budget: ${budget:,.2f} a day for each machine"
    refusals = (f"{node} ({reason})" for round in status.rounds for node, reason in round.refusals)
    if refused := ", ".join(dict.fromkeys(refusals)):
        yield f"  recent merges have refused {refused}"
    yield from _format_section("Logged by the trainers (mean of all machines)", list(_format_logged(status.outcome)))
    yield from _format_section("Evaluations", list(_format_evaluations(status.outcome)))
    yield from _format_section("Kept models (for export --step and fork --step)", list(_format_kept(status.outcome)))


def _format_details(status: RunStatus) -> Iterator[str]:
    """Yield the sections of ``--details``: the model's fragments, their recent merges, and the stored bytes."""
    fragments = [
        f"fragment {index}: {fragment.version}, {format_age(fragment.age)}"
        for index, fragment in enumerate(status.fragments)
    ]
    yield from _format_section(f"Newest {status.unit} of each fragment", fragments)
    is_gossip = status.settings.get("name") == GOSSIP
    yield from _format_section("Recent merges", [_format_round(round, is_gossip) for round in status.rounds])
    yield from _format_section("Stored", [f"{kind}: {format_bytes(size)}" for kind, size in status.stored.items()])


def _shorten_url(url: str) -> str:
    """Return the URL of a directory in or above the current folder as a relative path, and any other unchanged."""
    # A folder that shares only its first part with the current one, such as /home, is clearer in full.
    for depth, folder in enumerate([Path.cwd(), *Path.cwd().parents][:-2]):
        inner = url.removeprefix(f"{folder.as_uri()}/")
        if inner != url and not {*inner} & {"%", "?"}:
            return "../" * depth + inner
    return url


def _format_settings(settings: Mapping[str, object]) -> Iterator[str]:
    """Yield the algorithm's name, and then short texts for its notable settings, such as ``sync_every=50``."""
    yield str(settings.get("name", "DiLoCo"))
    if isinstance(preset := settings.get("preset"), dict):
        yield f"preset {preset.get('name')}"
    if settings.get("sync_every") == 0:
        yield "the interval between merges is chosen automatically"
    defaults = DiLoCo().shared_settings()
    for name in SHOWN_SETTINGS:
        if (value := settings.get(name)) and value != defaults[name]:
            yield f"{name}={'all' if value == ALL_LEARNERS else value}"
    if settings.get("name") == GOSSIP:
        for name in ("mix1", "mix2", "outer"):
            if isinstance(part := settings.get(name), dict):
                yield f"{name}={part.get('name')}"


def _format_section(title: str, lines: Sequence[str]) -> Iterator[str]:
    """Yield an empty line, the title and the indented ``lines``. Yields nothing if there are no lines."""
    if lines:
        yield ""
        yield title
        yield from (f"  {line}" for line in lines)


def _format_logged(outcome: JobOutcome) -> Iterator[str]:
    """Yield a line for each metric that the trainers have logged, with its first, middle and last value."""
    for name, curve in outcome.logged.items():
        points = dict([curve[0], curve[len(curve) // 2], curve[-1]])
        yield f"{name}: {', '.join(f'{value:.4g} at step {step:,}' for step, value in points.items())}"


def _format_evaluations(outcome: JobOutcome) -> Iterator[str]:
    """Yield a line for the best evaluation, and for a few evenly spaced ones that end with the newest."""
    count = len(outcome.evaluations)
    stride = max(math.ceil(count / SHOWN_EVALUATIONS), 1)
    for number, evaluation in enumerate(outcome.evaluations, 1):
        is_best = evaluation is outcome.best
        if (count - number) % stride == 0 or is_best:
            best_mark = " (best)" if is_best else ""
            yield f"step {evaluation.step:,}: {outcome.format_metrics(evaluation)}, on {evaluation.node}{best_mark}"
    if stride > 1:
        yield f"--json and --html have all {count:,}"


def _format_kept(outcome: JobOutcome) -> Iterator[str]:
    """Yield a line for each earlier model that the mailbox keeps, with its step and the merged steps in it."""
    for model in outcome.kept_models:
        is_best = outcome.best is not None and outcome.best.step == model.step
        best_mark = " (best)" if is_best else ""
        why = ", as its merge came at another step" if model.merged != model.step else ""
        # The step has no separators, so that it can be pasted into a command.
        yield f"step {model.step}: contains {count_of(model.merged, 'merged step')}{why}{best_mark}"


def _format_nodes(status: RunStatus, *, details: bool) -> Iterator[str]:
    """Yield a line for each node: first those that are up, and then the ones that were seen last."""
    live = [node for node in status.nodes if node.is_alive]
    gone = sorted((node for node in status.nodes if not node.is_alive), key=lambda node: node.age or 0.0)
    shown = sorted(gone if details else gone[:SHOWN_GONE_NODES], key=lambda node: node.name)
    yield from (_format_node(node, status, details=details) for node in (*live, *shown))
    if len(gone) > len(shown):
        yield f"and {len(gone) - len(shown)} more from before"


def _format_node(node: NodeStatus, status: RunStatus, *, details: bool) -> str:
    """Describe a node in one line: its state, steps and speed. ``details`` adds its last merge and its framework."""
    has_left = node.state == "x"
    trained = f"trained {count_of(node.step, 'step')}"
    if not has_left:  # its last heartbeat may be old, or from before its first step
        trained = f"trained {node.step:,}+ steps" if node.step else ""
    parts = [
        "faulty" if node.name in status.faulty else "",
        STATE_LABELS[node.state] if node.is_alive or has_left else "not responding",
        f"step {node.step:,}" if status.job is None else trained,
        "" if node.step_seconds is None else f"{node.step_seconds:.3g} s a step",
    ]
    if details:
        unit = status.data_unit.removesuffix("s") if node.tokens == 1 else status.data_unit
        parts.append("" if node.tokens is None else f"{format_count(node.tokens)} {unit} in its last merge")
        parts.append(node.framework)
    if details or not node.is_alive:
        parts.append(f"seen {format_age(node.age)}")
    return f"{node.name}: {', '.join(filter(None, parts))}"


def _format_round(round: RoundStatus, is_gossip: bool) -> str:
    """Describe one merge of a fragment in one line: its step or round, the merged nodes, and the refused ones."""
    merged = ", ".join(f"{node} ({count_of(steps, 'step')})" if steps else node for node, steps in round.participants)
    refused = "".join(f"; refused {node} ({reason})" for node, reason in round.refusals)
    # Gossip doesn't store its steps, and a round may have ended early.
    when = f"round {round.round:,}" if is_gossip else f"step {round.step:,}"
    return f"{when}, fragment {round.fragment}: {merged or 'nothing merged'}{refused}"
