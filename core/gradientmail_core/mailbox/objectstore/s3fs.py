"""S3 through s3fs, on the caller's event loop.

s3fs finds the configuration and keeps the connections. Its client sends one request for each operation, because the
file operations of s3fs do more than a mailbox may allow: they send a HEAD before each GET, cache listings, repeat a
create whose response was lost and then report that the object exists, and turn large creates into multipart uploads,
for which several stores ignore the condition. Large bodies are sent in parallel parts and read in parallel ranges.
"""

import asyncio
import io
from collections.abc import AsyncIterator, Coroutine, Iterable, Sequence
from functools import partial
from typing import TypeVar

import aiohttp
import s3fs
from aiobotocore.credentials import AioCredentials
from aiobotocore.session import AioSession
from botocore.credentials import ReadOnlyCredentials
from botocore.exceptions import BotoCoreError, ClientError
from botocore.handlers import add_expect_header

from gradientmail_core.errors import PayloadTooLarge
from gradientmail_core.mailbox.base import Body, Entry, as_bytes, check_size
from gradientmail_core.mailbox.objectstore.object_mailbox import choose_part_size
from gradientmail_core.mailbox.objectstore.retryable_errors import ErrorResponse, describe_network_fault
from gradientmail_core.mailbox.objectstore.s3_bucket import find_unfinished_uploads, list_pages, read_bucket_info
from gradientmail_core.mailbox.objectstore.s3_client import (
    S3Response,
    SendS3Request,
    Untyped,
    configure_session,
    make_client_config,
    parse_botocore_error,
)
from gradientmail_core.mailbox.objectstore.s3_credentials import CredentialSource
from gradientmail_core.mailbox.store_info import StoreInfo, UnfinishedWrites
from gradientmail_core.mailbox.urls import S3Location
from gradientmail_core.utils import large_arrays

T = TypeVar("T")

PART_BYTES = 16 << 20
CONCURRENT_PARTS = 4
RANGE_BYTES = 32 << 20
RANGED_READ_MIN_BYTES = 64 << 20
SMALL_BODY_BYTES = 4 << 20
RECEIVE_BUFFER_BYTES = 1 << 20


