"""Checks the documents: their generated parts, links and examples."""

import ast
import functools
import itertools
import json
import posixpath
import re
import shlex
import subprocess
import textwrap
from collections import Counter
from pathlib import Path

import pytest
from markdown_it import MarkdownIt
from markdown_it.token import Token

from demo.report import as_json
from docs import figures, update
from docs.docstrings import format_docstring
from docs.special_cases import find_special_cases
from gradientmail_core.tools.cli.main import _pack_command, build_app
from tests.demo.outcomes import RESULTS, SETUP

ROOT = Path(__file__).resolve().parent.parent
PAGES = [str(path.relative_to(ROOT)) for path in update.list_documents()]


@pytest.mark.essential
@pytest.mark.parametrize("page", PAGES)
def test_generated_parts_are_current(page: str) -> None:
    text = (ROOT / page).read_text(encoding="utf-8")
    is_current = text == update.fill_placeholders(text)  # pytest would take long to show the difference
    assert is_current, "run: python -m docs.update"


def test_each_result_stands_once() -> None:
    texts = [(ROOT / page).read_text(encoding="utf-8") for page in PAGES]
    shown = Counter(place["name"] for text in texts for place in update.PLACEHOLDER.finditer(text))
    assert [name for name, count in shown.items() if count > 1] == []
    assert [path.name for path in figures.RESULTS.glob("*.json") if path.stem not in shown] == []


@functools.cache
def parse_markdown(path: Path) -> list[Token]:
    return MarkdownIt().enable("table").parse(path.read_text(encoding="utf-8"))


def list_anchors(path: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    tokens = parse_markdown(path)
    titles = [
        "".join(part.content for part in title.children or [])
        for opening, title in itertools.pairwise(tokens)
        if opening.type == "heading_open"
    ]
    counts = Counter(re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles)
    return {f"{anchor}-{number}" if number else anchor for anchor, count in counts.items() for number in range(count)}


def list_links(path: Path) -> list[str]:
    """The targets of the links and pictures of a page, or of a tutorial's comments."""
    if path.suffix == ".py":
        return re.findall(r"\]\(([^)]+)\)", "".join(re.findall(r"^#.*", path.read_text("utf-8"), re.MULTILINE)))
    parts = [part for token in parse_markdown(path) for part in token.children or []]
    return [str(part.attrs.get("href") or part.attrs["src"]) for part in parts if part.type in ("link_open", "image")]


@pytest.mark.essential
def test_links_work_in_the_repository() -> None:
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    files = subprocess.run(listing, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    existing = {*files, *(folder.as_posix() for name in files for folder in Path(name).parents)}

    def works(page: str, link: str) -> bool:
        path, _, anchor = link.partition("#")
        target = posixpath.normpath(posixpath.join(posixpath.dirname(page), path)) if path else page
        return target in existing and (not anchor or anchor in list_anchors(ROOT / target))

    pages = [name for name in files if re.fullmatch(r".*\.md|examples/\w+\.py", name)]
    links = [(page, link) for page in pages for link in list_links(ROOT / page) if not re.match(r"\w+:", link)]
    assert links
    assert [(page, link) for page, link in links if not works(page, link)] == []


def test_docstring_becomes_markdown_without_module_paths() -> None:
    docstring = "Takes a :class:`~core.tensors.Model`.\n\nArgs:\n    step: Any\n        ``int``.\n\nReturns:\n    It."
    assert format_docstring(docstring) == "Takes a `Model`.\n\n**Args:**\n\n* `step`: Any\n  `int`.\n\n**Returns:** It."


def test_api_hides_the_members_for_plugins() -> None:
    api = (ROOT / "docs" / "reference" / "api.md").read_text(encoding="utf-8")
    assert "`Session.join`" in api
    assert "For plugins" not in api and "Session.count_step" not in api


def test_special_cases_of_an_unknown_topic_are_reported(tmp_path: Path) -> None:
    (tmp_path / "module.py").write_text('"""Does a thing.\n\nSpecial cases (Hots):\n\n* A case.\n"""\n')
    with pytest.raises(ValueError, match=r"module\.py.*Hosts"):
        find_special_cases([tmp_path])


def read_examples(page: str, language: str) -> list[str]:
    """All code blocks of a page, without their indentation."""
    text = (ROOT / page).read_text(encoding="utf-8")
    return [textwrap.dedent(block) for block in re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)]


@pytest.mark.parametrize("page", PAGES)
def test_commands_exist(page: str) -> None:
    """All options are accepted; nothing is executed."""
    lines = [line.strip() for block in read_examples(page, "(?:bash|console)?") for line in block.splitlines()]
    app = build_app()
    for line in lines:
        if line.startswith("gradientmail "):
            words = shlex.split(line, comments=True)[1:]
            app.parse_args(_pack_command(words) if "--" in words else words, exit_on_error=False, print_error=False)
        if line.startswith("python examples/"):
            assert (ROOT / line.split()[1]).exists()
        if line.startswith("make "):
            assert re.search(rf"^{line.split()[1]}:", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)


@pytest.mark.parametrize("page", PAGES)
def test_examples_import(page: str) -> None:
    for example in read_examples(page, "python"):
        imports: list[ast.stmt] = [
            node for node in ast.parse(example).body if isinstance(node, ast.Import | ast.ImportFrom)
        ]
        exec(compile(ast.Module(imports, []), page, "exec"), {})


@pytest.mark.parametrize("target", re.findall(r"`make ([a-z-]+)", (ROOT / "README.md").read_text(encoding="utf-8")))
def test_make_targets_exist(target: str) -> None:
    assert re.search(rf"^{target}:", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)


def test_files_in_architecture_exist() -> None:
    text = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
    files = re.findall(r"`([\w/]+\.py)`", text)
    assert files
    assert [
        name for name in files if not any((ROOT / top / name).exists() for top in ("", "core/gradientmail_core"))
    ] == []


def test_missing_log_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(figures, "RESULTS", tmp_path)
    text = "<!-- figures: memory -->\nold\n<!-- end -->"
    assert "Not measured yet" in update.fill_placeholders(text)


def test_placeholder_is_filled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(figures, "RESULTS", tmp_path)
    rows = [{"millions": 48, "dtype": "float32", "phases": {"start": 0.21, "training": 0.9}, "added_files": 4}]
    (tmp_path / "memory.json").write_text(json.dumps({"rows": rows}))
    text = update.fill_placeholders("before\n<!-- figures: memory -->\nold\n<!-- end -->\nafter")
    assert "| 48 million, float32 | 0.2 | 0.9 | – | 4.0 |" in text
    assert text.startswith("before\n<!-- figures: memory -->\n|")
    assert text.endswith("|\n<!-- end -->\nafter")
    assert update.fill_placeholders(text) == text


def test_demo_table_is_filled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(figures, "RESULTS", tmp_path)
    (tmp_path / "demo.json").write_text(json.dumps(as_json(SETUP, RESULTS)))
    text = figures.render_figures("demo")
    assert "| 1 | 21 | 12 | 2.700 | 2.200 |" in text
    assert "0.55 of the time" in text and "-19.2 %" in text
