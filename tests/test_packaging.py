"""The distribution ``gradientmail-trainers``: its files, its extras, and the other project called ``gradientmail``."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.tags import sys_tags
from packaging.utils import parse_wheel_filename

from scripts.check_lowest_versions import ENVIRONMENTS, pin_lowest
from tests.test_tidy import LIBRARY, text_lines

ROOT = Path(__file__).resolve().parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]

# Prints the files that both distributions own, after importing both.
CHECK_SIDE_BY_SIDE = """
import gradientmail, gradientmail_core
from importlib.metadata import files
ours, theirs = ({str(path) for path in files(name)} for name in ("gradientmail-trainers", "gradientmail"))
print(sorted(ours & theirs))
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    command = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(folder)]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
    return next(folder.glob("*.whl"))


def test_wheel_contains_the_library_only(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        folders = {name.partition("/")[0] for name in archive.namelist()}
    packages = {"gradientmail_core", "gradientmail_hf", "gradientmail_lightning", "gradientmail_mlx"}
    assert folders == {*packages, "gradientmail_run.pth", f"gradientmail_trainers-{PROJECT['version']}.dist-info"}


def test_wheel_has_the_compiled_loops_of_this_platform(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        files = {Path(name).name for name in archive.namelist() if name.startswith("gradientmail_core/tensors/")}
    libraries = {path.name for path in (ROOT / "core").rglob("*.so")}
    assert {name for name in files if name.endswith((".c", ".so"))} == {"compiled_loops.c", *libraries}
    assert wheel.name.endswith("-any.whl") == (not libraries), "pip must refuse it where the loops can't be loaded"
    (tag,) = parse_wheel_filename(wheel.name)[-1]
    assert tag in sys_tags() and (tag.interpreter, tag.abi) == ("py3", "none")


@pytest.mark.parametrize("compiler", ["false", "no-such-compiler"])
def test_wheel_is_built_without_a_working_compiler(compiler: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(tmp_path)]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"CC": compiler}, check=True, capture_output=True)
    with zipfile.ZipFile(next(tmp_path.glob("*-any.whl"))) as archive:
        assert not [name for name in archive.namelist() if name.endswith(".so")]


def test_install_commands_name_this_project_and_its_extras() -> None:
    wrong = []
    for path, number, line in text_lines():
        for name, extras in re.findall(r"(?<![\w./-])(gradientmail[\w-]*)\[([\w,]+)\]", line):
            if name != PROJECT["name"] or not set(extras.split(",")) <= PROJECT["optional-dependencies"].keys():
                wrong.append(f"{path}:{number} {name}[{extras}]")
    assert not wrong


def test_nothing_is_installed_by_a_name_that_a_stranger_could_publish() -> None:
    by_name = re.compile(rf"(?i)\binstall (-\S+ |[.~]\S* )*['\"]?{PROJECT['name']}")
    assert not [f"{path}:{number}" for path, number, line in text_lines() if by_name.search(line)]


@pytest.mark.soak
def test_installs_next_to_the_other_project(wheel: Path, tmp_path: Path) -> None:
    """``gradientmail`` 0.0.2 needs Python 3.12 and comes from the package index."""
    python = next((path for name in ("python3.12", "python3.13") if (path := find_python(name))), None)
    if python is None:
        pytest.skip("Python 3.12 or 3.13 is not installed")
    subprocess.run([python, "-m", "venv", str(tmp_path / "venv")], check=True)
    python = str(tmp_path / "venv" / "bin" / "python")
    subprocess.run([python, "-m", "pip", "install", "-q", "gradientmail==0.0.2", str(wheel)], check=True)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    check = subprocess.run(
        [python, "-c", CHECK_SIDE_BY_SIDE], cwd=tmp_path, env=environment, capture_output=True, text=True, check=True
    )
    assert check.stdout == "[]\n"


def find_python(name: str) -> str | None:
    """The path of an interpreter that works: shims of version managers may exist without one."""
    path = shutil.which(name)
    works = path is not None and subprocess.run([path, "--version"], capture_output=True, check=False).returncode == 0
    return path if works else None


def test_every_imported_package_is_declared() -> None:
    lists = (
        PROJECT["dependencies"],
        *(each for name, each in PROJECT["optional-dependencies"].items() if name != "dev"),
    )
    modules = {"google-auth": "google", "python-dotenv": "dotenv"}
    packages = {Requirement(text).name for each in lists for text in each}
    declared = {modules.get(name, name.replace("-", "_")) for name in packages}
    text = "\n".join(path.read_text("utf-8") for folder in LIBRARY for path in (ROOT / folder).rglob("*.py"))
    imported = {
        "".join(names) for names in re.findall(r"(?m)^ *(?:from (\w+)\S* import |import (\w+)\S*(?: as \w+)?$)", text)
    }
    foreign = {name for name in imported - sys.stdlib_module_names if not name.startswith("gradientmail_")}
    optional = {"axolotl", "deepspeed", "fsspec", "pydantic", "pytorch_lightning"}  # fsspec comes with datasets
    assert foreign - declared == optional, "only programs that import these use them"


def test_lowest_versions_cover_every_extra() -> None:
    checked = {pin for environment in ENVIRONMENTS.values() for pin in pin_lowest(environment.extras)}
    assert checked == set(pin_lowest(["all"]))
