"""``--env NAME`` finds a value that is kept in a file."""

import os

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.options.stored_variables import read_dotenv
from gradientmail_core.hosts.options.variables import parse_env_options


@pytest.fixture(autouse=True)
def in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_token_comes_from_the_environment_then_dotenv_then_the_login(tmp_path):
    environment = {"HF_HOME": str(tmp_path)}
    (tmp_path / "token").write_text("login\n")
    assert parse_env_options(["HF_TOKEN"], environment) == {"HF_TOKEN": "login"}
    (tmp_path / ".env").write_text("HF_TOKEN=dotenv\n")
    assert parse_env_options(["HF_TOKEN"], environment) == {"HF_TOKEN": "dotenv"}
    assert parse_env_options(["HF_TOKEN"], environment | {"HF_TOKEN": "set"}) == {"HF_TOKEN": "set"}
    with pytest.raises(ConfigurationError, match="isn't set"):
        parse_env_options(["OTHER_TOKEN"], environment)


def test_files_that_disagree_are_refused_until_one_is_exported(tmp_path):
    (tmp_path / "dev.env").write_text("RATE=1\n")
    assert parse_env_options(["RATE"], {}) == {"RATE": "1"}
    (tmp_path / "prod.env").write_text("RATE=2\n")
    with pytest.raises(ConfigurationError, match=r"dev\.env and prod\.env"):
        parse_env_options(["RATE"], {})
    assert parse_env_options(["RATE"], {"RATE": "2"}) == {"RATE": "2"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_files_are_read_as_people_save_them(encoding, newline, tmp_path):
    text = 'export A = 1 # one\n# A=0\nB="x\\n\\"y\\" #z"\nC=\'two\nlines\'\nD=${A}/${NO_SUCH:-d}\nE=\nF=a#b\nG\n'
    (tmp_path / ".env").write_text(text, encoding, newline=newline)
    expected = {"A": "1", "B": 'x\n"y" #z', "C": "two\nlines", "D": "1/d", "E": "", "F": "a#b"}
    assert read_dotenv(tmp_path / ".env") == expected


def test_reference_prefers_an_exported_variable(tmp_path, monkeypatch):
    monkeypatch.setenv("BASE", "exported")
    (tmp_path / ".env").write_text("BASE=stored\nDATA=${BASE}/data\n")
    assert parse_env_options(["DATA"], os.environ) == {"DATA": "exported/data"}
