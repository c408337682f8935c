"""Classifies the error responses of object stores, in the same way for all client libraries.

Users see only a response's status and code: the text of error documents may quote credentials and signatures.
"""

import enum
import re
from dataclasses import dataclass
from typing import assert_never

from gradientmail_core.errors import MailboxDenied, MailboxError, MailboxUnavailable, MailboxUnsupported
from gradientmail_core.mailbox.base import MailboxGone, MailboxThrottled


class ErrorKind(enum.Enum):
    """The meaning of a store's error response for the request that caused it."""

    TAKEN = "the object exists already"
    MISSING = "there is no such object"
    UNDECIDED = "the request may or may not have succeeded"
    EXPIRED = "the credentials have expired"
    UNSUPPORTED = "the store lacks the operation"
    DENIED = "the store refuses the request"


@dataclass(frozen=True, slots=True)
class ErrorResponse:
    """A failed request to an object store, described independently of the client library.

    Attributes:
        status: The HTTP status, or None if no response arrived.
        code: The store's error code, such as ``NoSuchBucket``, or the name of a network fault.
        retry_after: The seconds that the store asks to wait before a retry.
    """

    status: int | None
    code: str = ""
    retry_after: float = 0.0

    def __str__(self) -> str:
        return " ".join(part for part in (str(self.status or ""), self.code) if part) or "no response"


_EXPIRED_CODES = frozenset({"ExpiredToken", "ExpiredTokenException", "TokenRefreshRequired", "RequestExpired"})
_MISSING_BUCKET_CODES = frozenset({"NoSuchBucket", "ContainerNotFound", "AllAccessDisabled"})
_TAKEN_409_CODES = frozenset({"BlobAlreadyExists"})
_TRANSIENT_4XX_CODES = frozenset(
    {
        "BadDigest",
        "ClientDisconnect",
        "IncompleteBody",
        "NoSuchUpload",
        "RequestTimeout",
        "SlowDown",
        "XAmzContentSHA256Mismatch",
    }
)
_WRONG_REGION_CODES = frozenset(
    {"AuthorizationHeaderMalformed", "IllegalLocationConstraintException", "PermanentRedirect"}
)
_UNTRUSTED_CODE = "CertificateNotTrusted"
_CERTIFICATE_FAULT = re.compile("CERTIFICATE_VERIFY_FAILED|InvalidCertificate|invalid peer certificate")
_REMEDIES = {
    **dict.fromkeys(_WRONG_REGION_CODES, "Name the bucket's region: set AWS_REGION, or add ?region=NAME to the URL."),
    "AccessDenied": "The credentials need permission to read, write, list and delete below the prefix.",
    "ContainerNotFound": "Create the container, or check its name.",
    "InvalidKey": "Delete the objects below the prefix whose names have empty segments, '.' or '..'.",
    "InvalidAccessKeyId": "Check the access key, and that it belongs to this store.",
    "NoCredentials": "Set the store's credentials in the environment, such as AWS_PROFILE for S3.",
    "NoSuchBucket": "Create the bucket, or check its name, region and endpoint.",
    "QuotaExceeded": "Free some space in the bucket, or raise its quota.",
    "RequestTimeTooSkewed": "Set this machine's clock.",
    "SignatureDoesNotMatch": "Check the secret key, the region and the endpoint.",
}
_DEFAULT_REMEDY = "Check bucket, credentials, permissions and endpoint."


def describe_network_fault(error: Exception, code: str = "") -> ErrorResponse:
    """Return an :class:`ErrorResponse` without a status, for a request that got no response.

    It has the given ``code``, unless ``error`` says that the server's certificate isn't trusted.
    """
    return ErrorResponse(None, _UNTRUSTED_CODE if _CERTIFICATE_FAULT.search(str(error)) else code)


def classify_error(response: ErrorResponse) -> ErrorKind:
    """Return what an error response means, such as "no such object" or "refused", by its status and code."""
    if response.code in _EXPIRED_CODES:
        return ErrorKind.EXPIRED
    if response.code in _TRANSIENT_4XX_CODES or response.status is None:
        return ErrorKind.UNDECIDED
    match response.status:
        case 304 | 412:  # some releases of MinIO send 304 for a failed condition
            return ErrorKind.TAKEN
        case 409:  # S3 sends it while another write to the key is in progress
            return ErrorKind.TAKEN if response.code in _TAKEN_409_CODES else ErrorKind.UNDECIDED
        case 404:
            return ErrorKind.DENIED if response.code in _MISSING_BUCKET_CODES else ErrorKind.MISSING
        case 501:  # a store without conditional writes
            return ErrorKind.UNSUPPORTED
        case 408 | 425 | 429:
            return ErrorKind.UNDECIDED
        case status:
            return ErrorKind.UNDECIDED if status >= 500 else ErrorKind.DENIED


def may_need_credentials(response: ErrorResponse) -> bool:
    """Return True if new credentials might cure this error.

    Stores have many codes for a revoked key, so any refusal but a 404 counts.
    """
    return classify_error(response) in (ErrorKind.EXPIRED, ErrorKind.DENIED) and response.status != 404


def to_mailbox_error(response: ErrorResponse, request: str) -> MailboxError:
    """Return the exception to raise for an error response, with advice for the user where there is some.

    ``request`` starts the message, and names the operation, the key and the store.
    """
    match classify_error(response):
        case ErrorKind.UNDECIDED if response.retry_after > 0:
            return MailboxThrottled(f"{request}: {response}.", response.retry_after)
        case ErrorKind.UNDECIDED if response.code == _UNTRUSTED_CODE:  # temporary, as in a hotel's network
            return MailboxUnavailable(
                f"{request}: the server's certificate isn't trusted. If it comes from a private certificate authority, "
                "set AWS_CA_BUNDLE (for S3) or SSL_CERT_FILE to the authority's file."
            )
        case ErrorKind.UNDECIDED:
            return MailboxUnavailable(f"{request}: {response}.")
        case ErrorKind.UNSUPPORTED:
            return MailboxUnsupported(f"{request}: the store lacks this operation ({response}).", "Use another store.")
        case ErrorKind.EXPIRED:
            return MailboxDenied(f"{request}: the credentials have expired ({response}).", "Renew them.")
        case ErrorKind.TAKEN | ErrorKind.MISSING | ErrorKind.DENIED:
            reason = "the bucket doesn't exist" if response.code in _MISSING_BUCKET_CODES else "refused"
            error_class = MailboxGone if response.status == 404 else MailboxDenied
            return error_class(f"{request}: {reason} ({response}).", _REMEDIES.get(response.code, _DEFAULT_REMEDY))
        case unknown:
            assert_never(unknown)
