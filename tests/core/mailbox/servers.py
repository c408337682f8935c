"""Real object stores for tests and benchmarks.

SeaweedFS runs as a process and verifies signatures and checksums. moto runs on a thread, starts quickly and verifies
neither. Azurite emulates Azure; `make` installs it into .venv if npm is available.
"""

import base64
import contextlib
import functools
import hashlib
import hmac
import http.client
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

from gradientmail_core.mailbox.objectstore import Credentials, S3Mailbox

ACCESS_KEY, SECRET_KEY = "AKIDCONTRACTTEST", "secret-of-the-contract-test"
BUCKET = "mailbox"
START_SECONDS = 180.0  # only ends a hang: on two busy cores, SeaweedFS can take almost a minute
MEMORY = "/dev/shm"
WEED = shutil.which("weed")
NO_WEED = "SeaweedFS is not installed: put its program weed on the PATH, for example from conda-forge"
PORTS = (
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
    "filer.port",
    "filer.port.grpc",
    "s3.port",
    "s3.port.grpc",
)
FLAGS = (
    "-ip=127.0.0.1",
    "-ip.bind=127.0.0.1",
    "-filer",
    "-s3",
    "-master.telemetry=false",
    "-master.electionTimeout=1s",
    "-volume.max=16",  # without a volume for its own log, the server stops answering after a quarter of an hour
)


@dataclass(frozen=True)
class S3Server:
    """A server with one bucket."""

    endpoint_url: str
    bucket: str = BUCKET

    def mailbox(self, prefix: str) -> S3Mailbox:
        """A new mailbox below ``prefix``."""
        return S3Mailbox(self.bucket, prefix, endpoint_url=self.endpoint_url, credential_provider=given_credentials)

    def url(self, prefix: str) -> str:
        """The mailbox's URL, for a process with :func:`environment`."""
        return f"s3://{self.bucket}/{prefix}?endpoint_url={self.endpoint_url}"


def given_credentials() -> Credentials:
    """The credentials that the servers accept."""
    return Credentials(ACCESS_KEY, SECRET_KEY)


def environment() -> dict[str, str]:
    """The current environment with the servers' credentials."""
    return {**os.environ, "AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}


@functools.cache
def _open_session() -> Any:
    import botocore.session

    return botocore.session.get_session()


def client(endpoint_url: str) -> Any:
    """A plain botocore client, to prepare and inspect buckets."""
    from botocore.config import Config

    return _open_session().create_client(
        "s3",
        endpoint_url=endpoint_url,
        region_name="us-east-1",
        aws_access_key_id=ACCESS_KEY,
        aws_secret_access_key=SECRET_KEY,
        config=Config(retries={"total_max_attempts": 1}, connect_timeout=2, read_timeout=5),
    )


class RestartableServer:
    """A SeaweedFS process that keeps its ports and data when it is started again."""

    def __init__(self, parent: str | None = None, flags: Sequence[str] = ()) -> None:
        self._flags = flags
        self.directory = tempfile.mkdtemp(prefix="seaweedfs-", dir=parent)
        self._ports = dict(zip(PORTS, _free_ports(len(PORTS)), strict=True))
        self._process: subprocess.Popen[bytes] | None = None
        self.server = S3Server(f"http://127.0.0.1:{self._ports['s3.port']}")

    def start(self) -> None:
        """Start it and wait until it accepts an object."""
        assert WEED is not None, NO_WEED
        log = Path(self.directory) / "log"
        # Newer versions open further servers, on fixed ports.
        usage = subprocess.run([WEED, "server", "-h"], capture_output=True, text=True, check=False)
        off = [f"{flag}=0" for flag in ("-s3.port.iceberg", "-s3.port.lance") if flag in usage.stdout + usage.stderr]
        ports = (f"-{name}={port}" for name, port in self._ports.items())
        command = [WEED, "server", f"-dir={self.directory}", *FLAGS, *off, *self._flags, *ports]
        with log.open("ab") as output:
            self._process = subprocess.Popen(command, env=environment(), stdout=output, stderr=subprocess.STDOUT)
        _wait_for_bucket(self.server.endpoint_url, self._process, log)

    def free_space(self) -> None:
        """Give the space of deleted objects back now. By itself, the server does that only every quarter of an hour."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._ports["master.port"])) as connection:
            connection.request("GET", "/vol/vacuum?garbageThreshold=0.6")
            connection.getresponse().read()

    def kill(self) -> None:
        """End it with SIGKILL."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()


@contextlib.contextmanager
def restartable_seaweedfs(parent: str | None = None, flags: Sequence[str] = ()) -> Iterator[RestartableServer]:
    """Run a SeaweedFS server that can be restarted, with its data in ``parent``, or in memory if possible."""
    if WEED is None and "PYTEST_CURRENT_TEST" in os.environ:
        sys.modules["pytest"].skip(NO_WEED)
    server = RestartableServer(parent or (MEMORY if os.access(MEMORY, os.W_OK) else None), flags)
    try:
        server.start()
        yield server
    finally:
        server.kill()
        shutil.rmtree(server.directory, ignore_errors=True)


@contextlib.contextmanager
def seaweedfs(parent: str | None = None) -> Iterator[S3Server]:
    """Run a SeaweedFS server with its data in ``parent``, or in memory if possible."""
    with restartable_seaweedfs(parent) as restartable:
        yield restartable.server


@contextlib.contextmanager
def moto() -> Iterator[S3Server]:
    """Run moto's server on a thread."""
    from moto.moto_server.werkzeug_app import DomainDispatcherApplication as Dispatcher
    from moto.s3.responses import S3Response
    from moto.server import ThreadedMotoServer

    put_object, lock = S3Response.put_object, threading.Lock()

    @functools.wraps(put_object)
    def put_atomically(response: S3Response) -> Any:
        # moto checks If-None-Match and writes later, so that two threads can create the same object.
        with lock:
            return put_object(response)

    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    with (
        mock.patch.object(S3Response, "put_object", put_atomically),
        # Otherwise it lists its own folders for each request, which is a fifth of its work.
        mock.patch.object(Dispatcher, "get_backend_for_host", functools.cache(Dispatcher.get_backend_for_host)),
    ):
        server.start()
        try:
            host, port = server.get_host_and_port()
            client(f"http://{host}:{port}").create_bucket(Bucket=BUCKET)
            yield S3Server(f"http://{host}:{port}")
        finally:
            server.stop()


@dataclass(frozen=True)
class AzureServer:
    """A server with one container. All emulators use this published key."""

    port: int
    account: str = "devstoreaccount1"
    key: str = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="

    def url(self, prefix: str) -> str:
        """A mailbox's URL, for a process with AZURE_STORAGE_ACCOUNT_KEY."""
        endpoint = f"http://127.0.0.1:{self.port}/{self.account}"
        return f"az://{BUCKET}/{prefix}?account={self.account}&endpoint_url={endpoint}"

    def make_container(self) -> bool:
        """Create the container. Returns False while the server doesn't respond."""
        date, version = datetime.now(UTC).strftime("%a, %d %b %Y %H:%M:%S GMT"), "2021-08-06"
        what = f"/{self.account}/{self.account}/{BUCKET}\nrestype:container"
        text = "PUT" + "\n" * 12 + f"x-ms-date:{date}\nx-ms-version:{version}\n{what}"
        digest = hmac.new(base64.b64decode(self.key), text.encode(), hashlib.sha256).digest()
        signature = f"SharedKey {self.account}:{base64.b64encode(digest).decode()}"
        headers = {"x-ms-date": date, "x-ms-version": version, "Authorization": signature, "Content-Length": "0"}
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=5)
        try:
            connection.request("PUT", f"/{self.account}/{BUCKET}?restype=container", headers=headers)
            return connection.getresponse().status == 201
        except OSError:
            return False
        finally:
            connection.close()


