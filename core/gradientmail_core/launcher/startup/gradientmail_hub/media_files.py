"""On a host, fetches the pictures and sounds of a prepared dataset, which itself holds only their paths."""

from __future__ import annotations

import importlib
import os
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from .lender import lender, note_lent

PARALLEL_FILES = 16
"""Such files are small, so each takes little more than a round trip."""


def fetch_media(media: dict[str, dict[str, list[Any]]], folder: str) -> dict[str, str]:
    """Fetch the files that aren't below ``folder`` yet, and return the host's folder for each of the lender's.

    Args:
        media: For each folder on the user's computer, the size, the version and the blob's name of each file.
    """
    places = {source: os.path.join(folder, os.path.basename(source)) for source in media}

    def fetch(source: str, name: str) -> None:
        size, version, _ = media[source][name]
        note_lent(os.path.join(places[source], name))
        lender.fetch(source, name, size, version, os.path.join(places[source], name))

    with ThreadPoolExecutor(PARALLEL_FILES) as threads:
        for fetched in [threads.submit(fetch, source, name) for source in media for name in media[source]]:
            fetched.result()
    return places


def move_paths(file: str, places: dict[str, str]) -> None:
    """Rewrite an Arrow ``file``, so that its paths lead into the host's folders instead of the lender's."""
    arrow = importlib.import_module("pyarrow")  # `datasets` depends on it

    def move(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: move(part) for key, part in value.items()}
        if isinstance(value, list):
            return [move(part) for part in value]
        for source, place in places.items() if isinstance(value, str) else ():
            value = value.replace(source, place)
        return value

    draft = f"{file}.moved"
    with arrow.ipc.open_stream(file) as reader, arrow.ipc.new_stream(draft, reader.schema) as writer:
        for batch in reader:
            writer.write_batch(arrow.RecordBatch.from_pylist(move(batch.to_pylist()), reader.schema))
    os.replace(draft, file)
