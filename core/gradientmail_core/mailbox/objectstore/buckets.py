"""Opens a bucket by its URL: S3 with s3fs, and Google and Azure with obstore."""

import importlib.util
from dataclasses import replace
from functools import partial

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox.objectstore.object_mailbox import ObjectMailbox, Transport
from gradientmail_core.mailbox.objectstore.s3_credentials import (
    CredentialProvider,
    CredentialSource,
    find_default_provider,
    read_configured_region,
)
from gradientmail_core.mailbox.urls import (
    AZURE_SCHEMES,
    GOOGLE_SCHEMES,
    MAX_CONCURRENCY,
    S3_URL_PARSERS,
    RequestChecksums,
    S3Location,
    StoreUrl,
    check_url_settings,
    make_s3_location,
    parse_s3_url,
    parse_store_url,
)
from gradientmail_core.utils.user_text import read_variable


class S3Mailbox(ObjectMailbox):
    """A prefix of a bucket on Amazon S3 or an S3-compatible store.

    Args:
        bucket: Name of the bucket.
        prefix: Where the run's objects are stored in the bucket, such as ``"runs/1"``.
        endpoint_url: The store's address, such as ``"https://host:9000"``. Default: from the environment or the
            AWS profile, or else Amazon.
        region: The bucket's region. Default: from the environment or the AWS profile.
        request_checksums: ``"when_supported"`` sends checksums with every write, ``"when_required"`` only where the
            API needs them. Default: ``"when_supported"`` for Amazon only, because some other stores reject them.
        max_concurrency: Most requests at the same time.
        credential_provider: Returns :class:`Credentials`, or a coroutine of them. It is called again when they are
            about to expire or refused. Default: environment, AWS profile, single sign-on or instance role.

    Raises:
        ConfigurationError: If a setting can't work or a library isn't installed.
    """

    def __init__(
        self,
        bucket: str,
        prefix: str = "",
        *,
        endpoint_url: str | None = None,
        region: str | None = None,
        request_checksums: RequestChecksums | None = None,
        max_concurrency: int = MAX_CONCURRENCY,
        credential_provider: CredentialProvider | None = None,
    ) -> None:
        self._open(
            make_s3_location(
                bucket,
                prefix,
                endpoint_url=endpoint_url,
                region=region,
                request_checksums=request_checksums,
                max_concurrency=max_concurrency,
            ),
            credential_provider,
        )

    @classmethod
    def from_location(cls, location: S3Location) -> "S3Mailbox":
        """Open the S3 mailbox at ``location``, which holds the settings that were parsed from a URL."""
        mailbox = cls.__new__(cls)
        mailbox._open(location, None)
        return mailbox

    def _open(self, location: S3Location, provider: CredentialProvider | None) -> None:
        """Initialize this mailbox: find the credentials' source and the region, and make a client."""
        _require_library("s3fs", "S3")
        from gradientmail_core.mailbox.objectstore.s3fs import S3fsTransport

        credentials = CredentialSource(provider or find_default_provider())
        if location.region is None:
            location = replace(location, region=read_configured_region())
        super().__init__(
            S3fsTransport(location, credentials),
            location.url,
            location.prefix,
            max_concurrency=location.max_concurrency,
            credentials=credentials,
            bucket_address=location.web_address,
        )


def open_object_store(url: str) -> ObjectMailbox:
    """Return the mailbox for the URL of a bucket.

    Raises :class:`ConfigurationError` if the URL is invalid, or a library isn't installed.
    """
    parts = parse_store_url(url)
    if parts.scheme in S3_URL_PARSERS:
        return S3Mailbox.from_location(parse_s3_url(url))
    if parts.scheme not in (*GOOGLE_SCHEMES, *AZURE_SCHEMES):
        raise ConfigurationError(
            f"{parts.scheme}:// isn't the URL of a mailbox.",
            "Use a directory, ssh://, s3://, r2://, hf://, gs:// or az://.",
        )
    if not parts.host:
        raise ConfigurationError(
            f"The {parts.scheme}:// URL has no bucket.",
            f"Write {parts.scheme}://bucket/prefix, or file:///path for a directory.",
        )
    check_url_settings(parts, ("account", "endpoint_url") if parts.scheme in AZURE_SCHEMES else ())
    prefix = "/".join(parts.path)
    plain_url = f"{parts.scheme}://{parts.host}/{prefix}".rstrip("/")
    server_url = _find_server_url(parts)
    connect = partial(_open_transport, parts, server_url)
    address = server_url and f"{server_url.rstrip('/')}/{parts.host}"
    return ObjectMailbox(
        connect(), plain_url, prefix, max_concurrency=MAX_CONCURRENCY, reopen=connect, bucket_address=address
    )


def _find_server_url(url: StoreUrl) -> str | None:
    """Return an HTTP address of a Google or Azure store, for requests without keys. None if there is no known one."""
    if url.scheme in GOOGLE_SCHEMES:
        return read_variable("STORAGE_EMULATOR_HOST") or "https://storage.googleapis.com/"
    account = _find_azure_account(url)
    return url.query.get("endpoint_url") or (f"https://{account}.blob.core.windows.net/" if account else None)


def _find_azure_account(url: StoreUrl) -> str | None:
    """Return the name of the Azure storage account, from the URL or else from the environment."""
    return url.query.get("account") or read_variable("AZURE_STORAGE_ACCOUNT_NAME")


def _open_transport(url: StoreUrl, server_url: str | None) -> Transport:
    """Return a transport for a bucket of Google or a container of Azure."""
    _require_library("obstore", f"{url.scheme}://")
    from gradientmail_core.mailbox.objectstore.obstore import ObstoreTransport, open_azure_store, open_google_store

    if url.scheme in GOOGLE_SCHEMES:
        return ObstoreTransport(open_google_store(url.host), server_url)
    container = open_azure_store(url.host, _find_azure_account(url), url.query.get("endpoint_url"))
    return ObstoreTransport(container, server_url)


def _require_library(library: str, store: str) -> None:
    """Raise :class:`ConfigurationError` if the client library of a store isn't installed."""
    if importlib.util.find_spec(library) is None:
        raise ConfigurationError(f"{store} needs {library}, which is not installed.", f"Run: pip install {library}")
