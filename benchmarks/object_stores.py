"""Measures uploads and downloads of large objects with the S3 mailbox, compared with boto3's transfer manager.

    python benchmarks/object_stores.py [--rounds 5] [--mebibytes 64] [--bodies 4] [--json FILE]

The server is SeaweedFS on this machine. It competes with the clients for the CPU, so compare the ratios instead of the
rates. CPU seconds are those of the client alone.
"""

import argparse
import asyncio
import io
import json
import random
import resource
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

import boto3
from boto3.s3.transfer import TransferConfig

from gradientmail_core.mailbox import Mailbox
from tests.core.mailbox.servers import ACCESS_KEY, BUCKET, SECRET_KEY, S3Server, seaweedfs

THREADS = 8  # of boto3's transfer manager


class Client(Protocol):
    """Transfers several objects at once."""

    def upload(self, keys: list[str], bodies: list[bytes]) -> None: ...
    def download(self, keys: list[str], size: int) -> list[bytes]: ...
    def close(self) -> None: ...


class Boto3:
    """Multipart uploads and ranged downloads with boto3's transfer manager."""

    def __init__(self, server: S3Server) -> None:
        self._s3 = boto3.client(
            "s3",
            endpoint_url=server.endpoint_url,
            region_name="us-east-1",
            aws_access_key_id=ACCESS_KEY,
            aws_secret_access_key=SECRET_KEY,
        )
        self._transfer = TransferConfig(max_concurrency=THREADS)
        self._pool = ThreadPoolExecutor(4)

    def upload(self, keys: list[str], bodies: list[bytes]) -> None:
        """Upload all objects."""
        list(self._pool.map(self._upload, keys, bodies))

    def download(self, keys: list[str], size: int) -> list[bytes]:
        """Download all objects."""
        return list(self._pool.map(self._download, keys))

    def close(self) -> None:
        """Stop the threads."""
        self._pool.shutdown()

    def _upload(self, key: str, body: bytes) -> None:
        self._s3.upload_fileobj(io.BytesIO(body), BUCKET, key, Config=self._transfer)

    def _download(self, key: str) -> bytes:
        into = io.BytesIO()
        self._s3.download_fileobj(BUCKET, key, into, Config=self._transfer)
        return into.getvalue()


class MailboxClient:
    """This library's mailbox, used like the engine does."""

    def __init__(self, server: S3Server) -> None:
        self._loop = asyncio.new_event_loop()
        self._mailbox: Mailbox = server.mailbox("")

    def upload(self, keys: list[str], bodies: list[bytes]) -> None:
        """Upload all objects."""

        async def work() -> None:
            await asyncio.gather(*(self._mailbox.put(key, body) for key, body in zip(keys, bodies, strict=True)))

        self._loop.run_until_complete(work())

    def download(self, keys: list[str], size: int) -> list[bytes]:
        """Download all objects."""
        downloaded: list[bytes] = []

        async def work() -> None:
            for body in await asyncio.gather(*(self._mailbox.get(key, limit=2 * size) for key in keys)):
                assert body is not None
                downloaded.append(body)

        self._loop.run_until_complete(work())
        return downloaded

    def close(self) -> None:
        """Close the mailbox."""
        self._loop.run_until_complete(self._mailbox.close())
        self._loop.close()


@dataclass(frozen=True)
class TransferTime:
    """Wall seconds, CPU seconds and bytes of one transfer of all objects."""

    seconds: float
    cpu: float
    size: int

    @property
    def rate(self) -> float:
        """Megabytes per second."""
        return self.size / self.seconds / 1e6

    @property
    def cpu_per_gigabyte(self) -> float:
        """CPU seconds per gigabyte."""
        return self.cpu / self.size * 1e9


def time_transfer(work: Callable[[], object], size: int) -> TransferTime:
    """Measure ``work``, which transfers ``size`` bytes."""
    cpu = _cpu()
    start = time.perf_counter()
    work()
    return TransferTime(time.perf_counter() - start, _cpu() - cpu, size)


def _cpu() -> float:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


def measure(clients: dict[str, Client], rounds: int, bodies: list[bytes]) -> dict[str, dict[str, list[TransferTime]]]:
    """Transfer times by client and direction, without the first round, which opens connections."""
    times: dict[str, dict[str, list[TransferTime]]] = {name: {"up": [], "down": []} for name in clients}
    names = list(clients)
    size = len(bodies[0])
    for turn in range(rounds + 1):
        order = names[turn % len(names) :] + names[: turn % len(names)]
        keys = {name: [f"{name}/{turn:03d}-{n}" for n in range(len(bodies))] for name in names}
        for name in order:
            times[name]["up"].append(
                time_transfer(partial(clients[name].upload, keys[name], bodies), size * len(bodies))
            )
        for name in order:
            times[name]["down"].append(_time_download(clients[name], keys[name], bodies))
    return {name: {way: measured[1:] for way, measured in ways.items()} for name, ways in times.items()}


def _time_download(client: Client, keys: list[str], bodies: list[bytes]) -> TransferTime:
    downloaded: list[bytes] = []
    duration = time_transfer(lambda: downloaded.extend(client.download(keys, len(bodies[0]))), sum(map(len, bodies)))
    assert downloaded == bodies, "downloaded objects differ"
    return duration


def summarize(times: dict[str, dict[str, list[TransferTime]]]) -> dict[str, dict[str, float]]:
    """Medians over the rounds, and the median ratio of each client's rate to boto3's in the same round."""
    rows: dict[str, dict[str, float]] = {}
    for name, measured in times.items():
        row = rows.setdefault(name, {})
        for way in ("up", "down"):
            pairs = zip(measured[way], times["boto3"][way], strict=True)
            row[f"{way}_mb_per_s"] = statistics.median(transfer.rate for transfer in measured[way])
            row[f"{way}_of_boto3"] = statistics.median(ours.rate / theirs.rate for ours, theirs in pairs)
            row[f"{way}_cpu_s_per_gb"] = statistics.median(transfer.cpu_per_gigabyte for transfer in measured[way])
    return rows


def format_table(rows: dict[str, dict[str, float]]) -> str:
    """The results as text."""
    columns = f"{'of boto3':>10}{'CPU s/GB':>10}"
    head = f"{'client':<10}{'up MB/s':>10}{columns}{'down MB/s':>12}{columns}"
    lines = [
        f"{name:<10}{row['up_mb_per_s']:>10.0f}{row['up_of_boto3']:>10.2f}{row['up_cpu_s_per_gb']:>10.2f}"
        f"{row['down_mb_per_s']:>12.0f}{row['down_of_boto3']:>10.2f}{row['down_cpu_s_per_gb']:>10.2f}"
        for name, row in rows.items()
    ]
    return "\n".join([head, *lines])


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--mebibytes", type=int, default=64, help="size of an object")
    parser.add_argument("--bodies", type=int, default=4, help="number of objects transferred at once")
    parser.add_argument("--json", type=Path, help="also write the results to this file")
    options = parser.parse_args()
    bodies = [random.Random(n).randbytes(options.mebibytes << 20) for n in range(options.bodies)]
    with seaweedfs() as server:
        clients: dict[str, Client] = {"boto3": Boto3(server), "mailbox": MailboxClient(server)}
        rows = summarize(measure(clients, options.rounds, bodies))
        for client in clients.values():
            client.close()
    print(format_table(rows))
    if options.json:
        options.json.write_text(json.dumps(rows, indent=2) + "\n")


if __name__ == "__main__":
    main()
