"""The errors and settings of botocore."""

from datetime import UTC, datetime

import pytest
from botocore.exceptions import ClientError, EndpointConnectionError, NoCredentialsError, ParamValidationError
from botocore.parsers import ResponseParserError
from botocore.session import Session

from gradientmail_core.mailbox.objectstore.retryable_errors import ErrorResponse
from gradientmail_core.mailbox.objectstore.s3_client import configure_session, parse_botocore_error
from tests.core.mailbox.objectstore.scripted import Reply, given_credentials, in_turn, listing_document, scripted


def client_error(status: int, code: str, **headers: str) -> ClientError:
    metadata = {"HTTPStatusCode": status, "HTTPHeaders": headers}
    return ClientError({"Error": {"Code": code}, "ResponseMetadata": metadata}, "GetObject")


@pytest.mark.parametrize(
    ("error", "response"),
    [
        (client_error(503, "SlowDown"), ErrorResponse(503, "SlowDown")),
        (client_error(404, "404"), ErrorResponse(404)),
        (client_error(429, "", **{"retry-after": "17"}), ErrorResponse(429, "", 17.0)),
        (NoCredentialsError(), ErrorResponse(401, "NoCredentials")),
        (EndpointConnectionError(endpoint_url="x"), ErrorResponse(None, "EndpointConnectionError")),
        (ResponseParserError("x"), ErrorResponse(None, "ResponseParserError")),
        (ParamValidationError(report="a bug"), None),
        (ValueError("a bug"), None),
    ],
)
def test_errors_become_responses(error: Exception, response: ErrorResponse | None) -> None:
    assert parse_botocore_error(error) == response


async def test_requests_use_the_providers_credentials() -> None:
    with scripted(in_turn(Reply(body=listing_document([])))) as endpoint:
        mailbox = endpoint.mailbox()
        assert await anext(mailbox.list(""), None) is None
        await mailbox.close()
    (request,) = endpoint.requests
    assert f"Credential={given_credentials().access_key}/" in request.headers["authorization"]
    assert request.headers["x-amz-security-token"] == given_credentials().session_token


def test_times_in_every_format() -> None:
    session = Session()
    configure_session(session)
    parse = session.get_component("response_parser_factory").create_parser("rest-xml")._timestamp_parser
    for text in ("2026-11-30T12:00:00.000Z", "Mon, 30 Nov 2026 12:00:00 GMT"):
        assert parse(text) == datetime(2026, 11, 30, 12, tzinfo=UTC)
