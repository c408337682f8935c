import os
import re
import shlex
import subprocess

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.launcher.launch_files import read_launch_file
from gradientmail_core.tools.cli.init import LAUNCH_FILES

NAMES = sorted({files.names[-1] for files in LAUNCH_FILES.values()})
AWKWARD = [
    "s3://my-bucket/run-10",
    "/shared/run-10",
    "/data/Ana's runs",
    '/data/"new" $HOME ${x} $(touch no) `touch no` $$ \\n \\1 \\g<0> !x',
    "/data/a: b #c {d} [e], &f *g %h",
    "/data/two\nlines\r\tand\x1b\x85\u2028more ",
    "/data/größe/実験/🙂",
    "s3://bucket/run?endpoint_url=https://host:9000&region=eu-west-1",
    "$(mktemp -d)/run-1",
    "null",
    "1e3",
]


def find_mailboxes(name: str, text: str) -> list[str]:
    """The mailbox as the launcher gets it, and as the commands in the file's comment set it."""
    if name == "skypilot.yaml":
        return [yaml.safe_load(text)["envs"]["GRADIENTMAIL_MAILBOX"]]
    if name == "kubernetes.yaml":
        (container,) = yaml.safe_load(text)["spec"]["template"]["spec"]["containers"]
        (value,) = (each["value"] for each in container["env"] if each["name"] == "GRADIENTMAIL_MAILBOX")
        return [re.sub(r"\$\$|\$\(.*?\)", lambda found: "$" if found[0] == "$$" else "expanded", value)]
    subprocess.run(["bash", "-n"], input=text.encode(), check=True)
    lines = [line.removeprefix("#") for line in text.split("\n") if "GRADIENTMAIL_MAILBOX=" in line]
    show = 'sbatch() { printf "%s\\0" "$GRADIENTMAIL_MAILBOX"; }\n'
    script = "".join(f"({line}\n)\n" if line.endswith("sbatch slurm.sh") else f"({line}\nsbatch)\n" for line in lines)
    done = subprocess.run(
        ["bash", "-eu"], input=(show + script).encode(), env={"PATH": os.defpath}, capture_output=True
    )
    assert (done.returncode, done.stderr) == (0, b"")
    return os.fsdecode(done.stdout).split("\0")[:-1]


@pytest.mark.parametrize("name", NAMES)
def test_awkward_mailboxes_stay_text(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for mailbox in AWKWARD:
        assert set(find_mailboxes(name, read_launch_file(name, mailbox))) == {mailbox}
    assert list(tmp_path.iterdir()) == []


@settings(derandomize=True, max_examples=40)
@given(st.text(st.characters(codec="utf-8", exclude_characters="\0") | st.sampled_from("'\"$\\(){}`#: \n"), min_size=1))
def test_random_mailboxes_stay_text(mailbox):
    for name in NAMES:
        text = read_launch_file(name, mailbox)
        assert text.replace("\n", "").isprintable(), "a terminal would change it"
        assert set(find_mailboxes(name, text)) == {mailbox}


def test_scripts_prefer_the_variable(tmp_path):
    script = read_launch_file("two-terminals.sh", "/data/Ana's runs")
    script = f'gradientmail() {{ shift 5; "$@"; }}\n{script}'  # the real one would create these directories
    for variables, expected in (({}, "/data/Ana's runs"), ({"GRADIENTMAIL_MAILBOX": "/other"}, "/other")):
        command = ["bash", "-c", script, "bash", "printenv", "GRADIENTMAIL_MAILBOX"]
        done = subprocess.run(
            command, cwd=tmp_path, env={"PATH": os.defpath, **variables}, capture_output=True, text=True
        )
        hint, mailbox = done.stdout.splitlines()
        assert mailbox == expected == shlex.split(hint)[-2]
