import pytest

from gradientmail_core.errors import MailboxDenied, MailboxError, MailboxUnavailable, MailboxUnsupported
from gradientmail_core.mailbox.base import MailboxGone, MailboxThrottled
from gradientmail_core.mailbox.objectstore.retryable_errors import (
    ErrorKind,
    ErrorResponse,
    classify_error,
    to_mailbox_error,
)

TABLE = [
    (412, "PreconditionFailed", ErrorKind.TAKEN),
    (412, "", ErrorKind.TAKEN),
    (304, "", ErrorKind.TAKEN),
    (409, "ConditionalRequestConflict", ErrorKind.UNDECIDED),
    (409, "OperationAborted", ErrorKind.UNDECIDED),
    (409, "", ErrorKind.UNDECIDED),
    (409, "BlobAlreadyExists", ErrorKind.TAKEN),
    (404, "NoSuchKey", ErrorKind.MISSING),
    (404, "BlobNotFound", ErrorKind.MISSING),
    (404, "", ErrorKind.MISSING),
    (404, "NoSuchBucket", ErrorKind.DENIED),
    (404, "ContainerNotFound", ErrorKind.DENIED),
    (404, "NoSuchUpload", ErrorKind.UNDECIDED),
    (501, "NotImplemented", ErrorKind.UNSUPPORTED),
    (None, "", ErrorKind.UNDECIDED),
    (None, "ConnectTimeoutError", ErrorKind.UNDECIDED),
    (500, "InternalError", ErrorKind.UNDECIDED),
    (502, "", ErrorKind.UNDECIDED),
    (503, "SlowDown", ErrorKind.UNDECIDED),
    (504, "", ErrorKind.UNDECIDED),
    (429, "TooManyRequests", ErrorKind.UNDECIDED),
    (408, "", ErrorKind.UNDECIDED),
    (400, "RequestTimeout", ErrorKind.UNDECIDED),
    (400, "BadDigest", ErrorKind.UNDECIDED),
    (400, "IncompleteBody", ErrorKind.UNDECIDED),
    (400, "ExpiredToken", ErrorKind.EXPIRED),
    (403, "ExpiredToken", ErrorKind.EXPIRED),
    (403, "TokenRefreshRequired", ErrorKind.EXPIRED),
    (403, "AccessDenied", ErrorKind.DENIED),
    (403, "SignatureDoesNotMatch", ErrorKind.DENIED),
    (403, "RequestTimeTooSkewed", ErrorKind.DENIED),
    (401, "", ErrorKind.DENIED),
    (400, "InvalidArgument", ErrorKind.DENIED),
    (301, "PermanentRedirect", ErrorKind.DENIED),
    (405, "MethodNotAllowed", ErrorKind.DENIED),
]


@pytest.mark.parametrize(("status", "code", "expected"), TABLE)
def test_error_kinds(status: int | None, code: str, expected: ErrorKind) -> None:
    assert classify_error(ErrorResponse(status, code)) is expected


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (ErrorResponse(503, "SlowDown"), MailboxUnavailable),
        (ErrorResponse(None, "ReadTimeoutError"), MailboxUnavailable),
        (ErrorResponse(409), MailboxUnavailable),
        (ErrorResponse(501, "NotImplemented"), MailboxUnsupported),
        (ErrorResponse(400, "ExpiredToken"), MailboxDenied),
        (ErrorResponse(404, "NoSuchBucket"), MailboxGone),
        (ErrorResponse(403, "RequestTimeTooSkewed"), MailboxDenied),
        (ErrorResponse(403, "AccessDenied"), MailboxDenied),
        (ErrorResponse(404), MailboxGone),
        (ErrorResponse(412), MailboxDenied),
    ],
)
def test_exception_for_each_kind(response: ErrorResponse, error: type[MailboxError]) -> None:
    raised = to_mailbox_error(response, "PUT a/b at s3://bucket/run")
    assert type(raised) is error
    assert "PUT a/b at s3://bucket/run" in raised.cause and str(response) in raised.cause
    assert raised.remedy or error is MailboxUnavailable


def test_requested_wait_is_kept() -> None:
    raised = to_mailbox_error(ErrorResponse(429, "", 17.0), "GET a")
    assert isinstance(raised, MailboxThrottled)
    assert raised.seconds == 17.0


@pytest.mark.parametrize(
    ("code", "word"),
    [
        ("NoSuchBucket", "bucket"),
        ("RequestTimeTooSkewed", "clock"),
        ("PermanentRedirect", "region"),
        ("Odd", "permissions"),
    ],
)
def test_remedy_for_each_code(code: str, word: str) -> None:
    assert word in to_mailbox_error(ErrorResponse(403, code), "GET a").remedy
