"""Collects the special cases that modules describe for users, for ``reference/special-cases.md``.

A module's docstring may end with a line ``Special cases (TOPIC):`` and a list. Each item must make sense by itself.
"""

import ast
import re
from collections.abc import Iterable
from pathlib import Path

from docs.docstrings import format_docstring

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = (
    ROOT / "core" / "gradientmail_core",
    *(ROOT / f"gradientmail_{name}" for name in ("lightning", "hf", "mlx")),
)
TOPICS = (
    "Hosts",
    "Failures",
    "Lightning",
    "Hugging Face",
    "mlx-lm",
    "Accelerate",
    "Your own loop",
    "Data",
    "Evaluations",
    "Hooks",
    "Models",
    "Devices",
    "Exports",
    "Stores",
    "Costs",
    "Security",
    "Presets",
    "Separate steps",
)
"""The page's headings, in their order. The guides link to them."""
_SECTION = re.compile(r"^Special cases \((?P<topic>[^)]+)\):\n\n(?P<cases>.+)", re.MULTILINE | re.DOTALL)


def find_special_cases(folders: Iterable[Path] = PACKAGES) -> dict[str, list[str]]:
    """Return the Markdown lists of the modules below ``folders``, by topic.

    Raises:
        ValueError: If a module names an unknown topic, whose cases the page would leave out.
    """
    found: dict[str, list[str]] = {topic: [] for topic in TOPICS}
    for path in (path for folder in folders for path in sorted(folder.rglob("*.py"))):
        source = path.read_text(encoding="utf-8")
        if "Special cases (" not in source:
            continue
        section = _SECTION.search(ast.get_docstring(ast.parse(source)) or "")
        if section is None or section["topic"] not in found:
            raise ValueError(f"{path}: end the module's docstring with special cases of one of {', '.join(TOPICS)}.")
        found[section["topic"]].append(format_docstring(section["cases"]))
    return found


def render_special_cases() -> str:
    """Return all special cases as Markdown, with a heading for each topic."""
    links = " · ".join(f"[{topic}](#{topic.lower().replace(' ', '-')})" for topic in TOPICS)
    sections = [f"## {topic}\n\n" + "\n".join(lists) for topic, lists in find_special_cases().items()]
    return "\n\n".join([links, *sections])
