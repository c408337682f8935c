"""Writes the rows as Markdown."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from benchmarks.by_the_clock.comparison import Comparison, Entry, judge_model, list_comparisons
from benchmarks.by_the_clock.grid import FLEETS, LINKS, WORKLOADS, Trial
from benchmarks.by_the_clock.rows import Rows
from benchmarks.by_the_clock.script.methods import METHODS

SHARED: Final = [method for method in METHODS.values() if method.kind != "alone"]
LEGEND: Final = (
    "Figures are times as fast as one machine, for the whole command. ~~Struck out~~: the model is worse. "
    "?: it hasn't been judged. †: timed on fewer steps, and extended by the steady ones."
)


def format_report(rows: Rows) -> str:
    """Return all tables, beginning with the rows that GradientMail loses."""
    comparisons = list_comparisons(rows)
    parts = [LEGEND, "### Rows that we lose", _format_lost(comparisons)]
    for name, workload in WORKLOADS.items():
        own = [comparison for comparison in comparisons if comparison.workload == name]
        tables = [_format_times(own), _format_ours(own), _format_losses(name, rows)]
        if any(tables):
            parts += [f"### {workload.title}", *filter(None, tables)]
    sources = sorted({f"{result.commit} ({result.processor})" for result in rows.values()})
    return "\n\n".join([*parts, f"Measured at {', '.join(sources)}."]) if rows else "There are no rows yet."


def format_summary(rows: Rows) -> str:
    """Return a line for each comparison: GradientMail, and the fastest peer whose model is as good."""
    lines = []
    for comparison in list_comparisons(rows):
        best = comparison.best_peer
        figures = map(_format_plainly, (comparison.ours, best))
        job = WORKLOADS[comparison.workload].title
        lines.append([job, *_name(comparison), *figures, best.method.title if best else ""])
    return _format_table(["job", "machines", "link", "GradientMail", "best peer", "which is"], lines)


def format_entry(entry: Entry | None) -> str:
    if entry is None:
        return ""
    figure = f"{entry.times_as_fast:.2f}"
    judged = {True: figure, False: f"~~{figure}~~", None: f"{figure}?"}[entry.is_as_good]
    return f"{judged}†" if entry.result.added_seconds else judged


def _format_plainly(entry: Entry | None) -> str:
    """Return an entry's figure with its verdict in words, for a table that has no legend."""
    if entry is None:
        return ""
    verdict = {True: "", False: ", **worse model**", None: ", not judged"}[entry.is_as_good]
    return f"{entry.times_as_fast:.2f}{verdict}"


def _format_lost(comparisons: Sequence[Comparison]) -> str:
    lines = [
        [
            WORKLOADS[comparison.workload].title,
            *_name(comparison),
            format_entry(comparison.ours),
            format_entry(comparison.best_peer),
            comparison.best_peer.method.title if comparison.best_peer else "",
        ]
        for comparison in comparisons
        if comparison.is_lost
    ]
    compared = sum(bool(comparison.is_lost or (comparison.ours and comparison.best_peer)) for comparison in comparisons)
    table = _format_table(["job", "machines", "link", "GradientMail", "best peer", "which is"], lines)
    return f"{len(lines)} of {compared} compared rows.\n\n{table}".strip()


def _format_times(comparisons: Sequence[Comparison]) -> str:
    lines = []
    for comparison in comparisons:
        entries = {entry.method: entry for entry in comparison.entries}
        lines.append([*_name(comparison), *(format_entry(entries.get(method)) for method in SHARED)])
    return _format_table(["machines", "link", *(method.title for method in SHARED)], lines)


def _format_ours(comparisons: Sequence[Comparison]) -> str:
    def list_lines() -> Iterator[list[str]]:
        for comparison in comparisons:
            if ours := comparison.ours:
                result = ours.result
                yield [
                    *_name(comparison),
                    f"{ours.times_as_fast:.2f}",
                    "" if result.claim is None else f"{result.claim:g}",
                    f"{result.first_seconds:.1f} ({comparison.alone.first_seconds:.1f})",
                    ", ".join("never" if seconds is None else f"{seconds:.0f}" for seconds in result.first_steps[1:]),
                    f"{result.last_seconds:.1f} ({comparison.alone.last_seconds:.1f})",
                    ", ".join(map(str, result.machine_steps)),
                    f"{result.megabytes:,.0f}",
                ]

    times = ["s before the first step (alone)", "s until hosts train", "s after the last step (alone)"]
    header = ["machines", "link", "GradientMail", "its closing line", *times, "steps", "MB sent"]
    return _format_table(header, list_lines())


def _format_losses(workload: str, rows: Rows) -> str:
    baseline = judge_model(Trial("loss", workload, "alone"), rows)
    if baseline is None:
        return ""

    def format_loss(trial: Trial) -> str:
        verdict = judge_model(trial, rows)
        if verdict is None:
            return ""
        scores = f"{verdict.result.loss:.3f}, {verdict.result.accuracy:.1%}"
        return scores if verdict.is_as_good else f"~~{scores}~~"

    cases = [(f"GradientMail, {title}", "ours", link) for link, title in LINKS.items()]
    cases += [(method.title, method.name, 0) for method in SHARED if method.is_peer]
    lines = [
        [title, *(format_loss(Trial("loss", workload, method, fleet, link)) for fleet in FLEETS)]
        for title, method, link in cases
    ]
    return (
        f"The small real fine-tune has a held-out loss of {baseline.alone.loss:.3f} on one machine, and an accuracy of "
        f"{baseline.alone.accuracy:.1%}. The limits are {baseline.most_loss:.3f} and {baseline.least_accuracy:.1%}.\n\n"
        + _format_table(["method", *FLEETS], (line for line in lines if any(line[1:])))
    )


def _name(comparison: Comparison) -> list[str]:
    return [comparison.fleet, LINKS[comparison.link]]


def _format_table(header: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    """Return a table, or nothing if it would have no lines."""
    body = list(lines)
    return "\n".join(f"| {' | '.join(line)} |" for line in [header, ["---"] * len(header), *body]) if body else ""
