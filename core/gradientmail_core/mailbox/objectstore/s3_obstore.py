"""S3 through obstore, which transfers objects, and botocore, which sends all other requests.

obstore has no requests for a bucket's settings and unfinished uploads. And it rejects a whole page of a listing if one
key on it has an empty segment, ``..`` or a control character, so that one foreign object would hide a run's objects.
"""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, TypeVar

from obstore.store import ObjectStore, S3Store

from gradientmail_core.mailbox.base import Body, Entry
from gradientmail_core.mailbox.objectstore.obstore import CLIENT_CONFIG, RETRY_CONFIG, ObstoreTransport
from gradientmail_core.mailbox.objectstore.retryable_errors import WRONG_REGION_CODES, ErrorResponse
from gradientmail_core.mailbox.objectstore.s3_bucket import (
    find_region,
    find_unfinished_uploads,
    list_pages,
    read_bucket_info,
)
from gradientmail_core.mailbox.objectstore.s3_client import S3Client, parse_botocore_error
from gradientmail_core.mailbox.objectstore.s3_credentials import CredentialSource, read_configured_certificates
from gradientmail_core.mailbox.store_info import StoreInfo, UnfinishedWrites
from gradientmail_core.mailbox.urls import S3Location

if TYPE_CHECKING:
    from obstore.store import S3Config, S3Credential, S3CredentialProvider

T = TypeVar("T")

ASKING_SECONDS = 10.0
"""A store that limits requests is asked for its wait at most this often, because the question is a request too."""


class S3ObstoreTransport(ObstoreTransport):
    """One S3 bucket."""

    def __init__(self, location: S3Location, credentials: CredentialSource) -> None:
        super().__init__(open_s3_store(location, credentials))
        self._location = location
        self._credentials = credentials
        self._client = S3Client(location, credentials)
        self._asks_at = 0.0
        self._retries_at = 0.0

    async def get(self, path: str, limit: int | None) -> bytes:
        return await self._send_to_region(partial(super().get, path, limit))

    async def put(self, path: str, body: Body) -> None:
        await self._send_to_region(partial(super().put, path, body))

    async def create(self, path: str, body: Body) -> None:
        await self._send_to_region(partial(super().create, path, body))

    async def delete(self, path: str) -> None:
        await self._send_to_region(partial(super().delete, path))

    def list(self, prefix: str, after: str) -> AsyncIterator[Sequence[Entry]]:
        return list_pages(self._client.request, self._location.bucket, prefix, after)

    async def find_unfinished_uploads(self, prefix: str, older_than: float, remove: bool) -> UnfinishedWrites:
        return await find_unfinished_uploads(self._client.request, self._location.bucket, prefix, older_than, remove)

    async def read_store_info(self) -> StoreInfo:
        return await read_bucket_info(self._client.request, self._location)

    async def close(self) -> None:
        self._client.close()

    def parse_error(self, error: Exception) -> ErrorResponse | None:
        response = parse_botocore_error(error) or super().parse_error(error)
        if response is None or response.status != HTTPStatus.TOO_MANY_REQUESTS:
            return response
        return replace(response, retry_after=max(response.retry_after, self._retries_at - time.monotonic()))

    async def _ask_for_wait(self) -> None:
        """Read the store's ``Retry-After`` through botocore. obstore's errors have no headers."""
        if time.monotonic() < max(self._asks_at, self._retries_at):
            return
        self._asks_at = time.monotonic() + ASKING_SECONDS
        try:
            await self._client.request("head_bucket", Bucket=self._location.bucket)
        except Exception as error:
            response = parse_botocore_error(error)
            if response is None:
                raise
            self._retries_at = time.monotonic() + response.retry_after

    async def _send_to_region(self, request: Callable[[], Awaitable[T]]) -> T:
        """Send ``request``, and once more if the bucket is in another region. botocore does this by itself."""
        region = self._location.region
        try:
            return await request()
        except Exception as error:
            response = self.parse_error(error)
            if response is not None and response.status == HTTPStatus.TOO_MANY_REQUESTS:
                await self._ask_for_wait()
            if response is None or response.code not in WRONG_REGION_CODES:
                raise
            found = await find_region(self._client.request, self._location.bucket)
            if found in (None, region):
                raise
        if found != self._location.region:  # unless a request at the same time was faster
            self._location = replace(self._location, region=found)
            self._store = open_s3_store(self._location, self._credentials)
        return await request()


def open_s3_store(location: S3Location, credentials: CredentialSource) -> ObjectStore:
    """The bucket, with credentials looked up for every request."""
    config: S3Config = {
        "virtual_hosted_style_request": not location.path_style,
        "unsigned_payload": True,
        "disable_bulk_delete": True,
    }
    if location.endpoint_url is not None:
        # The second one beats the first, and obstore would take it from the environment.
        config["endpoint"] = config["aws_endpoint_url_s3"] = location.endpoint_url
    if location.region is not None:
        config["region"] = location.region
    options = CLIENT_CONFIG.copy()
    if certificates := read_configured_certificates():
        options["root_certificate"] = certificates
    return S3Store(
        location.bucket,
        config=config,
        client_options=options,
        retry_config=RETRY_CONFIG,
        credential_provider=_make_provider(credentials),
    )


def _make_provider(credentials: CredentialSource) -> "S3CredentialProvider":
    """Gives obstore the newest credentials. It calls this on its own threads, where no event loop runs."""

    def provide() -> "S3Credential":
        newest = credentials.newest
        return {
            "access_key_id": newest.access_key,
            "secret_access_key": newest.secret_key,
            "token": newest.session_token,
            "expires_at": datetime.now(UTC),  # makes obstore ask again for the next request
        }

    return provide
