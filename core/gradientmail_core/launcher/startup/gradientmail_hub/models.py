"""On a host, carries out the script's calls about a repository with the commit that the user's computer uses.

If the host can download that commit, the library does so. Otherwise the cache of the user's computer stands in for the
hub, and a file is fetched from it when a call asks for it.
"""

from __future__ import annotations

import importlib
import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from .calls import COMMIT, DOWNLOADS, LOAD_DATASET, Call
from .lender import can_download, has_size, is_outdated, lender, note_lent, tell_failed
from .prepared_datasets import downloaded_datasets, load_builder

_commits: dict[tuple[str, str], str] = {}
"""The commit for each repository and revision that was downloaded. It also holds while the user's computer is away."""
_can_download: dict[tuple[str, str], bool] = {}
"""For each repository and commit."""
_needed_files: ContextVar[str] = ContextVar("needed_files", default="")
"""A pattern for the files that the running call needs, if it asks for a whole snapshot only to look at some."""


def handle(call: Call) -> object:
    """Carry out a call of the script, and return what the library's function would return on the user's computer."""
    if call.function == LOAD_DATASET:
        return load_builder(call)
    if call.repository in downloaded_datasets or call.arguments.get("dry_run"):
        return call.run()

    commit = _find_commit(call)
    if commit is None:
        return _run_alone(call)
    if call.function == "resolve_revision":
        return _resolve(call, commit)
    if call.function == "list_repo_templates":
        return _list_templates(call, commit)
    if not call.arguments.get("local_files_only") and _probe(call, commit):
        try:
            return call.run(revision=commit)
        except Exception as error:
            # A firewall may let the hub through, but not the servers that have its large files.
            is_absent = getattr(getattr(error, "response", None), "status_code", None) == 404
            if is_absent or call.function not in DOWNLOADS or not Snapshot(call, commit).list_files():
                raise
            _can_download[call.repository, commit] = False
            tell_failed(call, error)
    return _STAND_INS[call.function](Snapshot(call, commit))


def _find_commit(call: Call) -> str | None:
    """Return the commit that the user's computer uses for the call's revision; None if it lends no such thing."""
    key = (call.repository, call.revision)
    if key in _commits:
        return _commits[key]
    is_download = call.function in DOWNLOADS
    reply = lender.ask("commit", call, is_download=is_download)
    commit: str | None = reply.get("commit")
    if commit is not None and is_download:
        _commits[key] = commit
        _commits[call.repository, commit] = commit
        if reply["may_be_old"] and not COMMIT.fullmatch(call.revision) and _probe(call, commit):
            name = lender.ask("largest", call, revision=commit).get("name", "")
            if is_outdated(call, name, commit):
                lender.ask("tell_old", call)
    return commit


def _probe(call: Call, commit: str) -> bool:
    """Return whether this host can download a commit. The hub is asked once."""
    key = (call.repository, commit)
    if key not in _can_download:
        name = lender.ask("largest", call, revision=commit).get("name")  # anybody may read a gated model's README
        _can_download[key] = can_download(call, name or call.file or "config.json", commit)
    return _can_download[key]


def _run_alone(call: Call) -> object:
    """Carry out a call unchanged. If a download fails for the whole repository, let the user's terminal say why."""
    try:
        return call.run()
    except Exception as error:
        has_found_repository = "EntryNotFound" in type(error).__name__ and "Local" not in type(error).__name__
        if call.function in DOWNLOADS and not has_found_repository and not os.path.isdir(f"{call.folder}/snapshots"):
            lender.ask("tell_missing", call)
        raise


def _resolve(call: Call, commit: str) -> object:
    """Let the library resolve a branch to ``commit``, in a scratch cache. The host's own branches stay as they are."""
    with tempfile.TemporaryDirectory() as cache:
        path = os.path.join(cache, call.repository, "refs", call.revision)
        os.makedirs(os.path.dirname(path))
        with open(path, "w") as file:
            file.write(commit)
        return call.run(cache_dir=cache, local_files_only=True)


def _list_templates(call: Call, commit: str) -> object:
    """Let transformers list a model's further chat templates, without fetching the model from the user's computer.

    If the hub has none, as for most models, transformers asks for the whole cached snapshot to look there.
    """
    before = _needed_files.set("*.jinja")
    try:
        return call.run(revision=commit)
    finally:
        _needed_files.reset(before)


