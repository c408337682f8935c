"""The demo's results as a table and as JSON."""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass

from demo.results import ChurnEvent, Outcome, Results, mean, ratio
from demo.settings import Settings
from gradientmail_core.algorithms.outer_optimizers import DEFAULT_OUTER
from gradientmail_core.utils.number_formatting import format_count


@dataclass(frozen=True, slots=True)
class Setup:
    """The demo's configuration for the report: ``nodes`` nodes train ``trained_parameters`` of all ``parameters``."""

    settings: Settings
    nodes: int
    parameters: int
    trained_parameters: int
    initial_loss: float
    mailbox: str


def as_json(setup: Setup, results: Results) -> dict[str, object]:
    """The results as plain JSON values. Losses, times and their ratios are those of the means over the seeds."""
    events = results.churn.events if results.churn else ()
    return {
        "model": setup.settings.model,
        "pretrained": setup.settings.is_pretrained,
        **_compare(results.alone, results.merged),
        "time_ratio": ratio(results, _seconds),
        "loss_ratio": ratio(results, _loss),
        "per_seed": [
            {"seed": alone.seed, **_compare([alone], [merged])}
            for alone, merged in zip(results.alone, results.merged, strict=True)
        ],
        "initial_loss": setup.initial_loss,
        "churn_loss": results.churn.loss if results.churn else None,
        "nodes": setup.nodes,
        "parameters": setup.parameters,
        "trained_parameters": setup.trained_parameters,
        "settings": asdict(setup.settings),
        "outer": DEFAULT_OUTER.settings(),
        "mailbox": setup.mailbox,
        "seconds": results.seconds,
        "joins": [asdict(event) for event in events if event.what == "join"],
        "kills": [asdict(event) for event in events if event.what == "kill"],
        "runs": {
            "single": [asdict(outcome) for outcome in results.alone],
            "merged": [asdict(outcome) for outcome in results.merged],
            "churn": asdict(results.churn) if results.churn else None,
        },
    }


def as_table(setup: Setup, results: Results) -> str:
    """The results as a text table, at most 120 columns wide."""
    sections = (
        _format_means(setup, results),
        _format_seeds(setup, results) if len(results.alone) > 1 else [],
        [_format_churn_event(event) for event in results.churn.events] if results.churn else [],
        [
            summarize(setup, results),
            "Times are those of the whole commands, with their imports and the start of the hosts.",
        ],
    )
    return "\n\n".join("\n".join(lines) for lines in sections if lines)


def describe_model(setup: Setup) -> str:
    """The model's name and size."""
    trained = format_count(setup.trained_parameters)
    if not setup.settings.is_pretrained:
        return f"The built-in GPT ({trained} parameters)"
    return f"{setup.settings.model} ({format_count(setup.parameters)} parameters, {trained} trained with LoRA)"


def summarize(setup: Setup, results: Results) -> str:
    """The result in one sentence."""
    change = ratio(results, _loss) - 1
    return (
        f"{setup.nodes} nodes needed {ratio(results, _seconds):.2f} of the time, "
        f"with a loss {100 * abs(change):.1f} % {'above' if change > 0 else 'below'} that of one node."
    )


def _compare(alone: Sequence[Outcome], merged: Sequence[Outcome]) -> dict[str, float]:
    """Return the mean loss and the mean seconds of the runs alone and of the merged runs, by their JSON names."""
    return {
        "single_loss": mean(alone, _loss),
        "merged_loss": mean(merged, _loss),
        "single_seconds": mean(alone, _seconds),
        "merged_seconds": mean(merged, _seconds),
    }


def _format_means(setup: Setup, results: Results) -> list[str]:
    groups = {"one node alone": results.alone, f"{setup.nodes} nodes": results.merged}
    if results.churn:
        groups["join and kill"] = (results.churn,)

    def row(name: str, number_format: str, figure: Callable[[Outcome], float]) -> tuple[str, ...]:
        means = (mean(group, figure) for group in groups.values())
        return (name, *(format(value, number_format) if value else "-" for value in means))

    return _align_columns(
        [
            (f"a job of {setup.settings.steps} steps", *groups),
            row("seconds", ".1f", _seconds),
            row("held-out loss", ".3f", _loss),
            row("steps of the busiest node", ".0f", lambda outcome: max(outcome.steps.values())),
            row("commits", ".0f", lambda outcome: outcome.commits),
            row("requests", ",.0f", lambda outcome: outcome.requests),
            row("MB up and down", ".1f", lambda outcome: outcome.bytes / 1e6),
        ]
    )


def _format_seeds(setup: Setup, results: Results) -> list[str]:
    rows = [
        (str(alone.seed), f"{alone.seconds:.1f}", f"{merged.seconds:.1f}", f"{alone.loss:.3f}", f"{merged.loss:.3f}")
        for alone, merged in zip(results.alone, results.merged, strict=True)
    ]
    return _align_columns(
        [("seed", "seconds alone", f"{setup.nodes} nodes", "loss alone", f"{setup.nodes} nodes"), *rows]
    )


def _format_churn_event(event: ChurnEvent) -> str:
    return f"  {event.what:<7}  {event.node} (pid {event.pid}) at step {event.step}, after {event.seconds:.1f} s"


def _loss(outcome: Outcome) -> float:
    return outcome.loss


def _seconds(outcome: Outcome) -> float:
    return outcome.seconds


def _align_columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Lines of a table: the first row is the header, the first column is left-aligned, the others right-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]

    def align(row: Sequence[str]) -> str:
        right_aligned = (cell.rjust(width) for cell, width in zip(row[1:], widths[1:], strict=True))
        return "  " + "   ".join([row[0].ljust(widths[0]), *right_aligned])

    lines = [align(row) for row in rows]
    return [lines[0], "  " + "-" * (len(lines[0]) - 2), *lines[1:]]
