"""The list of public scripts is complete, and a script is checked out, edited and judged as it says."""

import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.commands.case import RunFailed
from benchmarks.commands.environments import PACKAGES
from benchmarks.public_scripts.attempt import Attempt
from benchmarks.public_scripts.outcome import Outcome
from benchmarks.public_scripts.public_script import REASONS, SHARING, Edit, PublicScript, read_scripts


def test_batches_have_ten_pinned_scripts_of_different_owners():
    scripts, manual = read_scripts(), (Path(__file__).parents[2] / "benchmarks" / "README.md").read_text()
    assert {*Counter(one.batch for one in scripts).values()} == {10}
    assert len({one.repository.partition("/")[0].lower() for one in scripts}) == len(scripts)
    for one in scripts:
        assert re.fullmatch("[0-9a-f]{40}", one.commit) and one.environment in PACKAGES and one.repository in manual
        assert all(edit.why in REASONS and re.compile(edit.find) for edit in one.edits)


def test_script_runs_at_its_commit_with_its_edits_and_without_secrets(tmp_path, monkeypatch):
    (clone := tmp_path / "repositories" / "a+b").mkdir(parents=True)
    git = ["git", f"--git-dir={clone}", f"--work-tree={tmp_path}", "-c", "user.name=a", "-c", "user.email=a@b.test"]
    for text in ("echo old 20 $HF_TOKEN", "echo new"):
        (tmp_path / "train.sh").write_text(text)
        for words in (["init"], ["add", "train.sh"], ["commit", "-m", "a"]):
            subprocess.run([*git, *words], cwd=tmp_path, check=True, capture_output=True)
    commit = subprocess.check_output([*git, "rev-parse", "HEAD~"], text=True).strip()
    monkeypatch.setenv("HF_TOKEN", "secret")
    edit = Edit("train.sh", "length", "20", "2")
    edits = [edit, Edit("train.sh", SHARING, "old", "shared")]
    attempt = Attempt(PublicScript("1-a", "a/b", commit, "", "", "", "sh train.sh", edits=edits), tmp_path)
    attempt.prepare()
    attempt.run_stock()
    assert (attempt.place / "log").read_text() == "old 2\n"
    with pytest.raises(RunFailed, match="doesn't contain '20'"):
        edit.apply(attempt.place / "source", tmp_path)


def test_each_line_changed_for_sharing_counts_once(tmp_path):
    changes = {"^a": "new\na", "^c": "C", "C$": "CC", "^e\n": ""}
    edits = [Edit("train.py", SHARING, find, put) for find, put in changes.items()]
    edits += [Edit("loop.py", SHARING, "b", "B"), Edit("loop.py", "length", "d", "D")]
    attempt = Attempt(PublicScript("7-a", "a/b", "", "", "", "", "", edits=edits), tmp_path)
    source = attempt.place / "source"
    source.mkdir(parents=True)
    for name in ("train.py", "loop.py"):
        (source / name).write_text("a\nb\nc\nd\ne\n")
    assert attempt.add_sharing() == 4
    assert (source / "train.py").read_text() == "new\na\nb\nCC\nd\n"


@pytest.mark.parametrize(
    ("code", "verdicts", "result"),
    [
        (0, {"steps": "agrees", "loss": "shown"}, "agrees"),
        (3, {"steps": "agrees", "samples": "can't judge"}, "can't judge: samples"),
        (1, {"samples": "can't judge", "files": "differs"}, "differs: files"),
        (1, {}, "stopped"),
    ],
)
def test_only_exit_code_0_passes_and_other_rows_are_named(code, verdicts, result):
    outcome = Outcome.of_comparison(code, [{"name": name, "verdict": one} for name, one in verdicts.items()])
    assert (outcome.has_passed, outcome.result) == (result == "agrees", result)
