"""Google Cloud Storage and Azure through obstore, which transfers objects on threads of its own."""

import asyncio
import re
from collections.abc import AsyncIterator, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import AzureStore, GCSStore, ObjectStore

from gradientmail_core.errors import MailboxUnavailable, MailboxUnsupported
from gradientmail_core.mailbox.base import Body, Entry, as_bytes, check_size
from gradientmail_core.mailbox.objectstore.google_credentials import find_token_provider
from gradientmail_core.mailbox.objectstore.object_mailbox import choose_part_size
from gradientmail_core.mailbox.objectstore.retryable_errors import ErrorResponse, describe_network_fault
from gradientmail_core.mailbox.objectstore.server_clock import measure_clock_offset
from gradientmail_core.mailbox.store_info import StoreInfo, UnfinishedWrites
from gradientmail_core.utils import large_arrays
from gradientmail_core.utils.user_text import read_variable

if TYPE_CHECKING:
    from obstore.store import AzureConfig, ClientConfig, RetryConfig

PART_BYTES = 8 << 20
CHUNK_BYTES = 1 << 19
"""Downloads are received in chunks, because the allocator would keep the memory of whole parts."""
CONCURRENT_PARTS = 4
LIST_PAGE_SIZE = 1000

_STATUS = re.compile(r"(?:status |\()code: (\d{3})")  # in brackets for Azure's deletes, which are sent as a batch
_CODE = re.compile(r"<Code>([A-Za-z0-9]{1,64})</Code>")
_METADATA_HOST = "169.254.169.254"  # where a cloud's virtual machines ask for credentials
CLIENT_CONFIG: "ClientConfig" = {"connect_timeout": "5s", "timeout": "5m", "allow_http": True}
RETRY_CONFIG: "RetryConfig" = {"max_retries": 0, "retry_timeout": timedelta(seconds=1)}


def open_google_store(bucket: str) -> ObjectStore:
    """Return obstore's client for a Google bucket, with the application default credentials."""
    provider = find_token_provider()
    return GCSStore(bucket, client_options=CLIENT_CONFIG, retry_config=RETRY_CONFIG, credential_provider=provider)


def open_azure_store(
    container: str, account: str | None, endpoint_url: str | None = None, *, skip_signature: bool = False
) -> ObjectStore:
    """Return obstore's client for an Azure container.

    The credentials come from the AZURE_* variables or a managed identity. With ``skip_signature``, requests are sent
    without any.
    """
    config: AzureConfig = {"skip_signature": skip_signature}
    if key := read_variable("AZURE_STORAGE_ACCOUNT_KEY"):  # obstore reads the variables too, but keeps their quotes
        config["account_key"] = key
    if token := read_variable("AZURE_STORAGE_SAS_TOKEN"):
        config["sas_key"] = token
    if account is not None:
        config["account_name"] = account
    if endpoint_url is not None:
        config["endpoint"] = endpoint_url
    return AzureStore(container, config=config, client_options=CLIENT_CONFIG, retry_config=RETRY_CONFIG)