class Snapshot:
    """The files of one commit in the cache of the user's computer, which answer a call in the place of the hub."""

    def __init__(self, call: Call, commit: str) -> None:
        self._call = call
        self._commit = commit
        self._folder = os.path.join(call.folder, "snapshots", commit)

    def list_files(self) -> dict[str, list[Any]]:
        """Return the size, the version and the blob's name of each file; only of the call's file, if it has one."""
        reply = lender.ask("files", self._call, revision=self._commit, name=self._call.file)
        files: dict[str, list[Any]] = reply.get("files", {})
        return files

    def download_file(self) -> object:
        """Stand in for ``hf_hub_download``."""
        for name, details in self.list_files().items():
            return os.path.join(self._fetch({name: details}), name)
        return self._call.run(revision=self._commit, local_files_only=True, force_download=False)

    def download_all(self) -> object:
        """Stand in for ``snapshot_download``."""
        files = self.list_files()
        allowed = _needed_files.get() or self._call.arguments.get("allow_patterns")
        ignored = self._call.arguments.get("ignore_patterns")
        utils = importlib.import_module("huggingface_hub.utils")
        names = utils.filter_repo_objects(list(files), allow_patterns=allowed, ignore_patterns=ignored)
        return self._fetch({name: files[name] for name in names})

    def find_cached(self) -> object:
        """Stand in for ``try_to_load_from_cache``."""
        self._fetch(self.list_files())
        return self._call.run(revision=self._commit)

    def has_file(self) -> bool:
        """Stand in for ``file_exists``, and for transformers' ``has_file``."""
        return bool(self.list_files())

    def describe(self) -> object:
        """Stand in for ``model_info``. Libraries choose the files to download by it."""
        siblings = [{"rfilename": name, "size": details[0]} for name, details in self.list_files().items()]
        unknown = dict.fromkeys(("private", "downloads", "likes"))
        info_class = sys.modules["huggingface_hub.hf_api"].ModelInfo
        return info_class(id=self._call.repo_id, sha=self._commit, siblings=siblings, tags=[], **unknown)

    def list_tree(self) -> object:
        """Stand in for ``list_repo_tree``."""
        api = sys.modules["huggingface_hub.hf_api"]
        prefix = os.path.join(self._call.arguments.get("path_in_repo") or "", "")
        entries = {}
        for name, (size, version, blob) in self.list_files().items():
            if name.startswith(prefix):
                parts = name[len(prefix) :].split("/")
                paths = [prefix + "/".join(parts[: depth + 1]) for depth in range(len(parts))]
                for path in paths if self._call.arguments.get("recursive") else paths[:1]:
                    entry_class = api.RepoFile if path == name else api.RepoFolder
                    entries[path] = entry_class(path=path, size=size, oid=blob or version)
        return iter(entries.values())

    def _fetch(self, files: dict[str, list[Any]]) -> str:
        """Fetch files into the host's cache, and copy them to the call's ``local_dir``. Return their folder."""
        os.makedirs(self._folder, exist_ok=True)
        source = f"{self._call.repository}/{self._commit}"
        local_folder = self._call.arguments.get("local_dir")
        for name, (size, version, blob) in files.items():
            path = os.path.join(self._folder, name)
            if not has_size(path, size):
                # Files with the same content share a blob, also between commits.
                stored = os.path.join(self._call.folder, "blobs", blob) if blob else path
                note_lent(path)
                if not has_size(stored, size):
                    note_lent(stored)
                lender.fetch(source, name, size, version, stored)
                if blob:
                    _link(stored, path)
            if local_folder:
                _copy(path, os.path.join(os.path.expanduser(local_folder), name))
        return os.path.realpath(os.path.expanduser(local_folder)) if local_folder else self._folder


def _link(blob: str, path: str) -> None:
    """Make a snapshot's file a link to its blob, or a copy on a file system without links."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with suppress(OSError):  # another rank may have made it
        os.symlink(os.path.relpath(blob, os.path.dirname(path)), path)
    if not has_size(path, os.path.getsize(blob)):
        _copy(blob, path)


def _copy(source: str, path: str) -> None:
    """Copy a file, so that no reader sees a part of it."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    draft = f"{path}.{os.getpid()}.incomplete"
    shutil.copyfile(source, draft)
    os.replace(draft, path)


_STAND_INS: dict[str, Callable[[Snapshot], object]] = {
    "hf_hub_download": Snapshot.download_file,
    "snapshot_download": Snapshot.download_all,
    "try_to_load_from_cache": Snapshot.find_cached,
    "file_exists": Snapshot.has_file,
    "has_file": Snapshot.has_file,
    "model_info": Snapshot.describe,
    "list_repo_tree": Snapshot.list_tree,
}