class S3fsTransport:
    """Sends a mailbox's requests to one S3 bucket, through the client of s3fs.

    Its connections belong to one event loop, so a request on another loop opens new ones.
    """

    def __init__(self, location: S3Location, credentials: CredentialSource) -> None:
        self._location = location
        self._bucket = location.bucket
        self._loop: asyncio.AbstractEventLoop | None = None
        session = AioSession()
        session._credentials = _RenewingCredentials(credentials)
        configure_session(session)
        # "Expect: 100-continue" costs a round trip, and SeaweedFS stores an empty object if the client goes away
        # before it sends the body.
        session.unregister("before-call.s3", add_expect_header)
        self._open_files = partial(
            s3fs.S3FileSystem,
            asynchronous=True,
            skip_instance_cache=True,
            use_listings_cache=False,
            session=session,
            endpoint_url=location.endpoint_url,
            client_kwargs={"region_name": location.region} if location.region else {},
            config_kwargs=make_client_config(location)
            | {"max_pool_connections": location.max_concurrency * CONCURRENT_PARTS},
        )
        self._files: Untyped = None

    async def get(self, path: str, limit: int | None) -> bytes:
        """Download an object, in parallel ranges if it is large. Raises :class:`PayloadTooLarge` above ``limit``."""
        response = await self._request("get_object", Bucket=self._bucket, Key=path)
        size: int = response["ContentLength"]
        async with response["Body"] as stream:
            check_size(path, size, limit)
            if size <= RANGED_READ_MIN_BYTES:
                return await _read_body(stream, size)
        return await self._get_in_ranges(path, size)

    async def put(self, path: str, body: Body) -> None:
        """Upload an object, in parallel parts if it is large."""
        view = memoryview(body).cast("B")
        if view.nbytes <= 2 * PART_BYTES:
            await self._request("put_object", Bucket=self._bucket, Key=path, Body=_ViewFile(view))
        else:
            await self._put_in_parts(path, view)

    async def create(self, path: str, body: Body) -> None:
        """Upload an object in one conditional request, which raises botocore's error if the object exists."""
        await self._request("put_object", Bucket=self._bucket, Key=path, Body=bytes(body), IfNoneMatch="*")

    def list(self, prefix: str, after: str) -> AsyncIterator[Sequence[Entry]]:
        """Return the pages of objects whose path starts with ``prefix`` and is greater than ``after``."""
        return list_pages(self._request, self._bucket, prefix, after)

    async def delete(self, path: str) -> None:
        await self._request("delete_object", Bucket=self._bucket, Key=path)

    async def find_unfinished_uploads(self, prefix: str, older_than: float, remove: bool) -> UnfinishedWrites:
        """Count the unfinished uploads below ``prefix`` that began at least ``older_than`` seconds ago.

        With ``remove``, also abort them.
        """
        return await find_unfinished_uploads(self._request, self._bucket, prefix, older_than, remove)

    async def read_store_info(self) -> StoreInfo:
        """Read the bucket's settings and its servers' clock."""
        return await read_bucket_info(self._request, self._location)

    async def close(self) -> None:
        """Close the connections on the event loop that has used them, if that loop still runs."""
        if self._loop is not None and self._loop.is_running():  # the owner of a mailbox may close it from any loop
            client = await self._files.set_session()
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(client.close(), self._loop))

    def parse_error(self, error: Exception) -> ErrorResponse | None:
        """Map an error of aiohttp or botocore to an HTTP status or a network fault. None if it is neither."""
        if isinstance(error, aiohttp.ClientError | TimeoutError | OSError):
            return describe_network_fault(error, type(error).__name__)
        return parse_botocore_error(error)

    async def _request(self, operation: str, **arguments: object) -> S3Response:
        """Call the S3 client's method ``operation``, such as ``get_object``, and return the parsed response."""
        if self._loop is not (loop := asyncio.get_running_loop()):
            self._loop = loop
            self._files = self._open_files()
        client = await self._files.set_session()
        response: S3Response = await getattr(client, operation)(**arguments)
        return response

    async def _get_in_ranges(self, path: str, size: int) -> bytes:
        """Download an object of ``size`` bytes over several connections, because stores limit the rate of each."""
        slots = asyncio.Semaphore(CONCURRENT_PARTS)
        view = await large_arrays.make_download_buffer(size)

        async def get_range(start: int) -> None:
            stop = min(start + RANGE_BYTES, size)
            async with slots:
                response = await self._request(
                    "get_object", Bucket=self._bucket, Key=path, Range=f"bytes={start}-{stop - 1}"
                )
                async with response["Body"] as stream:
                    if response["ContentLength"] > stop - start:
                        raise PayloadTooLarge(f"{path}: the store sent more than the requested range.")
                    await _receive_into(stream, view[start:stop])

        await _gather_or_cancel(get_range(start) for start in range(0, size, RANGE_BYTES))
        return as_bytes(view)

    async def _put_in_parts(self, path: str, view: memoryview) -> None:
        """Upload a large object in parallel parts. If that fails or is cancelled, abort the upload."""
        upload = await self._request("create_multipart_upload", Bucket=self._bucket, Key=path)
        target = {"Bucket": self._bucket, "Key": path, "UploadId": upload["UploadId"]}
        slots = asyncio.Semaphore(CONCURRENT_PARTS)
        part_size = choose_part_size(view.nbytes, PART_BYTES)

        async def upload_part(number: int, start: int) -> dict[str, object]:
            async with slots:
                body = _ViewFile(view[start : start + part_size])
                response = await self._request("upload_part", **target, PartNumber=number, Body=body)
                return {"PartNumber": number, "ETag": response["ETag"]}

        try:
            starts = enumerate(range(0, view.nbytes, part_size), 1)
            parts = await _gather_or_cancel(upload_part(number, start) for number, start in starts)
            await self._request("complete_multipart_upload", **target, MultipartUpload={"Parts": parts})
        except BaseException:
            await asyncio.shield(_abort_upload(self._request, target))
            raise


