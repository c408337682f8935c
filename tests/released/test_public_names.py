"""What was public stays public."""

import inspect

import pytest

import gradientmail_core as gm
from scripts.list_public_names import list_public_names, read_list, write_list


@pytest.fixture(scope="module")
def names():
    return list_public_names()


def test_nothing_public_is_gone(names):
    assert sorted(read_list() - names) == [], "keep the old names working: gradientmail_core/session/deprecated.py"


def test_new_names_are_listed(names):
    assert sorted(names - read_list()) == [], "run: python scripts/list_public_names.py"


def test_removed_argument_is_noticed(names, monkeypatch):
    signature = inspect.signature(gm.Session.close)
    without = signature.replace(parameters=[signature.parameters["self"]])
    monkeypatch.setattr(gm.Session.close, "__signature__", without, raising=False)
    assert "gradientmail_core.Session.close(within=)" in names - list_public_names()


def test_list_only_grows(tmp_path):
    path = tmp_path / "names.txt"
    write_list({"b"}, path)
    write_list({"a", "b"}, path)
    with pytest.raises(SystemExit, match=r"gone.*\n  b"):
        write_list({"a", "c"}, path)
    assert path.read_text() == "a\nb\n"
