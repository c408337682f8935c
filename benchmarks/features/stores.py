"""Times a write and a read through each kind of mailbox, beside the plain way to reach that store."""

import asyncio
import contextlib
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final
from unittest import mock

from benchmarks.features.rows import Row
from gradientmail_core import open_mailbox
from tests.core.hosts.lab import open_lab
from tests.core.mailbox import servers

BODIES: Final = {"1 kB": (1000, 100), "32 MB": (32 * 10**6, 4)}
"""The size of an object, and how many are timed."""

Transfer = Callable[[str, bytes], bytes]
"""Stores a body under a name, and reads it back."""


@contextlib.contextmanager
def _open_directory(folder: Path) -> Iterator[tuple[str, Transfer]]:
    def transfer(name: str, body: bytes) -> bytes:
        with (folder / name).open("wb") as file:
            file.write(body)
            file.flush()
            os.fsync(file)
        return (folder / name).read_bytes()

    yield str(folder / "run"), transfer


@contextlib.contextmanager
def _open_ssh(folder: Path) -> Iterator[tuple[str, Transfer]]:
    with open_lab(folder) as lab, mock.patch.dict(os.environ, PATH=lab.path):
        lab.add("box")
        with subprocess.Popen(["ssh", "box", "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as echo:
            assert echo.stdin and echo.stdout
            up = echo.stdin
            down = echo.stdout

            def transfer(name: str, body: bytes) -> bytes:
                answer = []
                for start in range(0, len(body), 1 << 20):  # more would fill the buffers of both directions
                    piece = body[start : start + (1 << 20)]
                    up.write(piece)
                    up.flush()
                    answer.append(down.read(len(piece)))
                return b"".join(answer)

            yield "ssh://box/~/run", transfer


@contextlib.contextmanager
def _open_s3(folder: Path) -> Iterator[tuple[str, Transfer]]:
    with (
        (servers.seaweedfs if servers.WEED else servers.moto)() as server,
        mock.patch.dict(os.environ, servers.environment()),
    ):
        client = servers.client(server.endpoint_url)

        def transfer(name: str, body: bytes) -> bytes:
            client.put_object(Bucket=server.bucket, Key=name, Body=body)
            return bytes(client.get_object(Bucket=server.bucket, Key=name)["Body"].read())

        yield server.url("run"), transfer


STORES: Final[Mapping[str, tuple[str, Callable[[Path], contextlib.AbstractContextManager[tuple[str, Transfer]]]]]] = {
    "directory": ("a file, with fsync", _open_directory),
    "ssh": ("an echo over ssh", _open_ssh),
    "s3": ("botocore", _open_s3),
}
"""Each store's baseline, and a context with the mailbox's URL and that baseline. All buckets have one client."""


def _time(transfer: Transfer, size: int, count: int) -> float:
    """Return the mean milliseconds of a transfer, after one that connects."""
    body = random.Random(0).randbytes(size)
    transfer("first", body)
    started_at = time.monotonic()
    for number in range(count):
        assert transfer(f"{size}-{number}", body) == body
    return 1e3 * (time.monotonic() - started_at) / count


def measure(name: str) -> Iterator[Row]:
    baseline, open_store = STORES[name]
    with tempfile.TemporaryDirectory() as folder, open_store(Path(folder)) as (url, plain), asyncio.Runner() as runner:
        mailbox = open_mailbox(url)

        def transfer(key: str, body: bytes) -> bytes:
            runner.run(mailbox.put(key, body))
            return runner.run(mailbox.get(key)) or b""

        for title, (size, count) in BODIES.items():
            yield Row(
                f"mailbox: {name}", title, baseline, _time(plain, size, count), _time(transfer, size, count), "ms"
            )
        runner.run(mailbox.close())