class _ViewFile(io.BytesIO):
    """Reads a buffer in place. ``BytesIO`` would copy it first, which takes longer than sending it.

    It is a ``BytesIO`` all the same, because aiohttp reads any other file in a thread, piece by piece.
    """

    def __init__(self, view: memoryview) -> None:
        self._view = view
        self._position = 0

    def getbuffer(self) -> memoryview:
        return self._view[:]

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        self._position = offset + (0, self._position, len(self._view))[whence]
        return self._position

    def read(self, size: int | None = -1, /) -> bytes:
        piece = self._view[self._position :][: None if size is None or size < 0 else size]
        self._position += len(piece)
        return bytes(piece)


class _RenewingCredentials(AioCredentials):  # type: ignore[misc]  # the base is untyped
    """Credentials for aiobotocore that are taken from ``source`` again for every request."""

    def __init__(self, source: CredentialSource) -> None:
        super().__init__("", "", method="gradientmail")
        self._source = source

    async def get_frozen_credentials(self) -> ReadOnlyCredentials:
        """Return the current keys, renewed if they are about to expire. aiobotocore calls this to sign a request."""
        current = await self._source.current()
        return ReadOnlyCredentials(current.access_key, current.secret_key, current.session_token)


async def _read_body(stream: Untyped, size: int) -> bytes:
    """Read a response's whole body of ``size`` bytes. A large one is received directly into one buffer."""
    if size <= SMALL_BODY_BYTES:
        body: bytes = await stream.read()  # also verifies the checksums that Amazon sends
        return body
    view = await large_arrays.make_download_buffer(size)
    await _receive_into(stream, view[:])
    return as_bytes(view)


async def _receive_into(stream: Untyped, view: memoryview) -> None:
    """Fill ``view`` with a response's body, chunk by chunk, and release ``view``.

    The library's own ``read`` copies every byte twice, which on one thread takes longer than the transfer.
    """
    response: Untyped = getattr(stream, "raw_stream", stream)  # before aiobotocore 3.8, it is aiohttp's own
    content = response.content
    connection = response.connection
    position = 0
    if hasattr(content, "set_read_chunk_size"):  # since aiohttp 3.14
        content.set_read_chunk_size(RECEIVE_BUFFER_BYTES)
    if connection is not None and hasattr(connection.transport, "max_size"):  # not with TLS
        connection.transport.max_size = RECEIVE_BUFFER_BYTES  # bytes per recv, 256 KiB by default
    with view:
        while position < len(view):
            chunk, _ = await content.readchunk()
            stop = position + len(chunk)
            if stop > len(view) or (not chunk and content.at_eof()):
                raise aiohttp.ClientPayloadError("The body's length differs from the announced one.")
            view[position:stop] = chunk
            position = stop


async def _gather_or_cancel(coroutines: Iterable[Coroutine[object, None, T]]) -> list[T]:
    """Run coroutines concurrently, and return their results in order.

    The first failure cancels the others, and is raised after they have ended.
    """
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    try:
        return await asyncio.gather(*tasks)
    except BaseException:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        raise


async def _abort_upload(send: SendS3Request, target: dict[str, str]) -> None:
    """Abort a multipart upload, and ignore it if that request fails. ``target`` names bucket, key and upload."""
    try:
        await send("abort_multipart_upload", **target)
    except (BotoCoreError, ClientError, aiohttp.ClientError, OSError):
        return  # ``gradientmail gc`` or a lifecycle rule of the bucket deletes the parts later
