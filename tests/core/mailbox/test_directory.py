import asyncio
import ctypes
import errno
import os
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from gradientmail_core.errors import (
    ConfigurationError,
    MailboxDenied,
    MailboxError,
    MailboxUnavailable,
    MailboxUnsupported,
    PayloadTooLarge,
)
from gradientmail_core.mailbox import CreateOutcome, DirectoryMailbox, Entry, Mailbox
from gradientmail_core.mailbox.directory_files import is_on_local_file_system


@pytest.fixture
def mailbox(tmp_path: Path) -> Iterator[DirectoryMailbox]:
    """A mailbox at ``tmp_path``."""
    mailbox = DirectoryMailbox(tmp_path)
    yield mailbox
    asyncio.run(mailbox.close())


async def listed(mailbox: Mailbox, prefix: str = "", after: str = "") -> list[str]:
    return [entry.key async for entry in mailbox.list(prefix, after=after)]


def broken(number: int) -> Callable[..., Any]:
    def fail(*arguments: object, **options: object) -> None:
        raise OSError(number, os.strerror(number))

    return fail


# -- what is on disk


async def test_files_after_writes(mailbox: DirectoryMailbox, tmp_path: Path) -> None:
    await mailbox.put("a/b", b"1")
    await mailbox.create("a/c", b"2")
    await mailbox.create("a/c", b"3")
    assert (tmp_path / "a" / "b").read_bytes() == b"1"
    assert sorted(os.listdir(tmp_path / "a")) == ["b", "c"]
    assert (tmp_path / "a" / "c").stat().st_nlink == 1


async def test_file_permissions_follow_the_umask(mailbox: DirectoryMailbox, tmp_path: Path) -> None:
    before = os.umask(0o022)
    try:
        await mailbox.put("a", b"1")
    finally:
        os.umask(before)
    assert (tmp_path / "a").stat().st_mode & 0o777 == 0o644


async def test_empty_folders_are_deleted(mailbox: DirectoryMailbox, tmp_path: Path) -> None:
    await mailbox.put("a/b/c", b"1")
    await mailbox.put("a/d", b"1")
    await mailbox.delete("a/b/c")
    assert not (tmp_path / "a" / "b").exists() and (tmp_path / "a" / "d").exists()
    await mailbox.delete("a/d")
    assert list(tmp_path.iterdir()) == []


async def test_writing_into_a_folder_that_others_delete(mailbox: DirectoryMailbox) -> None:
    async def churn(name: str) -> None:
        for turn in range(150):
            assert await mailbox.create(f"a/b/{name}", b"x") is CreateOutcome.CREATED, turn
            await mailbox.delete(f"a/b/{name}")

    await asyncio.gather(*map(churn, ("c", "d", "e", "f")))


async def test_killed_writer_leaves_only_a_temporary_file(mailbox: DirectoryMailbox, tmp_path: Path) -> None:
    program = textwrap.dedent(
        """
        import asyncio, os, sys
        from gradientmail_core.mailbox import DirectoryMailbox
        os.replace = lambda *names: (print("written", flush=True), sys.stdin.read())
        asyncio.run(DirectoryMailbox(sys.argv[1]).put("big", bytes(3_000_000)))
        """
    )
    command = [sys.executable, "-c", program, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None and writer.stdout.readline()
        writer.send_signal(signal.SIGKILL)
    assert await mailbox.get("big") is None
    assert await listed(mailbox) == []
    assert len(os.listdir(tmp_path)) == 1
    assert (await mailbox.find_unfinished_writes(3600, remove=True)).count == 0
    assert await mailbox.find_unfinished_writes(-1, remove=False) == await mailbox.find_unfinished_writes(
        -1, remove=True
    )
    assert os.listdir(tmp_path) == []


# -- foreign files and links


async def test_foreign_files_are_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "secret").write_text("secret")
    root = tmp_path / "root"
    (root / "live").mkdir(parents=True)
    (root / "live" / "file-link").symlink_to(outside / "secret")
    (root / "live" / "loop").symlink_to("loop")
    (root / "dir-link").symlink_to(outside)
    (root / "live" / ".hidden").write_text("x")
    (root / ".nfs0001").write_text("x")
    (root / "live" / "with space").write_text("x")
    (root / "live" / "ümlaut").write_text("x")
    (root / "live" / "empty").mkdir()
    os.mkfifo(root / "live" / "pipe")
    with socket.socket(socket.AF_UNIX) as unheard:
        monkeypatch.chdir(root / "live")
        unheard.bind("socket")
    (root / "live" / "ok").write_text("ok")
    mailbox = DirectoryMailbox(root)
    assert await listed(mailbox) == ["live/ok"]
    assert await listed(mailbox, "dir-link/") == []
    for key in ("file-link", "loop", "pipe", "socket", "empty", "ok/below"):
        assert await mailbox.get(f"live/{key}") is None, key
    assert await mailbox.get("dir-link/secret") is None
    assert (outside / "secret").read_text() == "secret"