class ObstoreTransport:
    """Sends a mailbox's requests to one bucket or container through the library obstore.

    ``clock_url`` is an address of the store's servers, for reading their clock.
    """

    def __init__(self, store: ObjectStore, clock_url: str | None = None) -> None:
        self._store = store
        self._clock_url = clock_url
        self._has_succeeded = False

    async def get(self, path: str, limit: int | None) -> bytes:
        """Download an object: in one request if ``limit`` is small, and otherwise in parallel ranges.

        Raises :class:`PayloadTooLarge` if it has more than ``limit`` bytes.
        """
        if limit is not None and limit <= 2 * PART_BYTES:
            return await self._get_at_once(path, limit)
        return await self._get_in_ranges(path, limit)

    async def put(self, path: str, body: Body) -> None:
        """Upload an object, in parallel parts if it is large."""
        part_size = choose_part_size(memoryview(body).nbytes, PART_BYTES)
        await obstore.put_async(self._store, path, body, chunk_size=part_size, max_concurrency=CONCURRENT_PARTS)
        self._has_succeeded = True

    async def create(self, path: str, body: Body) -> None:
        """Upload an object in one conditional request, which raises obstore's error if the object exists."""
        await obstore.put_async(self._store, path, bytes(body), mode="create", use_multipart=False)
        self._has_succeeded = True

    async def list(self, prefix: str, after: str) -> AsyncIterator[Sequence[Entry]]:
        """Yield pages of the objects below the folder that contains ``prefix``, starting after the path ``after``."""
        directory = prefix.rpartition("/")[0] or None
        async for page in obstore.list(self._store, directory, offset=after or None, chunk_size=LIST_PAGE_SIZE):
            self._has_succeeded = True
            yield [Entry(item["path"], item["size"], item["last_modified"].timestamp()) for item in page]

    async def delete(self, path: str) -> None:
        await obstore.delete_async(self._store, path)
        self._has_succeeded = True

    async def find_unfinished_uploads(self, prefix: str, older_than: float, remove: bool) -> UnfinishedWrites:
        """Raise :class:`MailboxUnsupported`, because obstore can't list unfinished uploads."""
        raise MailboxUnsupported(
            "This store's unfinished uploads can't be listed.",
            "Add a lifecycle rule to the bucket that aborts them; Azure deletes them after a week.",
        )

    async def read_store_info(self) -> StoreInfo:
        """Measure the store's clock, if its servers' address is known. All settings stay unknown."""
        return StoreInfo(clock_offset=await measure_clock_offset(self._clock_url) if self._clock_url else None)

    async def close(self) -> None:
        """Nothing to release: obstore closes its connections when the store is garbage collected."""

    def parse_error(self, error: Exception) -> ErrorResponse | None:
        """Map an error of obstore to an HTTP status and code, or to a network fault. None if it is neither."""
        # obstore has classes for some errors only, and one class for a 409, which decides nothing, and a 412.
        # So the status in the text comes first.
        text = str(error)
        status = _STATUS.search(text)
        code = _CODE.search(text)
        match error:
            case _ if status:
                return ErrorResponse(int(status[1]), code[1] if code else "")
            case FileNotFoundError():
                return ErrorResponse(404)
            case AlreadyExistsError():
                return ErrorResponse(412)
            case BaseError() if "redirect" in text:
                return ErrorResponse(301, "PermanentRedirect")
            case BaseError() if "path segment" in text or "illegal character" in text:
                return ErrorResponse(400, "InvalidKey")
            case BaseError() if _METADATA_HOST in text and not self._has_succeeded:
                return ErrorResponse(401, "NoCredentials")
            case BaseError() | OSError() | TimeoutError():
                return describe_network_fault(error)
            case _:
                return None

    async def _get_at_once(self, path: str, limit: int | None) -> bytes:
        """Download an object in a single request. Raises :class:`PayloadTooLarge` above ``limit`` bytes."""
        result = await obstore.get_async(self._store, path)
        self._has_succeeded = True
        check_size(path, result.meta["size"], limit)
        return bytes(await result.bytes_async())

    async def _get_in_ranges(self, path: str, limit: int | None) -> bytes:
        """Download an object in ranges: first one, whose response tells the size, and then the others in parallel.

        Since no request is larger than a range, the same timeout suits all of them.
        """
        try:
            first_range = await obstore.get_async(self._store, path, options={"range": (0, PART_BYTES)})
        except BaseError as error:
            text = str(error)
            if "status code: 416" not in text and "non-partial" not in text:
                raise
            # An empty object has no first range, and some servers support no ranges.
            return await self._get_at_once(path, limit)
        self._has_succeeded = True
        size = first_range.meta["size"]
        check_size(path, size, limit)

        slots = asyncio.Semaphore(CONCURRENT_PARTS)
        buffer = await large_arrays.make_download_buffer(size)

        async def get_range(start: int) -> None:
            stop = min(start + PART_BYTES, size)
            async with slots:
                part = await obstore.get_async(self._store, path, options={"range": (start, stop)})
                await _receive(part, buffer[start:stop])

        await _receive(first_range, buffer[:PART_BYTES])
        await asyncio.gather(*map(get_range, range(PART_BYTES, size, PART_BYTES)))
        return as_bytes(buffer)


async def _receive(result: "obstore.GetResult", buffer: memoryview) -> None:
    """Fill ``buffer`` with a response's body as it arrives. Raises :class:`MailboxUnavailable` if the sizes differ."""
    received = 0
    async for chunk in result.stream(min_chunk_size=CHUNK_BYTES):
        start = received
        received = received + len(chunk)
        if received > len(buffer):
            break
        buffer[start:received] = memoryview(chunk)
    if received != len(buffer):
        raise MailboxUnavailable(f"The store sent {received} bytes instead of {len(buffer)}.")
