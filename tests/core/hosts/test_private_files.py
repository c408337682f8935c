"""Which files stay on this computer because of a key, and what the terminal says about the project."""

import json
import os
import pickle
import re
import shlex
from pathlib import Path

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.files import project as project_module
from gradientmail_core.hosts.files.missing_paths import advise_including
from gradientmail_core.hosts.files.project import change_paths, list_top, read_project
from gradientmail_core.hosts.options.settings import Settings
from gradientmail_core.script_hosts.script_start import ScriptStart
from tests.core.hosts.test_files import project, write  # noqa: F401

# Put together here, so that no scanner takes this file for a leak.
HF = "hf_" + "aBcDeFgHiJkLmNoPq" * 2
HEX = "0123456789abcdef0123" * 2
PEM = "-----BEGIN PRIVATE " + "KEY-----\nMIIEvQIBADANBg\n"
AWS = "AK" + "IAQ3EGT7ZLMN5PW2RD"
KEYS = {
    "hf_token.txt": f"{HF}\n",
    "hf/token": HF,
    "hf/stored_tokens": f"[laptop]\nhf_token = {HF}\n",
    "secrets.yaml": "a: b",
    "deploy/project-4711.json": json.dumps({"type": "service_account", "private_key": PEM}, indent=1),
    "wandb_key.txt": HEX,
    "api_keys.json": json.dumps({"wandb": HEX}),
    "conf/logger.yaml": f"project: a\napi_key: {HEX}\n",
    "conf/db.ini": "[db]\npassword = tr0ub4dor\n",
    "setenv.sh": f"export WANDB_API_KEY={HEX}\n",
    "upload.py": f"os.environ['WANDB_API_KEY'] = '{HEX}'\n",
    "try.ipynb": json.dumps({"cells": [{"source": [f'login("{HF}")']}]}),
    "me.csv": f"Access key ID,Secret access key\n{AWS},{HEX}\n",
    "server": PEM,
    "pip.conf": "index-url = https://me:s3cr3tw0rd@example.org/simple",
    "config.json": json.dumps({f"option_{n}": n for n in range(2000)} | {"hf_token": HF}, indent=1),
    "notes.txt": "what to try next\n" * 30_000 + f"export HF_TOKEN={HF}\n",
    "plot.ipynb": json.dumps({"cells": [{"outputs": "A" * 3_000_000, "source": f'wandb.login(key="{HEX}")'}] * 2}),
    "long.py": "pass\n" * 100_000 + f"api_key = '{HEX}'",
    "short.json": json.dumps([{"hub_token": HF}]),
}
HARMLESS = {
    "tokenizer.json": json.dumps({"vocab": {"token": 123456, "password": 234567, "api_key": 3}}),
    "special_tokens_map.json": json.dumps({"eos_token": "<|reserved_special_token_250|>", "pad_token": "[PAD]"}),
    "token_ids.json": json.dumps({"bos_token": "<s>", "unk": 0}),
    "tokens.txt": "a\nb\n",
    "keys.txt": f"{HEX}\n" * 100,
    "refs/main": HEX,
    "conf/train.yaml": f"revision: {HEX}\ntoken: ${{oc.env:HF_TOKEN}}\npassword: null\nhub_token: hf_{'x' * 34}\n",
    "auth.py": "token = tokenizer.convert_ids_to_tokens2(ids)\npassword = getpass()\napi_key = os.environ['API_KEY']\n",
    "run.sh": 'export HF_TOKEN="$(cat hf_token.txt)"\npython a.py --name task-specific-fine-tuning-of-a-large-model-2',
    "proteins.fasta": ">a\nAKIAGLLVMSTPQRWYACDE\n",
    "code.jsonl": json.dumps({"text": PEM}),
    "squad.json": json.dumps({"version": 1, "data": [{"text": PEM}] * 30}),
    "rows.csv": f"text\n{HF}\n" * 30,
    "corpus.txt": f"login('{HF}')\n" * 300,
    "train.py": "open('corpus.txt'), open('config.json')",
}


def read(*words, **flags):
    return read_project(Settings(list(words), {"GRADIENTMAIL_MAILBOX": "s3://a/b"}, **flags))


def list_sent(found):
    return {os.path.relpath(file.path) for file in found.listing.files.values()}


def write_texts(texts):
    for name, text in texts.items():
        write(name, content=text.encode())


def test_keys_stay_and_all_else_is_sent():
    write_texts(KEYS | HARMLESS)
    found = read("sh", "run.sh")
    assert list_sent(found) == {*HARMLESS}
    assert {os.path.relpath(path) for path in found.left_out} == {*KEYS}


def test_printed_option_sends_a_withheld_file():
    write_texts({"my conf.yaml": f"hub_token: {HF}"})
    first = read()
    include = shlex.split(first.describe([])[1].partition("add --include")[2])
    second = change_paths(first, Settings([], {"GRADIENTMAIL_MAILBOX": "s3://a/b"}, include=include))
    assert list_sent(second) == {"my conf.yaml"} and len(second.describe([])) == 1


def test_key_beside_an_editable_package_is_named(tmp_path, capsys):
    write_texts({"../sibling/login.py": f"login('{HF}')", ".env": "A=1"})
    assert not list_top(tmp_path, Settings([], {"GRADIENTMAIL_MAILBOX": "s3://a/b"})).files
    assert capsys.readouterr().err.endswith("If the script needs it, add --include ../sibling/login.py\n")


