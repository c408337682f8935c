"""The settings and errors of botocore, on which the client of s3fs is built."""

import functools
from collections.abc import Awaitable
from datetime import datetime
from typing import Any, Protocol, TypeAlias

from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    NoCredentialsError,
    ParamValidationError,
)
from botocore.loaders import Loader, create_loader
from botocore.parsers import ResponseParserError
from botocore.utils import parse_timestamp

from gradientmail_core.mailbox.objectstore.retryable_errors import ErrorResponse, describe_network_fault
from gradientmail_core.mailbox.urls import S3Location

Untyped: TypeAlias = Any  # botocore has no types
S3Response: TypeAlias = dict[str, Untyped]

CONNECT_SECONDS = 5
READ_SECONDS = 30


class SendS3Request(Protocol):
    """Sends one request of the S3 API; names and values are those of botocore's client methods."""

    def __call__(self, operation: str, **arguments: object) -> Awaitable[S3Response]:
        """Send the request, and return the parsed response. Raises botocore's errors."""
        ...


def configure_session(session: Untyped) -> None:
    """Tune a session of aiobotocore for a mailbox.

    It then shares the API's description with other sessions, parses times quickly, and doesn't follow redirects of
    ``HeadBucket``.
    """
    session.register_component("data_loader", _load_api_descriptions())
    session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=_parse_time)
    session.register("before-call.s3.HeadBucket", _stop_redirects)


def _stop_redirects(context: dict[str, Untyped], **others: object) -> None:
    """Keep botocore from following redirects of a ``HeadBucket`` request, by marking it as redirected already.

    After a redirect that names no region, botocore sends ``HeadBucket``, and would do so again without end.
    """
    context.setdefault("s3_redirect", {})["redirected"] = True


def make_client_config(location: S3Location) -> dict[str, object]:
    """Return the settings of an aiobotocore client for ``location``. Its own retries are off."""
    return {
        "connect_timeout": CONNECT_SECONDS,
        "read_timeout": READ_SECONDS,
        "retries": {"total_max_attempts": 1, "mode": "standard"},  # RetryingMailbox repeats requests
        "request_checksum_calculation": location.request_checksums,
        "response_checksum_validation": location.request_checksums,
        "tcp_keepalive": True,
        "s3": {
            "addressing_style": "path" if location.path_style else "virtual",
            "payload_signing_enabled": False,  # records hold the sha256 of every payload
        },
    }


def parse_botocore_error(error: Exception) -> ErrorResponse | None:
    """Map an error of botocore to an HTTP status and code, or to a network fault. None if it is neither."""
    match error:
        case ClientError():
            return _parse_client_error(error)
        case NoCredentialsError():
            return ErrorResponse(401, "NoCredentials")
        case ParamValidationError():
            return None
        case ResponseParserError() | BotoCoreError():
            return describe_network_fault(error, type(error).__name__)
        case _:
            return None


@functools.cache
def _load_api_descriptions() -> Loader:
    """Return the process's one loader of botocore's API descriptions. Reading them takes longer than a request."""
    return create_loader()


def _parse_time(text: Untyped) -> datetime:
    """Parse a timestamp of an S3 response, with a fast path for ISO 8601.

    botocore's own parser takes 0.3 ms for each, which is 0.3 s for a page of a listing.
    """
    try:
        return datetime.fromisoformat(text)
    except (TypeError, ValueError):
        parsed: datetime = parse_timestamp(text)
        return parsed


def _parse_client_error(error: ClientError) -> ErrorResponse:
    """Extract the HTTP status, the error code and ``Retry-After`` from botocore's error for a response.

    A code that is only a number, or isn't alphanumeric, is dropped.
    """
    metadata = error.response.get("ResponseMetadata", {})
    code = str(error.response.get("Error", {}).get("Code", ""))
    retry_after = str(metadata.get("HTTPHeaders", {}).get("retry-after", ""))
    return ErrorResponse(
        metadata.get("HTTPStatusCode"),
        code if code.isalnum() and not code.isdigit() else "",
        float(retry_after) if retry_after.isdecimal() else 0.0,
    )
