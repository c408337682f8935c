"""Hooks for MkDocs, which make the links of the repository work on the site."""

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.nav import Navigation
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

ROOT = Path(__file__).resolve().parent.parent
OUTSIDE_PAGES = {
    "README.md": "index.md",
    "CONTRIBUTING.md": "contributing.md",
    "CHANGELOG.md": "changelog.md",
    "examples/README.md": "examples.md",
}
"""The pages that aren't in ``docs/``, with their names on the site."""
SEARCH_SHIM = "https://unpkg.com/iframe-worker/shim"
RELATIVE_LINK = re.compile(r"\[(?P<text>[^\]]+)\]\((?!https?:)(?P<path>[^)#]+)(?P<anchor>#[^)]*)?\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages outside of ``docs/``, and the example scripts."""
    for path, name in _list_outside_files().items():
        files.append(File.generated(config, name, content=(ROOT / path).read_text(encoding="utf-8")))
    return files


def _list_outside_files() -> dict[str, str]:
    scripts = [f"examples/{script.name}" for script in (ROOT / "examples").glob("*.py")]
    return OUTSIDE_PAGES | {script: script for script in scripts}


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Point each link to its file on the site. Of a link to any other file of the repository, keep only the text."""
    name = page.file.src_uri
    outside = _list_outside_files()
    source = next((path for path in outside if outside[path] == name), f"docs/{name}")

    def map_link(link: re.Match[str]) -> str:
        path = posixpath.normpath(posixpath.join(posixpath.dirname(source), link["path"]))
        target = path.removeprefix("docs/") if path.startswith("docs/") else outside.get(path)
        if target is None:
            return link["text"]
        return f"[{link['text']}]({get_relative_url(target, name)}{link['anchor'] or ''})"

    return RELATIVE_LINK.sub(map_link, markdown)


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
