"""Writes the tables of ``events.md`` from the code."""

import inspect
from typing import get_args

from docs.docstrings import summarize
from gradientmail_core.events import REFUSAL_EXPLANATIONS, Event
from gradientmail_core.sinks.exported_metrics import METRICS


def render_events() -> str:
    """Return the Markdown tables of the metrics, the events, and the reasons for which a snapshot is refused."""
    metrics = [f"| `gradientmail.{each.name}` | {each.kind} | {each.unit} | {each.description} |" for each in METRICS]
    events = [f"| `{kind.__name__}` | {summarize(inspect.getdoc(kind) or '')} |" for kind in get_args(Event)]
    reasons = [f"| `{reason}` | {meaning} |" for reason, meaning in REFUSAL_EXPLANATIONS.items()]
    tables = {
        "Metrics of the sinks": ["| metric | kind | unit | meaning |", "|---|---|---|---|", *metrics],
        "Events": ["| event | meaning |", "|---|---|", *events],
        "Why a snapshot was not merged": ["| reason | meaning |", "|---|---|", *reasons],
    }
    return "\n\n".join(f"## {title}\n\n" + "\n".join(rows) for title, rows in tables.items())
