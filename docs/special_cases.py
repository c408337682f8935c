"""Collects the special cases that modules describe for users, for ``reference/special-cases.md``.

A module's docstring may end with a line ``Special cases (TOPIC):`` and a list. Each item must make sense by itself.

    python -m docs.special_cases [TOPIC]    print the cases of one topic, or of all
"""

import ast
import re
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from docs.messages import PACKAGES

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
        found[section["topic"]].append(section["cases"].replace("``", "`"))
    return found


def render_special_cases() -> str:
    """Return all special cases as Markdown, with a heading for each topic."""
    return "\n\n".join(f"## {topic}\n\n" + "\n".join(lists) for topic, lists in find_special_cases().items())


def main(words: Sequence[str]) -> int:
    """Print the special cases of the topic that ``words`` name, or all of them. Returns the exit code."""
    if not words:
        print(render_special_cases())
        return 0
    wanted = " ".join(words)
    for topic, lists in find_special_cases().items():
        if topic.casefold() == wanted.casefold():
            print(*lists, sep="\n")
            return 0
    print(f"There is no topic {wanted!r}. Choose one of: {', '.join(TOPICS)}.", file=sys.stderr)
    return 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
