"""A process knows its code and configurations as it has loaded them."""

import os
import subprocess
import sys
import time

import pytest

from tests.core.launcher.commands import PIPES, finish, launch, make_environment

HEAD = """
import json, os, pathlib, subprocess, sys, time

def edit(*names):  # by another process, as an editor would
    time.sleep(0.1)
    for name in names:
        subprocess.run(["sh", "-c", 'echo "# edited" >> "$0"', name], check=True)

def describe(name):
    from gradientmail_core.utils.loaded_files import read_as_loaded
    content = read_as_loaded(name)
    return "unknown" if content is None else "edited" if b"\\n# edited\\n" in content else "first"
"""
FILES = ["train.py", "losses.py", "config.json"]


def run(folder, program, *arguments, is_launched=False):
    """Return what the process takes for the loaded version of each of ``FILES``."""
    (folder / "train.py").write_text(f"{HEAD}{program}\nprint('versions:', *map(describe, {FILES}), end=';')\n")
    for name in FILES[1:]:
        if not (folder / name).exists():
            (folder / name).write_text("{}\n")
    words = [sys.executable, "train.py", *arguments]
    if is_launched:
        process = launch(folder, "--", *words)
    else:
        process = subprocess.Popen(words, cwd=folder, env=make_environment(), text=True, **PIPES)
    return finish(process)[0].partition("versions:")[2].partition(";")[0].split()


IMPORT = "import gradientmail_core\n"
LOAD = "import losses; open('config.json').read()\n"
EDIT = f"edit(*{FILES})\n"


def test_settings_that_the_script_has_written_itself_do_not_describe_it(tmp_path):
    program = """
import gradientmail_core
started_at = time.time()
open("config.json").read()
edit("config.json")
pathlib.Path("meta.yaml").write_text(str(started_at))
open("meta.yaml").read()
from gradientmail_core.session.trainings.command_line import describe_command
print("versions:", *describe_command(sys.argv, started_at).configurations, end=";")
"""
    assert run(tmp_path, program) == ["config.json"]


@pytest.mark.parametrize(
    ("program", "versions"),
    [
        (IMPORT + LOAD + EDIT + LOAD, "first first first"),
        (IMPORT + EDIT + LOAD, "first edited edited"),
        (LOAD + IMPORT + EDIT, "first first first"),
        (LOAD + EDIT + IMPORT, "unknown unknown edited"),
        (IMPORT + "open('losses.py').read()\n" + EDIT + LOAD, "first edited edited"),
        (IMPORT + LOAD + "print('# edited', file=open('config.json', 'a'))", "first first edited"),
        (
            IMPORT + LOAD + "open('a', 'w').write('\\n# edited\\n'); os.replace('a', 'config.json')",
            "first first edited",
        ),
    ],
    ids=["after", "before", "early load", "early edit", "copied code", "own write", "own rename"],
)
def test_version_is_the_one_that_was_loaded(tmp_path, program, versions):
    assert run(tmp_path, program, "--config=config.json") == versions.split()


def test_launcher_knows_the_versions_from_before_the_import(tmp_path):
    assert run(tmp_path, LOAD + EDIT + IMPORT, is_launched=True) == ["first"] * 3


def test_time_in_the_future_is_no_edit(tmp_path):
    (tmp_path / "losses.py").write_text("")
    os.utime(tmp_path / "losses.py", (time.time() + 3600,) * 2)

    assert run(tmp_path, LOAD + IMPORT) == ["first"] * 3


def test_module_from_cached_bytecode_is_remembered(tmp_path):
    compile_it = "import py_compile; py_compile.compile('losses.py')\n"

    assert run(tmp_path, compile_it + IMPORT + LOAD + EDIT) == ["first"] * 3


@pytest.mark.parametrize("split_work", [False, True])
def test_remembering_ends_with_the_first_step(tmp_path, split_work):
    train = f"""
from tests.simulator.node import ToyModel
with gradientmail_core.Session(ToyModel(), mailbox="run", split_work={split_work}) as session:
    for _ in session.split(range(2)) if {split_work} else range(2):
        session.step()
"""
    assert run(tmp_path, IMPORT + train + LOAD + EDIT) == ["first", "edited", "edited"]