def test_named_folder_of_keys_is_sent():
    write_texts({".aws/credentials": f"aws_access_key_id = {AWS}"})
    assert list_sent(read(include=[".aws"])) == {".aws/credentials"}


@pytest.mark.parametrize(
    "command", ["python a/train.py", "python -m a.train", "sh -c 'python a/train.py --fast'", "bash run.sh"]
)
def test_script_with_a_key_stops_the_start_until_it_is_included(command):
    write_texts({"a/train.py": f"import hub\nlogin('{HF}')", "env.sh": f"A={HF}"})
    write_texts({"run.sh": ". env.sh\npython a/train.py"})
    with pytest.raises(ConfigurationError, match=r"Line 2 of a/train\.py") as refusal:
        read(*shlex.split(command))
    assert HF not in str(refusal.value)
    include = shlex.split(refusal.value.remedy.partition("add --include")[2])
    assert list_sent(read(*shlex.split(command), include=include)) == {"a/train.py", "run.sh"}


def test_named_setting_and_loaded_module_with_a_key_stop_the_start():
    write_texts({"my conf.yaml": f"hub_token: {HF}", "keys.py": f"HF = '{HF}'"})
    with pytest.raises(ConfigurationError, match=r"Line 1 of my conf\.yaml"):
        read("trl", "sft", "--config=my conf.yaml")
    script = ScriptStart([], ".", [], "", "", {os.path.realpath("keys.py"): Path("keys.py").read_text()})
    with pytest.raises(ConfigurationError, match=r"Line 1 of keys\.py"):
        read(script=script)
    assert advise_including("No module named 'keys'", read(), "/root", {}).endswith("--include keys.py")


def test_key_is_found_in_other_encodings():
    write("powershell.txt", content=f"my login\r\n{HF}\r\n".encode("utf-16"))
    write("notepad.yaml", content=f"api_key: {HEX}\r\n".encode("utf-8-sig"))
    write("out/training_args.bin", content=pickle.dumps({"hub_token": HF, "seed": 0}))
    assert not list_sent(read())


def test_key_is_found_beside_a_large_dataset():
    write_texts({f"data/{number}.txt": PEM for number in range(101)})
    write_texts({f"sweep/{number}.yaml": "a: 1" for number in range(101)})
    write_texts({"data/token.txt": HF, "deep/er/login": HF, "sweep/z.yaml": f"token: {HF}"})
    assert sorted(map(os.path.relpath, read().left_out)) == ["data/token.txt", "deep/er/login", "sweep/z.yaml"]


@pytest.mark.parametrize(
    ("patterns", "sent"),
    [
        (["patients"], "a/x.csv b.py"),
        (["patients "], "a/x.csv b.py"),
        (["\ufeff'patients/'\r"], "a/x.csv b.py"),
        (["**/patients"], "a/x.csv b.py"),
        (["b.py, patients"], "a/x.csv"),
        (["/patients"], "a/patients/x.csv a/x.csv b.py ../far/patients/x.csv"),
        (["a/**/*.csv", "../far/patients"], "patients/x.csv b.py"),
        (["*.csv", "!a/x.csv"], "a/x.csv b.py"),
    ],
)
def test_patterns_are_those_of_gitignore(patterns, sent, monkeypatch):
    Path("patients [1]").mkdir()  # the project's own path is no pattern, and no pattern is about it
    monkeypatch.chdir("patients [1]")
    write("patients/x.csv", "a/patients/x.csv", "a/x.csv", "b.py", "../far/patients/x.csv")
    found = read(exclude=patterns, include=["../far"])
    assert list_sent(found) == set(sent.split()) and not found.unused_patterns


def test_included_part_of_an_excluded_folder_is_sent_and_idle_patterns_are_named():
    write("data/small/a", "data/small/b.ckpt", "data/large", ".git/config")
    found = read(exclude=["./data,*.ckpt", "patinets", ".git", "data\\raw"], include=["data/small"])
    assert list_sent(found) == {"data/small/a"}
    assert found.describe([])[1] == "Check what you exclude, because no file matches patinets, 'data\\raw'."


def test_advised_path_leads_to_the_hosts_copy(tmp_path):
    write(tmp_path / "data/x/train.txt")
    write_texts({"a.yaml": f"data: {tmp_path}/data/x/train.txt", "b.yaml": f"data: {tmp_path}/data/x2"})
    found = read(include=[f"{tmp_path}/data/x"])
    (warning,) = found.describe([])[1:]
    wrong, right = re.search(r"The path (\S+) in a\.yaml doesn't .* write (\S+) instead", warning).groups()
    advised = Path("a.yaml").read_text().replace(wrong, right).removeprefix("data: ")
    assert os.path.normpath(f"files{found.folder}/{advised}") in found.listing.files


def test_slow_listing_shows_its_progress(monkeypatch, capsys):
    write("a")
    read()
    assert not capsys.readouterr().err
    monkeypatch.setattr(project_module, "FIRST_SIGN_SECONDS", 0)
    read()
    assert capsys.readouterr().err.count("files so far") == 1
