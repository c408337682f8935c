"""Hooks for MkDocs: they add pages that are made from the code, and make the repository's links work.

Pages that MkDocs finds in ``docs/`` link to files of the repository, so that they also work where the repository is
browsed. The home page is the README.
"""

import inspect
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import get_args

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.nav import Navigation
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

from docs.example_pages import EXAMPLES, TUTORIALS, render_notebook, render_page
from docs.messages import find_messages, read_error_classes
from docs.special_cases import render_special_cases
from gradientmail_core.events import REFUSAL_EXPLANATIONS, Event
from gradientmail_core.sinks.exported_metrics import METRICS
from gradientmail_core.tools.cli.main import build_app

ROOT = Path(__file__).resolve().parent.parent
ROLE = re.compile(r":(?:class|meth|func|data|attr|mod|exc):(?:`~?([^`]+)`|<code>~?([^<]+)</code>)")
SEARCH_SHIM = "https://unpkg.com/iframe-worker/shim"
OUTSIDE_LINK = re.compile(r"\[([^\]]+)\]\((\.\./[^)#]+)[^)]*\)")


def render_command_line() -> str:
    """Return the Markdown page with the options of all commands."""
    text = build_app().generate_docs(output_format="markdown")
    return re.sub(r"^# gradientmail$", "# Command line", text, count=1, flags=re.MULTILINE)


def render_messages() -> str:
    """Return the Markdown page with all error messages and their remedies."""
    rows = [f"| {_escape(message.text)} | {_escape(message.remedy)} |" for message in find_messages()]
    errors = [f"| `{name}` | {_escape(ROLE.sub(_name_target, text))} |" for name, text in read_error_classes().items()]
    return "\n".join(
        [
            "# Error messages",
            "",
            "Every error and warning of the library. Use the search, or your browser's, to find yours. `…` stands for "
            "names and numbers. [Troubleshooting](../troubleshooting.md) explains common problems.",
            "",
            "| message | what to do |",
            "|---|---|",
            *rows,
            "",
            "## Exceptions",
            "",
            "All of them can be imported from `gradientmail_core`, or from `gradientmail_core.errors`.",
            "",
            "| exception | meaning |",
            "|---|---|",
            *errors,
            "",
        ]
    )


def render_events() -> str:
    """Return the Markdown tables of the metrics, the events, and the reasons for which a snapshot is refused."""
    metrics = [f"| `gradientmail.{each.name}` | {each.kind} | {each.unit} | {each.description} |" for each in METRICS]
    events = [f"| `{kind.__name__}` | {_summarize(kind)} |" for kind in get_args(Event)]
    reasons = [f"| `{reason}` | {meaning} |" for reason, meaning in REFUSAL_EXPLANATIONS.items()]
    tables = {
        "Metrics of the sinks": ["| metric | kind | unit | meaning |", "|---|---|---|---|", *metrics],
        "Events": ["| event | meaning |", "|---|---|", *events],
        "Why a snapshot was not merged": ["| reason | meaning |", "|---|---|", *reasons],
    }
    return "\n\n".join(f"## {title}\n\n" + "\n".join(rows) for title, rows in tables.items())


def _summarize(kind: type) -> str:
    """Return the first paragraph of a class's docstring, as one line of Markdown."""
    paragraph = inspect.cleandoc(kind.__doc__ or "").split("\n\n")[0]
    return " ".join(paragraph.split()).replace("``", "`")


def _escape(text: str) -> str:
    text = " ".join(text.split()).replace("|", "\\|").replace("<", "&lt;").replace("*", "\\*")
    return re.sub(r"\[([^\]]*)\]", r"\\[\1\\]", text)


def _name_target(role: re.Match[str]) -> str:
    """Turn a match of a docstring role, such as ``:class:``, into the last part of its name as Markdown code."""
    return f"`{(role[1] or role[2]).rpartition('.')[2]}`"


