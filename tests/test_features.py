"""Checks that every test named in ``tests/features.md`` exists."""

import ast
import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
ROWS = [
    [cell.strip() for cell in line.strip("|").split("|")]
    for line in (ROOT / "tests" / "features.md").read_text(encoding="utf-8").splitlines()
    if line.startswith("| ") and not line.startswith("| what")
]
NAMED = sorted({row[1] for row in ROWS if row[1]})


@functools.cache
def list_tests(path: str) -> list[str]:
    tree = ast.parse((ROOT / path).read_text(encoding="utf-8"))
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    return [function.name for function in functions if function.name.startswith("test")]


def test_every_feature_names_test() -> None:
    assert len(ROWS) > 40
    assert [row for row in ROWS if len(row) != 3 or not (row[1] or row[2])] == []


@pytest.mark.parametrize("name", NAMED)
def test_named_test_exists(name: str) -> None:
    path, _, function = name.partition("::")
    assert re.fullmatch(r"tests/([\w/]+/)?test_\w+\.py", path)
    tests = list_tests(path)
    assert function in tests if function else tests
