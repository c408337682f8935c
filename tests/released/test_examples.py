"""The examples of released commits run unchanged. They come from the history of the repository."""

import subprocess

import pytest

from scripts.store_runs import ROOT, check_out
from tests.core.launcher.commands import finish, fork
from tests.examples.test_examples import ENVIRONMENT, SEVERAL_PROCESSES, UNCHANGED, read_commits, run
from tests.released.stored_runs import RELEASED

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]


def list_examples(commit):
    """Nothing if this clone doesn't have the commit."""
    command = ["git", "ls-tree", "--name-only", f"{commit}:examples"]
    names = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.split()
    return [(commit, name) for name in names if name.endswith(".py")]


@pytest.mark.parametrize(("commit", "name"), [each for commit in RELEASED for each in list_examples(commit)])
def test_released_example_runs(commit, name, tmp_path, monkeypatch):
    monkeypatch.setitem(ENVIRONMENT, "GRADIENTMAIL_SPLIT_WORK", "0")  # the default for which they were written
    check_out(commit, tmp_path / "commit")
    example = tmp_path / "commit" / "examples" / name
    nodes = 2 if "min_nodes=2" in example.read_text(encoding="utf-8") else 1
    if name == UNCHANGED:  # it is written for `gradientmail run`
        finish(fork(tmp_path, f"import runpy; runpy.run_path({str(example)!r})"))
    else:
        run([str(example)], tmp_path, nodes, ranks=2 if name in SEVERAL_PROCESSES else None)
    assert any(commit["participants"] for commit in read_commits(tmp_path))
