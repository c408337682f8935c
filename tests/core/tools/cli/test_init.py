import ast
import re
import subprocess
from pathlib import Path

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.launcher.launch_files import read_launch_file
from gradientmail_core.tools.cli import init
from gradientmail_core.tools.cli.main import run_command
from gradientmail_core.tools.console import console
from tests.core.tools.cli.test_launch_files import find_mailboxes


def answer(monkeypatch: pytest.MonkeyPatch, *answers: str) -> None:
    left = iter(answers)
    monkeypatch.setattr(console, "input", lambda prompt: next(left))


def test_three_answers_give_script_and_launch_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    url = str(tmp_path / "run-7")
    answer(monkeypatch, "9", "2", url, "x", "4")  # an answer that means nothing is asked for again
    assert run_command(["init"]) == 0
    output = capsys.readouterr().out
    assert "Result: suitable" in output and "callbacks=[GradientMailCallback()]" in output
    assert f"GRADIENTMAIL_MAILBOX={url} sbatch slurm.sh" in output and "my-bucket" not in output


def test_odd_answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.chdir(tmp_path)
    answer(monkeypatch, "loop", "", " my runs/1 ", "slurm")  # names instead of numbers, and a relative path
    assert run_command(["init"]) == 0
    output = capsys.readouterr().out
    assert f"GRADIENTMAIL_MAILBOX='{tmp_path}/my runs/1' sbatch slurm.sh" in output
    assert f"gradientmail status '{tmp_path}/my runs/1' --watch" in output


def test_containers_need_a_bucket(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"docker can't reach the directory.*Use a bucket"):
        run_command(["init", "--trainer", "huggingface", "--start", "docker", "--mailbox", str(tmp_path)])
    with pytest.raises(ConfigurationError, match="skypilot can't reach the directory"):
        run_command(["init", "--trainer", "huggingface", "--start", "skypilot", "--mailbox", tmp_path.as_uri()])


def test_unusable_store_ends_the_questions(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "file").touch()
    options = ["--trainer", "loop", "--start", "ssh", "--mailbox", str(tmp_path / "file" / "run")]
    with pytest.raises(ConfigurationError, match="not a directory"):
        run_command(["init", *options])
    assert "Change your script" not in capsys.readouterr().out


@pytest.mark.parametrize("trainer", init.CHANGES)
def test_changed_lines_are_valid_python(trainer: init.Trainer) -> None:
    lines = [line[1:] for line in init.CHANGES[trainer].splitlines() if not line.startswith("-")]
    ast.parse("\n".join(lines))


@pytest.mark.parametrize("start", init.LAUNCH_FILES)
def test_launch_files_use_the_mailbox(start: init.Start, tmp_path: Path) -> None:
    text = read_launch_file(init.LAUNCH_FILES[start].names[-1], "s3://mine/run-3")
    assert "s3://mine/run-3" in text
    if text.startswith("#!"):
        subprocess.run(["bash", "-n"], input=text, text=True, check=True)


def print_launch_file(start, mailbox, capsys):
    assert run_command(["init", "--trainer", "loop", "--start", start, "--mailbox", mailbox]) == 0
    return re.split(r"\n[23]\. (?:Save this as|Watch the run).*\n\n", capsys.readouterr().out)[-2]


@pytest.mark.parametrize("start", ["terminals", "ssh", "slurm", "mac"])
def test_printed_scripts_yield_the_directory(start, tmp_path, capsys):
    mailbox = f'{tmp_path}/Ana\'s [bold]runs:smile:\t"a$b" `x` {"long " * 30}/run-10'
    text = print_launch_file(start, f"'{mailbox}'\r", capsys)
    assert set(find_mailboxes(init.LAUNCH_FILES[start].names[-1], text)) == {mailbox}


@pytest.mark.parametrize("start", ["skypilot", "kubernetes"])
def test_other_machines_learn_where_the_bucket_is(start, moto_server, monkeypatch, capsys):
    variables = {"AWS_ENDPOINT_URL": moto_server.endpoint_url, "AWS_REGION": "eu-west-1"}
    for name, value in {**variables, "AWS_ACCESS_KEY_ID": "hidden", "AWS_SECRET_ACCESS_KEY": "hidden"}.items():
        monkeypatch.setenv(name, f'"{value}"\r')  # as `docker run --env-file` passes the lines of a file from Windows
    mailbox = f"s3://{moto_server.bucket}/run-10"
    text = print_launch_file(start, mailbox, capsys)
    assert find_mailboxes(f"{start}.yaml", text) == [mailbox] and "hidden" not in text
    assert all(re.search(rf"{name}:?\s+(value: )?\"?{value}", text) for name, value in variables.items())
