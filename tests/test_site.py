"""Builds the documentation as a site."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The site. Building it fails if there is any warning, such as about a link; --quiet would hide those."""
    folder = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(folder)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-3000:]
    return folder


def test_site_has_the_files_outside_of_docs(site: Path) -> None:
    assert 'href="reference/api.html"' in (site / "index.html").read_text(encoding="utf-8")
    assert 'href="examples/plain_loop.py"' in (site / "examples.html").read_text(encoding="utf-8")
    assert (site / "examples" / "plain_loop.py").exists()
    assert "(get-started.md.txt)" in (site / "llms.txt").read_text(encoding="utf-8")


def test_site_loads_nothing_from_other_servers(site: Path) -> None:
    source = re.compile(r'<(?:script|img|link rel="stylesheet")[^>]*(?:src|href)="(https?:[^"]*)')
    pages = [page for page in site.rglob("*.html") if page.name != "404.html"]
    assert site / "index.html" in pages
    assert [(page.name, source.findall(page.read_text())) for page in pages if source.search(page.read_text())] == []
