"""On a host, gives ``load_dataset`` the data that it has prepared on the user's computer.

A host that can download the same commit prepares it by itself. Any other gets the prepared files: without the hub,
``datasets`` reads only these, and not the repository's.
"""

from __future__ import annotations

import importlib
import os
import shutil
from typing import Any

from .calls import COMMIT, Call, name_prepared_folder
from .lender import can_download, has_size, is_outdated, lender, note_lent, tell_failed
from .media_files import fetch_media, move_paths

_NOT_OF_CONFIG = ("path", "name", "features", "revision")
_IN_EVERY_REPOSITORY = ".gitattributes"

downloaded_datasets: set[str] = set()
"""The repositories that ``datasets`` reads by itself. Its many calls about their files are left alone."""


def load_builder(call: Call) -> object:
    """Carry out ``load_dataset_builder``, with the version of the dataset that the user's computer has."""
    question = {"dataset": name_prepared_folder(call.repo_id), "config": _name_config(call)}
    reply = lender.ask("dataset", call, **question)
    place = reply.get("place")
    downloaded_datasets.add(call.repository)
    if place is not None:
        commit = place.rpartition("/")[2]
        if COMMIT.fullmatch(commit) and can_download(call, _IN_EVERY_REPOSITORY, commit):
            if reply["may_be_old"] and is_outdated(call, _IN_EVERY_REPOSITORY, commit):
                lender.ask("tell_old", call, **question)
            try:
                builder = call.run(revision=commit)
                if builder.hash == commit:  # else it has fallen back on another version in the host's cache
                    return builder
            except Exception as error:  # a gated dataset shows some files to anybody
                tell_failed(call, error)
        offer = lender.ask("prepared_files", call, **question)
        if offer.get("files"):
            downloaded_datasets.discard(call.repository)
            return _open_prepared(call, place, offer["files"], offer["media"])
        if offer.get("is_refused"):  # the terminal has said why
            return call.run()
    try:
        return call.run()
    except OSError:
        lender.ask("tell_missing", call, **question)
        raise


def _name_config(call: Call) -> str | None:
    """Return the name of the folder in which ``datasets`` looks for the call's configuration without the hub.

    It is None if the call chooses nothing.
    """
    name = call.arguments.get("name")
    features = call.arguments.get("features")
    options = {key: value for key, value in call.data_options.items() if key not in _NOT_OF_CONFIG}
    if not (name or features or options):
        return None
    config = importlib.import_module("datasets").BuilderConfig(name or "default")
    return str(config.create_config_id(options, custom_features=features))


def _open_prepared(call: Call, place: str, files: dict[str, list[Any]], media: dict[str, Any]) -> object:
    """Fetch a prepared dataset into the host's cache, unless it is there, and return a builder that reads it.

    Args:
        call: The call of ``load_dataset_builder``.
        place: Its folder below the cache: the dataset, the configuration, the version and the hash.
        files: The size, the version and the blob's name of each file.
        media: The same for the files in each folder that the dataset's paths lead into.
    """
    default_cache = importlib.import_module("datasets.config").HF_DATASETS_CACHE
    cache = os.path.expanduser(call.arguments.get("cache_dir") or default_cache)
    folder = os.path.join(cache, place)
    places = fetch_media(media, os.path.join(cache, "downloads", "extracted"))
    if _list_missing(files, folder, places):
        _fetch_folder(place, files, folder, places)

    _, config, version, digest = place.split("/")
    return importlib.import_module("datasets.packaged_modules.cache.cache").Cache(
        cache_dir=cache,
        repo_id=call.repo_id,
        dataset_name=call.repo_id.rpartition("/")[2],
        config_name=config,
        version=version,
        hash=digest,
    )


def _list_missing(files: dict[str, list[Any]], folder: str, places: dict[str, str]) -> list[str]:
    """Return the names of the ``files`` that a folder lacks. With paths to other ``places``, their sizes differ."""
    if places:
        return [name for name in files if not os.path.isfile(os.path.join(folder, name))]
    return [name for name, details in files.items() if not has_size(os.path.join(folder, name), details[0])]


def _fetch_folder(place: str, files: dict[str, list[Any]], folder: str, places: dict[str, str]) -> None:
    """Fetch all files of a prepared dataset. ``datasets`` takes any folder for complete, so they are gathered aside."""
    dataset_folder = folder.rsplit("/", 3)[0]
    draft = os.path.join(dataset_folder, f".{place.replace('/', '-')}")  # hidden from the library's search
    os.makedirs(os.path.dirname(folder), exist_ok=True)
    with importlib.import_module("filelock").FileLock(f"{draft}.lock"):  # `datasets` depends on it
        missing = _list_missing(files, folder, places)
        for name in missing:
            size, version, _ = files[name]
            note_lent(os.path.join(folder, name))
            lender.fetch(place, name, size, version, os.path.join(draft, name))
            if places and name.endswith(".arrow"):
                move_paths(os.path.join(draft, name), places)
        if not os.path.isdir(folder):
            os.rename(draft, folder)
            return
        for name in missing:
            os.replace(os.path.join(draft, name), os.path.join(folder, name))
        shutil.rmtree(draft, ignore_errors=True)
