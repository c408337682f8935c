"""``[tool.gradientmail]`` in a project's ``pyproject.toml``."""

import sys
from pathlib import Path

import pytest

from gradientmail_core import ConfigurationError
from gradientmail_core.hosts.options.host_request import HostRequest
from gradientmail_core.hosts.options.project_options import add_project_options, read_project_hosts
from gradientmail_core.hosts.options.settings import MachineSettings
from tests.core.hosts.user import TRAIN

PLAIN = HostRequest(["gpu"], MachineSettings())


@pytest.fixture(autouse=True)
def in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_table(*lines, encoding="utf-8", newline="\n"):
    Path("pyproject.toml").write_text("\n".join(["[tool.gradientmail]", *lines, ""]), encoding, newline=newline)


@pytest.mark.parametrize("saved_as", [{}, {"encoding": "utf-16"}, {"encoding": "utf-8-sig", "newline": "\r\n"}])
def test_lists_are_joined_and_flags_win(saved_as):
    write_table(
        'exclude = "wandb"',
        'env = ["KEY", "MODE=1"]',
        'skip-package = ["a, b"]',
        'host_folder = "/workspace"',
        'python = "~/env"',
        'when-done = "true"',
        **saved_as,
    )
    flags = HostRequest(["gpu"], MachineSettings(python="other", env={"MODE": "2"}), exclude=["*.ckpt"])

    request = add_project_options(flags, {"KEY": "k"})

    machine = MachineSettings("other", "/workspace", ["a", "b"], {"KEY": "k", "MODE": "2"}, when_done="true")
    assert request == HostRequest(["gpu"], machine, (), ("wandb", "*.ckpt"))


def test_paths_begin_at_the_file(monkeypatch):
    Path("data").mkdir()
    Path("recipes").mkdir()
    write_table('include = ["data"]', 'exclude = ["recipes/out", "wandb/"]', 'on = "a,b"')
    monkeypatch.chdir("recipes")

    request = add_project_options(PLAIN, {})

    assert [Path(path).resolve() for path in request.include] == [Path("../data").resolve()]
    assert Path(request.exclude[0]).resolve() == Path("out").resolve() and request.exclude[1] == "wandb/"
    assert request.names == ["gpu"] and read_project_hosts() == ["a", "b"]


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ('exlude = ["a"]', "has no option exlude"),
        ("exclude = 3", "exclude can't be 3"),
        ('exclude = [["a"]]', "exclude can't be"),
        ('each-gpu = "yes"', "each-gpu can't be 'yes'. Write it like each-gpu = true"),
        ("python = true", "python can't be True"),
        ("on = []", "on can't be"),
        ('env = ["UNSET"]', "env has a bad value.*UNSET"),
        ('include = ["missing"]', "include names missing"),
        ("exclude = [wandb]", "isn't valid TOML.*line 2"),
    ],
)
def test_bad_value_is_named(line, named):
    write_table(line)
    with pytest.raises(ConfigurationError, match=f"pyproject.toml.*{named}"):
        add_project_options(PLAIN, {})


@pytest.mark.parametrize(
    "name",
    ["tool.GradientMail", "tool.gradient-mail", "tool.gradientmail-trainers", "tools.gradientmail", "gradientmail"],
)
def test_misspelled_table_is_named(name):
    Path("pyproject.toml").write_text(f"[tool.ruff]\n[{name}]\nexclude = ['patients']")
    with pytest.raises(ConfigurationError, match=name):
        add_project_options(PLAIN, {})


@pytest.mark.parametrize(
    "text",
    [
        "[tool.uv.sources]\ngradientmail-trainers = {path = '..'}",
        "",
        "[project]\nname = 'a'",
        "tool = 1",
        "not = = toml",
    ],
)
def test_file_without_the_table_changes_nothing(text):
    Path("pyproject.toml").write_text(text)
    assert add_project_options(PLAIN, {}) == PLAIN and not read_project_hosts()


@pytest.mark.slow
@pytest.mark.long
def test_command_needs_no_flags(lab, user):
    lab.add("gpu")
    user.write("old.ckpt", "large")
    user.write("pyproject.toml", f"[tool.gradientmail]\non = 'gpu'\npython = '{sys.prefix}'\nexclude = ['*.ckpt']")

    assert " on gpu." in user.run("--min-nodes=2", *TRAIN).finish()
    assert not (user.find_copy("gpu") / "old.ckpt").exists()
