"""Turns stored measurements into the tables of the documents.

The text for ``<!-- figures: NAME -->`` comes from ``docs/results/NAME.json``, which a benchmark or
``make demo JSON=...`` wrote, or from the ``rows.jsonl`` of a package in ``benchmarks``.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeAlias

from benchmarks.by_the_clock import rows as clock_rows
from benchmarks.by_the_clock import tables as clock_tables
from benchmarks.finetune.grid import list_offers
from benchmarks.finetune.offers import format_fleets, format_offers
from benchmarks.finetune.rows import ABLATION_ROWS, read_rows
from benchmarks.finetune.tables import format_ablation
from benchmarks.peers.pretraining import rows as peer_rows
from benchmarks.quality import rows as gossip_rows
from gradientmail_core.utils.number_formatting import format_bytes, format_count

Figures: TypeAlias = Mapping[str, object]

RESULTS = Path(__file__).resolve().parent / "results"
LOST_ROWS = re.compile(r"### Rows that we lose\n.*?(?=^### )", re.DOTALL | re.MULTILINE)
"""The part of the report by the clock that repeats its summary, which ``results.md`` shows."""
NOT_MEASURED = "*Not measured yet.*\n"


def markdown_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A Markdown table; the first column is text, the others are numbers."""
    rule = ["---", *("---:" for _ in head[1:])]
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, rule, *rows))


def get_objects(figures: Figures, name: str) -> list[Figures]:
    """The list of objects called ``name``, empty if there is none."""
    value = figures.get(name)
    return [entry for entry in value if isinstance(entry, dict)] if isinstance(value, list) else []


def format_number(figures: Figures, name: str, digits: int) -> str:
    """The number called ``name`` with ``digits`` decimals, or a dash."""
    value = figures.get(name)
    return f"{value:,.{digits}f}" if isinstance(value, int | float) else "–"


def get_object(figures: Figures, name: str) -> Figures:
    """The object called ``name``, empty if there is none."""
    value = figures.get(name)
    return value if isinstance(value, dict) else {}


def render_demo(figures: Figures) -> str:
    """A table of time and held-out loss, one node alone beside several, for each seed."""
    columns = ("single_seconds", 0), ("merged_seconds", 0), ("single_loss", 3), ("merged_loss", 3)
    rows = [
        [str(row["seed"]), *(format_number(row, name, digits) for name, digits in columns)]
        for row in get_objects(figures, "per_seed")
    ]
    nodes = f"{figures['nodes']} nodes"
    change = float(str(figures["loss_ratio"])) - 1
    return (
        f"{markdown_table(['seed', 'seconds alone', nodes, 'held-out loss alone', nodes], rows)}\n"
        f"{nodes} needed {format_number(figures, 'time_ratio', 2)} of the time, and the loss changed by "
        f"{100 * change:+.1f} %. The demo took {format_number(figures, 'seconds', 0)} s.\n"
    )


def format_percent(figures: Figures, name: str, digits: int = 1) -> str:
    """The share called ``name`` in per cent."""
    value = figures.get(name)
    return f"{100 * value:.{digits}f} %" if isinstance(value, int | float) else "–"


def render_memory(figures: Figures) -> str:
    """A table of the memory that a node adds to a training, in sizes of its model."""
    rows = sorted(get_objects(figures, "rows"), key=lambda row: (str(row["millions"]).zfill(6), row["dtype"]))
    shown = [
        [f"{row['millions']} million, {row['dtype']}"]
        + [format_number(get_object(row, "phases"), phase, 1) for phase in ("start", "training", "end")]
        + [format_number(row, "added_files", 1)]
        for row in rows
    ]
    return markdown_table(["parameters", "joining", "training", "leaving", "files in memory"], shown)


def render_utilization(figures: Figures) -> str:
    """A table of how much of the time nodes train on each connection, and how often gossip's mixing is in time."""
    rows: dict[str, dict[float, Figures]] = {}
    for row in get_objects(figures, "engine"):
        rows.setdefault(str(row["algorithm"]), {})[float(str(row["link_mbit"]))] = row
    links = sorted({link for by_link in rows.values() for link in by_link}, reverse=True)
    head = [cell for link in links for cell in (f"trains at {link:.0f} Mbit/s", "mixed in time")]
    shown = [
        [name, *(cell for link in links for cell in utilization_cells(by_link.get(link, {})))]
        for name, by_link in rows.items()
        if not name.startswith("DiLoCo overlapped")
    ]
    return markdown_table(["", *head], shown)


def utilization_cells(row: Figures) -> tuple[str, str]:
    """The two table cells of one algorithm and connection. The cell for gossip's mixing is empty for DiLoCo."""
    mixed = "" if str(row.get("algorithm")).startswith("DiLoCo") else format_percent(row, "mixed", 0)
    return f"{format_number(row, 'utilization', 0)} %", mixed


def render_prices(figures: Figures) -> str:
    """A table of what each machine pays for the store, for some models."""
    rows = [
        [
            format_count(float(str(row["parameters"]))),
            f"every {row['sync_every']} steps",
            f"{format_bytes(float(str(row['download_bytes_per_node_day'])))}",
            f"${format_number(row, 's3', 2)}",
            f"${format_number(row, 'r2', 2)}",
        ]
        for row in get_objects(figures, "rows")
    ]
    head = ["trained parameters", "merged", "downloads a day", "Amazon S3, a day", "Cloudflare R2, a day"]
    setup = (
        f"The figures are per machine, in a job of {figures['nodes']} machines, "
        f"with {format_number(figures, 'step_seconds', 0)} s per step and "
        f"a connection of {float(str(figures['bandwidth'])) * 8 / 1e9:g} Gbit/s.\n"
    )
    return f"{markdown_table(head, rows)}\n{setup}"


RENDERERS: dict[str, Callable[[Figures], str]] = {
    "demo": render_demo,
    "memory": render_memory,
    "utilization": render_utilization,
    "prices": render_prices,
}


def render_figures(name: str) -> str:
    """Return the Markdown that belongs in the placeholder ``<!-- figures: name -->``, from the stored results."""
    if name == "finetune_ablation":
        return format_ablation(read_rows(ABLATION_ROWS))
    if name == "finetune_fleets":
        return format_fleets(list_offers(), read_rows())
    if name == "finetune_offers":
        return format_offers(list_offers(), read_rows())
    if name == "by_the_clock":
        return LOST_ROWS.sub("", clock_tables.format_report(clock_rows.read_rows())) + "\n"
    if name == "by_the_clock_summary":
        return clock_tables.format_summary(clock_rows.read_rows()) + "\n"
    if name == "peer":
        return peer_rows.format_table(peer_rows.read_rows())
    if name == "gossip":
        return gossip_rows.format_table(gossip_rows.read_rows()) + "\n"
    log = RESULTS / f"{name}.json"
    return RENDERERS[name](json.loads(log.read_text(encoding="utf-8"))) if log.exists() else NOT_MEASURED
