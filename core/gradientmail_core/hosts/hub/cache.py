"""Reads the folders of Hugging Face's caches. Names come from hosts, so none may lead out of its folder."""

import mmap
import os
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from gradientmail_core.launcher.startup.gradientmail_hub.calls import COMMIT

_BLOB: Final = re.compile(r"[0-9a-f]{40,64}")
_INFO: Final = "dataset_info.json"
_MEDIA: Final = re.compile(rb'"_type": *"(Image|Audio|Video|Pdf|Nifti|Mesh|BioSequence|BioStructure)"')


class CachedFile(NamedTuple):
    """A file in a cache.

    Attributes:
        size: Its size in bytes.
        version: A text that changes with its content.
        blob: The name under which the hub's cache stores this content; None if the file is no link to a blob.
    """

    size: int
    version: str
    blob: str | None


def find_home(variables: Mapping[str, str]) -> Path:
    """Return the folder in which Hugging Face's libraries keep their caches, the token and their settings."""
    default = os.path.join(variables.get("XDG_CACHE_HOME", "~/.cache"), "huggingface")
    return _expand(variables.get("HF_HOME", default))


def find_hub_cache(variables: Mapping[str, str]) -> Path:
    """Return the folder with the downloaded repositories."""
    named = variables.get("HF_HUB_CACHE") or variables.get("HUGGINGFACE_HUB_CACHE")
    return _expand(named) if named else find_home(variables) / "hub"


def find_datasets_cache(variables: Mapping[str, str]) -> Path:
    """Return the folder with the datasets that ``load_dataset`` has prepared."""
    named = variables.get("HF_DATASETS_CACHE")
    return _expand(named) if named else find_home(variables) / "datasets"


def is_inside(name: str) -> bool:
    """Return whether a path with slashes stays below the folder in which it begins."""
    return "\0" not in name and not {"", ".", ".."}.intersection(name.split("/"))


def read_commit(repository: Path, revision: str) -> str | None:
    """Return the commit that a branch, tag or commit means in a repository's folder; None if it has no files of it."""
    commit = revision
    if is_inside(revision):
        with suppress(OSError, ValueError):
            commit = (repository / "refs" / revision).read_text().strip()
    return commit if COMMIT.fullmatch(commit) and (repository / "snapshots" / commit).is_dir() else None


def describe_file(folder: Path, name: str) -> CachedFile | None:
    """Describe the file ``name`` below a folder; None if there is none."""
    path = folder / name
    if not is_inside(name) or not os.path.isfile(path):
        return None
    status = path.stat()
    target = os.path.basename(os.readlink(path)) if path.is_symlink() else ""
    return CachedFile(status.st_size, f"{status.st_mtime_ns:x}", target if _BLOB.fullmatch(target) else None)


def list_snapshot(folder: Path) -> dict[str, CachedFile]:
    """Return the files that the cache has of one commit."""
    names = (os.path.relpath(f"{parent}/{name}", folder) for parent, _, files in os.walk(folder) for name in files)
    return {name: file for name in sorted(names) if (file := describe_file(folder, name))}


def is_known_absent(repository: Path, commit: str, name: str) -> bool:
    """Return whether the hub has said that a commit has no such file."""
    return is_inside(name) and os.path.isfile(repository / ".no_exist" / commit / name)


def list_prepared_files(folder: Path) -> dict[str, CachedFile]:
    """Return the files of a prepared dataset, without the results of ``map``, which any project may have put there."""
    names = [_INFO, *(path.name for path in folder.glob("*.arrow") if not path.name.startswith("cache-"))]
    return {name: file for name in sorted(names) if (file := describe_file(folder, name))}


def list_media_folders(prepared: Path, repository: Path) -> list[Path]:
    """Return the folders into which the paths of a prepared dataset's pictures, sounds or videos lead.

    These are snapshots of its ``repository``, and archives that ``datasets`` has unpacked.
    """
    if not _MEDIA.search((prepared / _INFO).read_bytes()):
        return []
    parents = (repository / "snapshots", prepared.parents[3] / "downloads" / "extracted")
    # The hub's client follows links, as from a home to a larger disk.
    spellings = {re.escape(os.fsencode(path)) for parent in parents for path in (parent, parent.resolve())}
    pattern = re.compile(b"(?:%b)/[0-9a-f]{40,64}(?=/)" % b"|".join(spellings))
    found: set[bytes] = set()
    for name, file in list_prepared_files(prepared).items():
        if file.size:
            with (prepared / name).open("rb") as stream, mmap.mmap(stream.fileno(), 0, prot=mmap.PROT_READ) as data:
                found.update(pattern.findall(data))
    return [Path(os.fsdecode(folder)) for folder in sorted(found)]


def choose_prepared(dataset: Path, config: str | None, commit: str | None, in_use: Collection[Path]) -> Path | None:
    """Return the prepared version of a dataset that a call of ``load_dataset`` means; None if that isn't clear.

    Args:
        dataset: The folder with all versions.
        config: The name of the configuration's folder; None if the call chooses none.
        commit: The commit that the call asks for; None for the newest.
        in_use: The prepared datasets that the script reads on this computer. They come first.
    """
    versions = [path.parent for path in dataset.glob(f"*/*/*/{_INFO}") if path.parent.suffix != ".incomplete"]
    # The cache also has what any project has prepared from its own files, in folders such as "json".
    versions = [path for path in versions if "___" in dataset.name or COMMIT.fullmatch(path.name)]
    versions = [path for path in versions if commit in (None, path.name)]
    used = [path for path in versions if path in in_use]
    for candidates in (used, versions):
        configs = {path.parts[-3] for path in candidates}
        # A name with options in it differs with and without the hub, so the only one in use counts for any such name.
        is_only_choice = len(configs) == 1 and (config is None or (candidates is used and not _has(versions, config)))
        chosen = candidates if is_only_choice else [path for path in candidates if _has([path], config or "default")]
        if chosen:
            return max(chosen, key=lambda path: path.stat().st_mtime)
    return None


def _has(versions: list[Path], config: str) -> bool:
    """Return whether one of the prepared versions of a dataset is in the folder of this configuration."""
    return any(path.parts[-3] == config for path in versions)


def _expand(path: str) -> Path:
    """Return the absolute path for the value of a variable."""
    return Path(os.path.abspath(os.path.expandvars(os.path.expanduser(path))))
