"""Builds the documentation as a site, and checks what is generated from the code."""

import ast
import concurrent.futures
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import get_args

import nbformat
import pytest

from docs.example_pages import TUTORIALS, read_cells, render_notebook
from docs.messages import PACKAGES, find_messages, read_error_classes
from docs.special_cases import find_special_cases
from gradientmail_core.events import REFUSAL_EXPLANATIONS, Event
from gradientmail_core.sinks.exported_metrics import METRICS
from gradientmail_core.tools.cli.main import COMMANDS

ROOT = Path(__file__).resolve().parent.parent


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The site. Building it fails if there is any warning, such as about a link; --quiet would hide those."""
    folder = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(folder)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-3000:]
    return folder


def test_pages_from_the_code(site: Path) -> None:
    commands = (site / "reference" / "command-line.html").read_text(encoding="utf-8")
    assert all(f"gradientmail {name}" in commands for name in COMMANDS)
    api = (site / "reference" / "api.html").read_text(encoding="utf-8")
    assert "sync_every" in api and ":class:" not in api
    index = (site / "search" / "search_index.js").read_text(encoding="utf-8")
    assert "Another process runs as node" in index, "error messages can be searched"
    assert (site / "tutorials" / "plain_loop.py").exists()
    assert "(get-started.md.txt)" in (site / "llms.txt").read_text(encoding="utf-8")


def test_events_and_special_cases_come_from_the_code(site: Path) -> None:
    events = (site / "events.html").read_text(encoding="utf-8")
    names = [kind.__name__ for kind in get_args(Event)] + [f"gradientmail.{metric.name}" for metric in METRICS]
    assert [name for name in (*names, *REFUSAL_EXPLANATIONS) if f"<td><code>{name}</code></td>" not in events] == []
    assert "<code>--include .git</code>" in (site / "reference" / "special-cases.html").read_text(encoding="utf-8")


def test_every_topic_has_special_cases() -> None:
    assert [topic for topic, cases in find_special_cases().items() if not cases] == []


def test_special_cases_can_be_printed_without_any_package() -> None:
    def show(*words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-S", "-m", "docs.special_cases", *words]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert show("hugging", "face").stdout.startswith(find_special_cases()["Hugging Face"][0])
    assert "## Hosts" in show().stdout
    assert (unknown := show("Hots")).returncode == 2 and "Hosts, Failures" in unknown.stderr


def test_special_cases_of_an_unknown_topic_are_reported(tmp_path: Path) -> None:
    (tmp_path / "module.py").write_text('"""Does a thing.\n\nSpecial cases (Hots):\n\n* A case.\n"""\n')
    with pytest.raises(ValueError, match=r"module\.py.*Hosts"):
        find_special_cases([tmp_path])


def test_site_loads_nothing_from_other_servers(site: Path) -> None:
    source = re.compile(r'<(?:script|img|link rel="stylesheet")[^>]*(?:src|href)="(https?:[^"]*)')
    pages = [page for page in site.rglob("*.html") if page.name != "404.html"]
    assert site / "index.html" in pages
    assert [(page.name, source.findall(page.read_text())) for page in pages if source.search(page.read_text())] == []


def test_every_error_is_listed() -> None:
    listed, kinds = {message.text for message in find_messages()}, read_error_classes()
    raised = [
        node.exc.args[0].value
        for package in PACKAGES
        for path in package.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Raise)
        and isinstance(node.exc, ast.Call)
        and isinstance(node.exc.func, ast.Name)
        and node.exc.func.id in kinds
        and node.exc.args
        and isinstance(node.exc.args[0], ast.Constant)
    ]
    assert len(raised) > 40 and set(raised) <= listed


@pytest.mark.parametrize("name", TUTORIALS)
def test_tutorials_become_notebooks(name: str) -> None:
    notebook = nbformat.reads(render_notebook(name), as_version=4)
    nbformat.validate(notebook)
    assert "sys.argv" not in render_notebook(name)
    assert read_cells(name)[0].text.startswith("# ")
    for cell in notebook.cells:
        if cell.cell_type == "code":
            compile(cell.source, name, "exec")


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", TUTORIALS)
def test_two_notebooks_train_together(name: str, tmp_path: Path) -> None:
    from nbclient import NotebookClient

    notebooks = [
        nbformat.reads(render_notebook(name).replace("/tmp/my-run", str(tmp_path / "run")), as_version=4)
        for _ in range(2)
    ]
    with concurrent.futures.ThreadPoolExecutor() as threads:
        list(threads.map(lambda notebook: NotebookClient(notebook, timeout=600).execute(), notebooks))
    commits = [json.loads(path.read_text()) for path in (tmp_path / "run" / "commits").rglob("*-0")]
    assert any(len(commit["participants"]) == 2 for commit in commits)
