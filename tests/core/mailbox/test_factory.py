import builtins
import importlib.util
import os
from pathlib import Path
from typing import Any

import pytest

from gradientmail_core.errors import ConfigurationError, MailboxDenied
from gradientmail_core.mailbox import DirectoryMailbox, MemoryMailbox, open_mailbox


async def test_memory_urls() -> None:
    assert isinstance(open_mailbox("memory://x"), MemoryMailbox)
    await open_mailbox("memory://shared-name").put("a", b"1")
    assert await open_mailbox("memory://shared-name").get("a") == b"1"
    assert await open_mailbox("MEMORY://shared-name/").get("a") == b"1"
    assert await open_mailbox("memory://another").get("a") is None


@pytest.mark.parametrize("form", ["{}", "file://{}", "file://localhost{}", "FILE://{}"])
def test_directory_by_path_or_url(form: str, tmp_path: Path) -> None:
    mailbox = open_mailbox(form.format(tmp_path / "new" / "mailbox"))
    assert isinstance(mailbox, DirectoryMailbox)
    assert mailbox.url == (tmp_path / "new" / "mailbox").as_uri()


def test_path_objects_and_escapes(tmp_path: Path) -> None:
    assert open_mailbox(tmp_path).url == tmp_path.as_uri()
    assert open_mailbox(f"file://{tmp_path}/a%20b").url == (tmp_path / "a b").as_uri()
    assert (tmp_path / "a b").is_dir()


def test_relative_paths_and_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    assert open_mailbox("run").url == (tmp_path / "run").as_uri()
    assert open_mailbox("~/run").url == (tmp_path / "home" / "run").as_uri()


@pytest.mark.parametrize(
    "url",
    [
        "",
        "  ",
        "a\0b",
        "memory://",
        "file://host/path",
        "file://",
        "s3:/bucket/run",
        "nosuchscheme://x",
        "s3://",
        "gs://",
    ],
)
def test_invalid_urls(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigurationError) as caught:
        open_mailbox(url)
    assert caught.value.cause and caught.value.remedy
    assert list(tmp_path.iterdir()) == []


def test_file_instead_of_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    for path in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(ConfigurationError, match="not a directory"):
            open_mailbox(path)


def test_missing_directory(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="no directory"):
        open_mailbox(tmp_path / "typo", must_exist=True)
    assert not (tmp_path / "typo").exists()


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write anywhere")
def test_directory_without_permission(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    with pytest.raises(MailboxDenied):
        open_mailbox(tmp_path / "new")
    with pytest.raises(MailboxDenied):
        open_mailbox(tmp_path)
    open_mailbox(tmp_path, must_exist=True)


def test_permission_is_checked_before_writing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", lambda path, mode: not mode & os.W_OK)
    with pytest.raises(MailboxDenied, match="permission"):
        open_mailbox(tmp_path)
    open_mailbox(tmp_path, must_exist=True)


@pytest.mark.parametrize(
    ("missing", "url", "command"),
    [
        ({"s3fs", "botocore"}, "s3://bucket/run", "pip install s3fs"),
        ({"s3fs"}, "hf://me/bucket/run", "pip install s3fs"),
        ({"obstore"}, "gs://bucket/run", "pip install obstore"),
        ({"obstore"}, "az://container/run", "pip install obstore"),
    ],
)
def test_missing_libraries(missing: set[str], url: str, command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    find, load = importlib.util.find_spec, builtins.__import__

    def find_spec(name: str, package: str | None = None) -> Any:
        return None if name.partition(".")[0] in missing else find(name, package)

    def refuse(name: str, *arguments: Any, **options: Any) -> Any:
        assert name.partition(".")[0] not in missing, f"{name} was imported"
        return load(name, *arguments, **options)

    monkeypatch.setattr(importlib.util, "find_spec", find_spec)
    monkeypatch.setattr(builtins, "__import__", refuse)
    with pytest.raises(ConfigurationError) as caught:
        open_mailbox(url)
    assert caught.value.remedy == f"Run: {command}"
