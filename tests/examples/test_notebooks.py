"""Runs the cells of the tutorials in Jupyter, whose kernel has its own event loop and signal handlers."""

import concurrent.futures
import json
import re
from pathlib import Path

import nbformat
import pytest

from tests.examples.test_examples import EXAMPLES, TUTORIALS


def make_notebook(name: str, mailbox: Path) -> nbformat.NotebookNode:
    """A notebook has no command line, and no script that ``on=`` could send. So it names a directory."""
    source = (EXAMPLES / f"{name}.py").read_text(encoding="utf-8")
    source = source.replace("on=sys.argv[1:] or None", f'mailbox="{mailbox}"')
    source = source.replace("sys.argv[1] if len(sys.argv) > 1 else None", f'"{mailbox}"')
    assert "sys.argv" not in source
    cells = re.split(r"^# %%.*\n", source, flags=re.MULTILINE)
    return nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", TUTORIALS)
def test_two_notebooks_train_together(name: str, tmp_path: Path) -> None:
    from nbclient import NotebookClient

    notebooks = [make_notebook(name, tmp_path / "run") for _ in range(2)]
    with concurrent.futures.ThreadPoolExecutor() as threads:
        list(threads.map(lambda notebook: NotebookClient(notebook, timeout=600).execute(), notebooks))
    commits = [json.loads(path.read_text()) for path in (tmp_path / "run" / "commits").rglob("*-0")]
    assert any(len(commit["participants"]) == 2 for commit in commits)
