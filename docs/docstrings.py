"""Turns the library's docstrings into plain Markdown."""

import re
import textwrap

_ROLE = re.compile(r":(?:class|meth|func|data|attr|mod|exc):`([^`]+)`")
_SECTION = re.compile(r"^(?P<title>Args|Attributes|Raises|Returns|Yields):\n(?P<body>(?: {4}.*\n?)+)", re.MULTILINE)
_ITEM = re.compile(r"^([\w*]+): ", re.MULTILINE)


def format_docstring(docstring: str) -> str:
    """Return a docstring as Markdown. A reference such as ``:class:`a.b.C``` loses its modules, which may move."""
    text = _ROLE.sub(lambda role: f"`{role[1].lstrip('~').rpartition('.')[2]}`", docstring)
    return _SECTION.sub(_format_section, text).replace("``", "`").strip()


def summarize(docstring: str) -> str:
    """Return the first paragraph of a docstring as one line of Markdown."""
    return " ".join(format_docstring(docstring).split("\n\n")[0].split())


def _format_section(section: re.Match[str]) -> str:
    body = textwrap.dedent(section["body"]).replace("\n    ", "\n  ")
    if section["title"] in ("Returns", "Yields"):
        return f"**{section['title']}:** {body}"
    items = _ITEM.sub(r"* `\1`: ", body)
    return f"**{section['title']}:**\n\n{items}"
