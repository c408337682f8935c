import json

import pytest

from gradientmail_core.errors import RunNotFound
from gradientmail_core.tools.cli.main import run_command
from tests.released.stored_runs import EXPORTS, TAPE, export, migrate, read_objects, unpack


def test_says_what_was_converted_and_can_be_repeated(tmp_path, capsys):
    mailbox = unpack(TAPE, "handoff", tmp_path)
    migrate(mailbox)
    assert "Converted the run, with the remote checkpoints of a and b." in capsys.readouterr().out
    converted = read_objects(mailbox)
    migrate(mailbox)
    assert capsys.readouterr().out == "The run needs no conversion: this version can continue it.\n"
    assert read_objects(mailbox) == converted


def test_run_of_today_stays_as_it_is(tmp_path, capsys):
    mailbox = unpack("985eea5", "preset", tmp_path)
    before = read_objects(mailbox)
    migrate(mailbox)
    assert "needs no conversion" in capsys.readouterr().out and read_objects(mailbox) == before


@pytest.mark.parametrize("commit", ["a8ce6dc", "ca2b53d0"])
def test_older_job_is_converted_and_keeps_its_model(commit, tmp_path, capsys):
    mailbox = unpack(commit, "job-plain", tmp_path) / "run"
    model = export(mailbox)
    assert run_command(["migrate", str(mailbox), "--lease-timeout", "1s"]) == 0
    assert "Converted the job." in capsys.readouterr().out and export(mailbox) == model
    assert json.loads((mailbox / "manifest.json").read_bytes())["format"] == 13
    converted = read_objects(mailbox)
    migrate(mailbox)
    assert "needs no conversion" in capsys.readouterr().out and read_objects(mailbox) == converted


def test_no_run(tmp_path):
    with pytest.raises(RunNotFound):
        migrate(tmp_path)
    assert not read_objects(tmp_path)


def test_gc_leaves_the_old_objects(tmp_path):
    mailbox = unpack(TAPE, "changes", tmp_path)
    before = read_objects(mailbox)
    migrate(mailbox)
    assert run_command(["gc", str(mailbox), "--older-than", "0.001s"]) == 0
    assert read_objects(mailbox, without="format-1") == before and export(mailbox) == EXPORTS[TAPE, "changes"]


def test_page_of_an_old_run(tmp_path):
    mailbox = unpack(TAPE, "preset", tmp_path)
    assert run_command(["status", str(mailbox), "--html", str(tmp_path / "run.html")]) == 0
    assert "F4_E3M0" in (tmp_path / "run.html").read_text()