async def test_symbolic_links_are_not_followed(tmp_path: Path) -> None:
    outside, root = tmp_path / "outside", tmp_path / "root"
    outside.mkdir()
    (outside / "secret").write_text("secret")
    root.mkdir()
    (root / "dir").symlink_to(outside)
    (root / "file").symlink_to(outside / "secret")
    (root / "dangling").symlink_to(outside / "new")
    mailbox = DirectoryMailbox(root)
    for call in (mailbox.put("dir/x", b""), mailbox.create("dir/x", b""), mailbox.create("file", b"")):
        with pytest.raises(MailboxDenied):
            await call
    with pytest.raises(MailboxDenied):
        await mailbox.create("dangling", b"")
    await mailbox.delete("dir/secret")
    await mailbox.put("file", b"mine")
    assert await mailbox.get("file") == b"mine"
    assert sorted(os.listdir(outside)) == ["secret"]
    assert (outside / "secret").read_text() == "secret"


@pytest.mark.parametrize("key", ["nul", "a/CON", "com1.txt", "a.", "lpt9/x"])
async def test_reserved_names_are_refused(
    mailbox: DirectoryMailbox,
    key: str,
) -> None:
    with pytest.raises(ConfigurationError, match="file name"):
        await mailbox.put(key, b"")


async def test_listing_reads_only_matching_folders(
    mailbox: DirectoryMailbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key in ("commits/000000/1", "commits/000001/2", "commits/000002/3", "live/a/b", "blobs/1/x"):
        await mailbox.put(key, b"")
    read, scan = list[str](), os.scandir

    def watched(path: Any) -> Any:
        read.append(os.path.relpath(path, tmp_path))
        return scan(path)

    monkeypatch.setattr(os, "scandir", watched)
    assert await listed(mailbox, "commits/", "commits/000001/1") == ["commits/000001/2", "commits/000002/3"]
    assert sorted(read) == ["commits", "commits/000001", "commits/000002"]
    read.clear()
    assert await listed(mailbox, "live/a/") == ["live/a/b"]
    assert read == ["live/a"]


# -- faults


async def test_link_with_a_lost_response_succeeds(mailbox: DirectoryMailbox, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file server creates the link, and then the call fails with any error."""
    real = os.link
    for number in (errno.EIO, errno.EEXIST, errno.ESTALE, errno.EPERM):

        def lossy(*arguments: Any, number: int = number, **options: Any) -> None:
            real(*arguments, **options)
            raise OSError(number, os.strerror(number))

        monkeypatch.setattr(os, "link", lossy)
        assert await mailbox.create(f"k/{number}", b"mine") is CreateOutcome.CREATED
        assert await mailbox.get(f"k/{number}") == b"mine"


async def test_failed_link_is_unavailable(
    mailbox: DirectoryMailbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "link", broken(errno.EIO))
    with pytest.raises(MailboxUnavailable):
        await mailbox.create("a", b"x")
    assert os.listdir(tmp_path) == []


async def test_create_loses_a_race_after_its_check(mailbox: DirectoryMailbox, monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.link

    def overtaken(source: Any, target: Any, **options: Any) -> None:
        Path(target).write_bytes(b"theirs")
        real(source, target, **options)

    monkeypatch.setattr(os, "link", overtaken)
    assert await mailbox.create("a", b"mine") is CreateOutcome.TAKEN
    assert await mailbox.get("a") == b"theirs"


async def test_create_of_a_key_that_was_just_deleted(
    mailbox: DirectoryMailbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "link", broken(errno.EEXIST))
    assert await mailbox.create("a", b"mine") is CreateOutcome.TAKEN


@pytest.mark.parametrize("call", ["fsync", "write", "replace"])
@pytest.mark.parametrize(
    ("number", "expected"),
    [
        (errno.ENOSPC, MailboxUnavailable),
        (errno.EDQUOT, MailboxUnavailable),
        (errno.EIO, MailboxUnavailable),
        (errno.ESTALE, MailboxUnavailable),
        (errno.EROFS, MailboxDenied),
        (errno.EACCES, MailboxDenied),
    ],
)
async def test_failed_write_error(
    mailbox: DirectoryMailbox,
    call: str,
    number: int,
    expected: type[MailboxError],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("gradientmail_core.mailbox.directory_files.is_on_local_file_system", lambda path: False)
    mailbox = DirectoryMailbox(tmp_path)
    await mailbox.put("a", b"before")
    with monkeypatch.context() as patched:
        patched.setattr(os, call, broken(number))
        with pytest.raises(expected) as caught:
            await mailbox.put("a", b"after")
    assert type(caught.value) is expected
    assert os.strerror(number) in str(caught.value)
    assert await mailbox.get("a") == b"before"
    assert os.listdir(tmp_path) == ["a"]


async def test_old_file_is_deleted_after_new_one_is_on_disk(
    mailbox: DirectoryMailbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a power cut could leave neither of them."""
    calls, real, may_flush = list[str](), {name: getattr(os, name) for name in ("fsync", "unlink")}, threading.Event()
    await mailbox.put("old", b"")

    def fsync(file: int) -> None:
        may_flush.wait(10)
        calls.append("flush")
        real["fsync"](file)

    def unlink(path: Path) -> None:
        if path.name == "old":
            calls.append("delete")
        real["unlink"](path)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(os, "unlink", unlink)
    await mailbox.put("new", b"")
    deletion = asyncio.create_task(mailbox.delete("old"))
    assert await mailbox.get("new") == b"" and calls == [], "others can read it at once"
    may_flush.set()
    await deletion
    assert calls[0] == "flush" and calls[-1] == "delete"


def test_network_file_systems_are_recognized(monkeypatch: pytest.MonkeyPatch) -> None:
    mounts = (
        "28 1 0:25 / / rw - ext4 /dev/vda rw\n"
        "30 28 0:44 / /mnt/lab\\040share rw shared:5 - nfs4 server:/lab rw\n"
        "31 30 0:45 / /mnt/lab\\040share/scratch rw - tmpfs tmpfs rw\n"
    )
    monkeypatch.setattr(Path, "read_text", lambda path, **options: mounts)
    assert is_on_local_file_system(Path("/home/run"))
    assert not is_on_local_file_system(Path("/mnt/lab share/run"))
    assert is_on_local_file_system(Path("/mnt/lab share/scratch/run"))


async def test_missing_root_is_not_created_again(tmp_path: Path) -> None:
    root = tmp_path / "root"
    mailbox = DirectoryMailbox(root)
    root.rmdir()
    calls = (
        mailbox.get("a"),
        mailbox.put("a/b", b""),
        mailbox.create("c", b""),
        mailbox.delete("a"),
        listed(mailbox),
    )
    for call in calls:
        with pytest.raises(MailboxUnavailable, match="missing"):
            await call
    assert not root.exists()


async def test_key_is_a_folder(mailbox: DirectoryMailbox) -> None:
    await mailbox.put("a/b", b"")
    for call in (mailbox.put("a", b""), mailbox.create("a", b""), mailbox.put("a/b/c", b"")):
        with pytest.raises(MailboxDenied):
            await call
    assert await listed(mailbox) == ["a/b"]


async def test_oversized_object_is_not_read(mailbox: DirectoryMailbox, tmp_path: Path) -> None:
    with (tmp_path / "huge").open("wb") as sparse:
        sparse.truncate(1 << 40)
    with pytest.raises(PayloadTooLarge):
        await mailbox.get("huge", limit=1 << 20)


# -- file systems without hard links


async def test_file_system_without_exclusive_create(
    mailbox: DirectoryMailbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Lacking:
        """A C library whose ``renameat2`` the file system does not support."""

        @staticmethod
        def renameat2(*arguments: object) -> int:
            ctypes.set_errno(errno.EINVAL)
            return -1

    monkeypatch.setattr(os, "link", broken(errno.EOPNOTSUPP))
    monkeypatch.setattr(ctypes, "CDLL", lambda *arguments, **options: Lacking)
    with pytest.raises(MailboxUnsupported, match="hard links"):
        await mailbox.create("a", b"x")
    assert os.listdir(tmp_path) == []
    await mailbox.put("a", b"x")


# -- threads


async def test_file_access_uses_threads(mailbox: DirectoryMailbox, monkeypatch: pytest.MonkeyPatch) -> None:
    loop_thread, on_loop = threading.get_ident(), list[str]()
    for name in ("open", "link", "unlink", "replace", "fsync", "scandir", "mkdir", "rmdir", "write", "stat", "lstat"):
        real = getattr(os, name)

        def watched(*arguments: Any, name: str = name, real: Any = real, **options: Any) -> Any:
            if threading.get_ident() == loop_thread:
                on_loop.append(name)
            return real(*arguments, **options)

        monkeypatch.setattr(os, name, watched)
    on_loop.clear()  # opening may look at the disk
    await mailbox.put("a/b", b"x")
    await mailbox.create("a/c", b"x")
    await mailbox.get("a/b")
    await listed(mailbox)
    await mailbox.delete("a/b")
    assert on_loop == []


async def test_close_waits_for_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.fsync

    def slow(file: int) -> None:
        time.sleep(0.2)
        real(file)

    mailbox = DirectoryMailbox(tmp_path)
    monkeypatch.setattr(os, "fsync", slow)
    call = asyncio.ensure_future(mailbox.put("a", b"x"))
    await asyncio.sleep(0.05)
    await mailbox.close()
    assert (tmp_path / "a").read_bytes() == b"x"
    await call


@pytest.mark.parametrize("must_exist", [False, True])
def test_folder_without_permission(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, must_exist: bool) -> None:
    """The tests may run as root, whom no permission stops."""
    with monkeypatch.context() as patched, pytest.raises(MailboxDenied, match=r"refuses access.*Check owner"):
        for name in ("stat", "mkdir"):
            patched.setattr(os, name, broken(errno.EACCES))
        DirectoryMailbox(tmp_path / "run", must_exist=must_exist)


async def test_listed_sizes(mailbox: DirectoryMailbox) -> None:
    await mailbox.put("a/b", b"xyz")
    assert [entry async for entry in mailbox.list("a")] == [Entry("a/b", 3)]


def test_store_info(tmp_path: Path) -> None:
    info = asyncio.run(DirectoryMailbox(tmp_path).read_store_info())
    assert info.clock_offset is not None and abs(info.clock_offset) < 30.0
    assert (info.versioned, info.expiration_rules, info.object_lock) == (False, (), False)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.skipif(sys.platform != "linux", reason="a directory of Linux's")
@pytest.mark.parametrize("key", ["one", "folder/one", "folder/below/one"])
async def test_directory_that_stores_no_files(key: str) -> None:
    """Linux reports there that a file was not found, as if another process had deleted the folder."""
    mailbox = DirectoryMailbox("/proc", must_exist=True)
    with pytest.raises(MailboxDenied, match="No file can be created in /proc"):
        await mailbox.put(key, b"x")
    await mailbox.close()
