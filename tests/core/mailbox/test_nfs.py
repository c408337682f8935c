"""Two machines on a file system that remembers missing names, as NFS does with its default ``lookupcache=all``."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gradientmail_core.mailbox import CreateOutcome, DirectoryMailbox, directory_files
from tests.core.mailbox import contract
from tests.scenarios.test_object_stores import STEPS, check_nothing_was_lost, train


class RememberingSystem:
    """Stands in for the module ``os``. Each machine reaches the files by a path of its own, and so has its own cache.

    A missing name is remembered until the machine opens its folder, or creates the name itself.
    """

    def __init__(self) -> None:
        self.misses: set[Path] = set()

    def __getattr__(self, name):
        return getattr(os, name)

    def _look_up(self, path):
        for each in (*reversed(path.parents), path):
            if each in self.misses or not os.path.lexists(each):
                self.misses.add(each)
                raise FileNotFoundError(errno.ENOENT, "missing", str(path))

    def _open_folder(self, path):
        self._look_up(path)
        self.misses.difference_update([miss for miss in list(self.misses) if miss.parent == path])

    def open(self, path, flags, *mode):
        self._look_up(path.parent if flags & os.O_CREAT else path)
        if path.is_dir():
            self._open_folder(path)
        return os.open(path, flags, *mode)

    def scandir(self, path):
        self._open_folder(path)
        return os.scandir(path)

    def mkdir(self, path):
        os.mkdir(path)
        self.misses.discard(path)

    def link(self, source, path, **options):
        os.link(source, path, **options)
        self.misses.discard(path)

    def replace(self, source, path):
        os.replace(source, path)
        self.misses.discard(path)


@pytest.fixture
def mount(tmp_path, monkeypatch):
    """Returns the mailbox of one more machine."""
    monkeypatch.setattr(directory_files, "os", RememberingSystem())
    monkeypatch.setattr(directory_files, "is_on_local_file_system", lambda path: False)
    (tmp_path / "server").mkdir()

    def mount():
        path = tmp_path / f"machine-{len(list(tmp_path.iterdir()))}"
        path.symlink_to(tmp_path / "server")
        return DirectoryMailbox(path)

    return mount


async def test_commit_that_was_polled_too_early_is_read_at_once(mount):
    async with contract.closing(mount()) as writer, contract.closing(mount()) as reader:
        for key in ("commits/0/1", "commits/0/2"):  # first its folders are missing too
            assert await reader.get(key) is None
            await writer.create(key, b"record")
            assert await reader.get(key) == b"record"
        assert await contract.listed(reader, "live/a/") == {}
        await writer.put("live/a/1", b"x")
        assert await contract.listed(reader, "live/a/") == {"live/a/1": 1}
        assert await reader.get("blobs/a/1") is None
        await writer.put("blobs/a/2", b"x")
        assert await reader.create("blobs/a/1", b"x") is CreateOutcome.CREATED


@pytest.mark.soak
@pytest.mark.parametrize("scenario", contract.SCENARIOS, ids=lambda scenario: scenario.__name__)
async def test_contract(scenario, mount):
    await scenario(mount)


@pytest.mark.soak
def test_two_nodes_lose_nothing(mount, tmp_path):
    urls = [mount().url for _ in "ab"]
    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(lambda url, name: train(url, name, STEPS, lambda step: None), urls, "ab"))
    check_nothing_was_lost(results, urls[0])