def azurite_program() -> str | None:
    """The path of Azure's emulator, or None if it isn't installed."""
    own = Path(sys.prefix) / "azurite" / "node_modules" / ".bin" / "azurite-blob"
    return os.environ.get("AZURITE_BLOB") or (str(own) if own.exists() else shutil.which("azurite-blob"))


@contextlib.contextmanager
def azurite() -> Iterator[AzureServer]:
    """Run Azure's emulator with its data in memory."""
    program, port = azurite_program(), _free_ports(1)[0]
    assert program is not None
    flags = ("--inMemoryPersistence", "--skipApiVersionCheck", "--disableTelemetry", "--silent")
    command = [program, *flags, "--blobHost", "127.0.0.1", "--blobPort", str(port)]
    process, server = subprocess.Popen(command, stdout=subprocess.DEVNULL), AzureServer(port)
    try:
        deadline = time.monotonic() + START_SECONDS
        while not server.make_container():
            assert process.poll() is None and time.monotonic() < deadline, "Azurite did not start"
            time.sleep(0.1)
        yield server
    finally:
        process.kill()
        process.wait()


def _free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]


def _wait_for_bucket(endpoint_url: str, process: "subprocess.Popen[bytes]", log: Path) -> None:
    from botocore.exceptions import BotoCoreError, ClientError

    s3, deadline = client(endpoint_url), time.monotonic() + START_SECONDS
    while True:
        try:
            with contextlib.suppress(s3.exceptions.BucketAlreadyExists, s3.exceptions.BucketAlreadyOwnedByYou):
                s3.create_bucket(Bucket=BUCKET)
            s3.put_object(Bucket=BUCKET, Key="started", Body=b"x" * 1000)  # an empty body needs no volume
            # Version 4.18 takes the first object, and then holds uploads back for 15 s, while it adds volumes.
            upload = {"Bucket": BUCKET, "Key": "started-in-parts"}
            upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
            s3.upload_part(**upload, PartNumber=1, Body=b"x" * 1000)
            s3.abort_multipart_upload(**upload)
            return
        except (BotoCoreError, ClientError):
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"SeaweedFS did not start:\n{log.read_text(errors='replace')[-4000:]}") from None
            time.sleep(0.1)
