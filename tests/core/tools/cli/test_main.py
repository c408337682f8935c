import io
import pkgutil
import re
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from cyclopts import UnknownCommandError, UnknownOptionError

from gradientmail_core.tools.cli import main as cli
from tests.core.tools.cli.runs import train


def run_main(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    monkeypatch.setattr(sys, "argv", ["gradientmail", *arguments])
    return cli.main()


def test_help_lists_each_command_in_one_line(capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert run_main(monkeypatch, "--help") == 0
    lines = capsys.readouterr().out.splitlines()
    first, end = (next(n for n, line in enumerate(lines) if title in line) for title in ("Everyday", "─ Options"))
    listed = [line.strip("│ ").split(maxsplit=1) for line in lines[first:end] if line.startswith("│")]
    assert [name for name, _ in listed] == list(cli.COMMANDS) and all(text.endswith(".") for _, text in listed)


@pytest.mark.parametrize(
    ("arguments", "everyday"),
    [("--help", "run status export plan"), ("run --help", "URL --on --no-local --env --when-done --resume")],
)
def test_help_begins_with_the_everyday_choices(arguments, everyday, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    assert cli.run_command(arguments.split()) == 0
    first_panel = capsys.readouterr().out.split("╭")[1]
    assert re.findall(r"^│ (\S+)", first_panel, re.MULTILINE) == everyday.split()


@pytest.mark.parametrize(("function", "summary"), cli.COMMANDS.values())
def test_overview_repeats_each_commands_first_line(function, summary):
    assert pkgutil.resolve_name(f"gradientmail_core.tools.cli.{function}").__doc__.splitlines()[0] == summary


@pytest.mark.parametrize("name", cli.COMMANDS)
def test_help_of_each_command_has_an_example(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run_command([name, "--help"]) == 0
    assert f"Example: gradientmail {name}" in capsys.readouterr().out


def test_version_is_that_of_the_distribution(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run_command(["--version"]) == 0
    assert capsys.readouterr().out.strip() == version("gradientmail-trainers")


def test_typos_are_corrected() -> None:
    with pytest.raises(UnknownCommandError, match='Did you mean "status"'):
        cli.run_command(["staus", "run"])
    with pytest.raises(UnknownOptionError, match="Did you mean --dry-run"):
        cli.run_command(["gc", "run", "--dryrun"])


def test_errors_are_sentences(tmp_path: Path, monkeypatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_main(monkeypatch, "status", str(tmp_path)) == cli.FAILED
    assert capsys.readouterr().err.startswith("gradientmail status: There is no run at")
    assert run_main(monkeypatch, "fork") == cli.USAGE_ERROR
    assert "URL" in capsys.readouterr().err


def test_questions_without_a_terminal(monkeypatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    assert run_main(monkeypatch, "init") == cli.USAGE_ERROR
    assert "give the options" in capsys.readouterr().err


def test_ctrl_c(tmp_path: Path, monkeypatch, capsys: pytest.CaptureFixture[str]) -> None:
    def interrupt(*arguments: object, **options: object) -> None:
        raise KeyboardInterrupt

    train(str(tmp_path))
    capsys.readouterr()
    monkeypatch.setattr("gradientmail_core.tools.cli.status.run_connected", interrupt)
    assert run_main(monkeypatch, "status", str(tmp_path)) == cli.INTERRUPTED
    assert capsys.readouterr().err == "\nInterrupted.\n"


def test_completion_script() -> None:
    script = cli.build_app().generate_completion(shell="bash")
    assert all(name in script for name in cli.COMMANDS) and "--lease-timeout" in script
