"""Renews the parts of the documents that come from the code or from measurements: ``python -m docs.update``.

A document marks such a part with ``<!-- generated: NAME -->`` or ``<!-- figures: NAME -->``, and ``<!-- end -->``.
A test fails if one is out of date.
"""

import re
from collections.abc import Callable, Mapping
from pathlib import Path

from docs.api import render_api
from docs.command_line import render_command_line
from docs.events import render_events
from docs.figures import render_figures
from docs.special_cases import render_special_cases

ROOT = Path(__file__).resolve().parent.parent
PLACEHOLDER = re.compile(
    r"(?P<open><!-- (?P<kind>figures|generated): (?P<name>[a-z_-]+) -->\n).*?(?P<close><!-- end -->)", re.DOTALL
)
GENERATORS: Mapping[str, Callable[[], str]] = {
    "api": render_api,
    "command_line": render_command_line,
    "events": render_events,
    "special_cases": render_special_cases,
}


def fill_placeholders(text: str) -> str:
    """Return ``text`` with the current contents in each placeholder."""

    def fill(place: re.Match[str]) -> str:
        name = place["name"]
        # Without the empty line, Markdown would take the closing comment for a part of the last list or table.
        contents = render_figures(name) if place["kind"] == "figures" else f"{GENERATORS[name]()}\n\n"
        return f"{place['open']}{contents}{place['close']}"

    return PLACEHOLDER.sub(fill, text)


def list_documents() -> list[Path]:
    """The documents that may contain placeholders."""
    benchmarks = [ROOT / "benchmarks" / "README.md", ROOT / "benchmarks" / "by_the_clock" / "README.md"]
    return [ROOT / "README.md", *benchmarks, *sorted((ROOT / "docs").rglob("*.md"))]


def main() -> None:
    """Rewrite the documents that are out of date, and print their names."""
    for path in list_documents():
        text = path.read_text(encoding="utf-8")
        renewed = fill_placeholders(text)
        if renewed != text:
            path.write_text(renewed, encoding="utf-8")
            print(path.relative_to(ROOT))


if __name__ == "__main__":
    main()
