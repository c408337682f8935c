"""The file with the node's progress in a checkpoint."""

import json
from dataclasses import replace

import pytest

from gradientmail_hf.local_checkpoint_file import FILE_NAME, Progress, read_progress, write_progress

PROGRESS = Progress("a", 3, 1, {"run": "x"}, {"pass": 1}, {"number": 0})


def test_progress_is_read_as_written(tmp_path):
    write_progress(tmp_path, PROGRESS)
    assert read_progress(tmp_path) == PROGRESS
    assert [path.name for path in tmp_path.iterdir()] == [FILE_NAME]


def test_overwriting_another_nodes_file_is_a_warning(tmp_path, caplog):
    for node in ("a", "a", "b"):
        assert not caplog.records
        write_progress(tmp_path, replace(PROGRESS, node=node))
    assert f"{tmp_path} of node a was overwritten by node b: give each node its own output_dir" in caplog.text


def test_no_file_without_a_checkpoint_folder(tmp_path):
    write_progress(tmp_path / "nowhere", PROGRESS)
    assert list(tmp_path.iterdir()) == []


def test_missing_file_means_no_progress(tmp_path, caplog):
    assert read_progress(tmp_path) is None
    assert read_progress(tmp_path / "nowhere") is None
    assert not caplog.records


CONTENTS = [
    "",
    json.dumps(vars(PROGRESS) | {"node": "no/name"}),
    "[]",
    "{",
    '{"node": 3}',
    json.dumps(vars(PROGRESS) | {"session": []}),
    json.dumps(vars(PROGRESS) | {"data_position": 1}),
    "[" * 100_000,
]


@pytest.mark.parametrize("content", [*CONTENTS, b"\xff\xfe", " " * (1 << 21) + "{}"], ids=range(len(CONTENTS) + 2))
def test_damaged_file_is_ignored_with_a_warning(tmp_path, caplog, content):
    (tmp_path / FILE_NAME).write_bytes(content if isinstance(content, bytes) else content.encode())
    assert read_progress(tmp_path) is None
    assert "is damaged: resuming without it" in caplog.text
