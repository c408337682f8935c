"""The demo's results as a table and as JSON."""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass

from demo.results import ChurnEvent, Outcome, Results, mean
from demo.settings import Settings
from gradientmail_core.algorithms.diloco import DEFAULT_OUTER


@dataclass(frozen=True, slots=True)
class Setup:
    """What was run: ``nodes`` merged nodes, and a model with ``parameters`` parameters."""

    settings: Settings
    nodes: int
    parameters: int
    mailbox: str


def as_json(setup: Setup, results: Results) -> dict[str, object]:
    """The results as plain JSON values. ``single_loss`` and ``merged_loss`` are means over the seeds."""
    return {
        "single_loss": mean(results.alone, lambda outcome: outcome.loss),
        "merged_loss": mean(results.merged, lambda outcome: outcome.loss),
        "per_seed": [
            {"seed": alone.seed, "single_loss": alone.loss, "merged_loss": merged.loss}
            for alone, merged in zip(results.alone, results.merged, strict=True)
        ],
        "churn_loss": results.churn.loss,
        "nodes": setup.nodes,
        "parameters": setup.parameters,
        "settings": asdict(setup.settings),
        "outer": DEFAULT_OUTER.settings(),
        "mailbox": setup.mailbox,
        "seconds": results.seconds,
        "joins": [asdict(event) for event in results.churn.events if event.what == "join"],
        "kills": [asdict(event) for event in results.churn.events if event.what == "kill"],
        "runs": {
            "single": [asdict(outcome) for outcome in results.alone],
            "merged": [asdict(outcome) for outcome in results.merged],
            "churn": asdict(results.churn),
        },
    }


def as_table(setup: Setup, results: Results) -> str:
    """The results as a text table, at most 120 columns wide."""
    sections = (
        _format_losses(setup, results),
        _format_costs(setup, results),
        [*_format_setup(setup), *map(_format_churn_event, results.churn.events)],
    )
    return "\n\n".join("\n".join(lines) for lines in sections)


def _format_losses(setup: Setup, results: Results) -> list[str]:
    losses = [
        (str(alone.seed), alone.loss, merged.loss) for alone, merged in zip(results.alone, results.merged, strict=True)
    ]
    if len(losses) > 1:
        losses.append(("mean", mean(results.alone, _loss), mean(results.merged, _loss)))
    rows = [(seed, f"{alone:.3f}", f"{merged:.3f}", f"{merged - alone:+.3f}") for seed, alone, merged in losses]
    header = ("seed", "one node alone", f"{setup.nodes} nodes merged", "difference")
    title = f"Held-out loss after {setup.settings.steps} steps of each node, in nats per byte"
    return [title, "", *_align_columns([header, *rows])]


def _format_costs(setup: Setup, results: Results) -> list[str]:
    groups = (results.alone, results.merged, (results.churn,))

    def row(name: str, number_format: str, figure: Callable[[Outcome], float]) -> tuple[str, ...]:
        means = (mean(group, figure) for group in groups)
        return (name, *(format(value, number_format) if value else "-" for value in means))

    return _align_columns(
        [
            ("mean per run", "one node alone", f"{setup.nodes} nodes merged", "join and kill"),
            row("held-out loss", ".3f", _loss),
            row("seconds", ".1f", lambda outcome: outcome.seconds),
            row("commits", ".0f", lambda outcome: outcome.commits),
            row("requests", ",.0f", lambda outcome: outcome.requests),
            row("MB up and down", ".1f", lambda outcome: outcome.bytes / 1e6),
        ]
    )


def _format_setup(setup: Setup) -> list[str]:
    settings = setup.settings
    fragments = "the whole model" if settings.fragments == 1 else f"{settings.fragments} fragments in turn"
    return [
        f"  model    {setup.parameters:,} parameters: {settings.layers} layers of width {settings.width}",
        f"  node     {settings.steps} steps of {settings.batch} x {settings.context} bytes, AdamW at {settings.lr:g}",
        f"  merge    {fragments}, every {settings.sync_every} steps, waiting for all live nodes",
        f"  outer    {type(DEFAULT_OUTER).__name__}, the default",
        f"  mailbox  {setup.mailbox}",
    ]


def _format_churn_event(event: ChurnEvent) -> str:
    return f"  {event.what:<7}  {event.node} (pid {event.pid}) at step {event.step}, after {event.seconds:.1f} s"


def _loss(outcome: Outcome) -> float:
    return outcome.loss


def _align_columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Lines of a table: the first row is the header, the first column is left-aligned, the others right-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [
        "  "
        + "   ".join(
            [row[0].ljust(widths[0]), *(cell.rjust(width) for cell, width in zip(row[1:], widths[1:], strict=True))]
        )
        for row in rows
    ]
    return [lines[0], "  " + "-" * (len(lines[0]) - 2), *lines[1:]]