def read_root_file(name: str) -> Callable[[], str]:
    """A function that returns a Markdown file of the repository, with its links relative to ``docs/``."""

    def read() -> str:
        text = (ROOT / name).read_text(encoding="utf-8")
        text = text.replace("](docs/", "](").replace("](CONTRIBUTING.md)", "](contributing.md)")
        text = text.replace("](CHANGELOG.md)", "](changelog.md)")
        return re.sub(
            r"\[([^\]]+)\]\((?!https?:|#)(?!(?!benchmarks/)\w[\w/-]*\.(?:md|png|svg))([^)]*)\)", _map_root_link, text
        )

    return read


def _map_root_link(link: re.Match[str]) -> str:
    """Point a link into ``examples`` to the tutorials. Of a link to any other file, keep only the text."""
    return f"[{link[1]}](tutorials/index.md)" if link[2].startswith("examples") else link[1]


GENERATED: Mapping[str, Callable[[], str]] = {
    "index.md": read_root_file("README.md"),
    "contributing.md": read_root_file("CONTRIBUTING.md"),
    "changelog.md": read_root_file("CHANGELOG.md"),
    "reference/command-line.md": render_command_line,
    "reference/messages.md": render_messages,
}
INSERTED: Mapping[str, Callable[[], str]] = {
    "<!-- generated: events -->": render_events,
    "<!-- generated: special cases -->": render_special_cases,
}
"""The parts of written pages that come from the code, by the comment that they replace."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the generated pages, and the tutorials with their downloads."""
    contents = {path: render() for path, render in GENERATED.items()}
    for name in TUTORIALS:
        contents[f"tutorials/{name}.md"] = render_page(name)
        contents[f"tutorials/{name}.ipynb"] = render_notebook(name)
        contents[f"tutorials/{name}.py"] = (EXAMPLES / f"{name}.py").read_text(encoding="utf-8")
    for path, content in contents.items():
        files.append(File.generated(config, path, content=content))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Insert the generated parts. Point links to files outside of ``docs/`` to their pages, or keep only their text."""
    for comment, render in INSERTED.items():
        if comment in markdown:
            markdown = markdown.replace(comment, render())

    def map_link(link: re.Match[str]) -> str:
        target = (Path(page.file.src_uri).parent / link[2]).as_posix()
        parts: list[str] = []
        for part in target.split("/"):
            if part == ".." and parts:
                parts.pop()
            elif part != ".":
                parts.append(part)
        if parts[0] != "..":
            return link[0]
        pages = {"README.md": "index.md", "examples": "tutorials/index.md"}
        pages |= {f"examples/{name}.py": f"tutorials/{name}.md" for name in TUTORIALS}
        site_page = pages.get("/".join(parts[1:]))
        return f"[{link[1]}]({get_relative_url(site_page, page.file.src_uri)})" if site_page else link[1]

    return OUTSIDE_LINK.sub(map_link, markdown)


def on_page_content(html: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Show names that docstrings mark with a role, such as ``:class:`DiLoCo```, as code."""
    return ROLE.sub(lambda role: f"<code>{(role[1] or role[2]).rpartition('.')[2]}</code>", html)


def on_post_page(output: str, page: Page, config: MkDocsConfig) -> str:
    """Load the script that lets the search work without a server from the site itself."""
    return output.replace(SEARCH_SHIM, get_relative_url("assets/iframe-worker.js", page.url))


def on_nav(nav: Navigation, config: MkDocsConfig, files: Files) -> Navigation:
    """Write ``llms.txt``: the list of pages, for language models."""
    lines = [f"# {config.site_name}", "", f"> {config.site_description}", ""]
    for page in nav.pages:
        source = page.file.content_string
        title = next((line[2:] for line in source.splitlines() if line.startswith("# ")), page.file.src_uri)
        paragraphs = (re.sub(r"\[([^\]]+)\]\([^)]*\)", r"\1", " ".join(text.split())) for text in source.split("\n\n"))
        summary = next((text for text in paragraphs if text and text[0] not in "#[|!<`"), "")
        lines.append(f"- [{title}]({page.file.src_uri}): {summary}")
        files.append(File.generated(config, f"{page.file.src_uri}.txt", content=source))
    files.append(File.generated(config, "llms.txt", content="\n".join(lines).replace(".md):", ".md.txt):") + "\n"))
    return nav
