"""Opens an object store by its URL with an installed client library, or reports which one to install."""

import importlib.util
from dataclasses import replace
from functools import partial

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox.objectstore.google_credentials import OBSTORE_KINDS, read_credentials_kind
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
    Backend,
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
        backend: ``"obstore"`` or ``"s3fs"``. Default: obstore if it is installed.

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
        backend: Backend = "auto",
    ) -> None:
        self._open(
            make_s3_location(
                bucket,
                prefix,
                endpoint_url=endpoint_url,
                region=region,
                request_checksums=request_checksums,
                max_concurrency=max_concurrency,
                backend=backend,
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
        """Initialize this mailbox: check the libraries, find the credentials' source and region, make a client."""
        _check_s3_libraries(location)
        credentials = CredentialSource(provider or find_default_provider())
        if location.region is None:
            location = replace(location, region=read_configured_region())
        super().__init__(
            _open_s3_transport(location, credentials),
            location.url,
            location.prefix,
            max_concurrency=location.max_concurrency,
            credentials=credentials,
            bucket_address=location.web_address,
        )


def open_object_store(url: str) -> ObjectMailbox:
    """Return the mailbox for the URL of a bucket, or of another file system of fsspec.

    Raises :class:`ConfigurationError` if the URL is invalid, or a library isn't installed.
    """
    parts = parse_store_url(url)
    if parts.scheme in S3_URL_PARSERS:
        return S3Mailbox.from_location(parse_s3_url(url))
    if not parts.host:
        raise ConfigurationError(
            f"The {parts.scheme}:// URL has no bucket.",
            f"Write {parts.scheme}://bucket/prefix, or file:///path for a directory.",
        )
    check_url_settings(parts)
    prefix = "/".join(parts.path)
    plain_url = f"{parts.scheme}://{parts.host}/{prefix}".rstrip("/")
    connect = partial(_open_transport, parts)
    server_url = _find_server_url(parts)
    address = server_url and f"{server_url.rstrip('/')}/{parts.host}"
    return ObjectMailbox(
        connect(), plain_url, prefix, max_concurrency=MAX_CONCURRENCY, reopen=connect, bucket_address=address
    )


def _find_server_url(url: StoreUrl) -> str | None:
    """Return an HTTP address of a Google or Azure store, for requests without keys. None if there is no known one."""
    if url.scheme in GOOGLE_SCHEMES:
        return read_variable("STORAGE_EMULATOR_HOST") or "https://storage.googleapis.com/"
    if url.scheme in AZURE_SCHEMES:
        account = _find_azure_account(url)
        return url.query.get("endpoint_url") or (f"https://{account}.blob.core.windows.net/" if account else None)
    return None


def _find_azure_account(url: StoreUrl) -> str | None:
    """Return the name of the Azure storage account, from the URL or else from the environment."""
    return url.query.get("account") or read_variable("AZURE_STORAGE_ACCOUNT_NAME")


def _choose_google_backend(backend: str) -> str:
    """Return the requested ``backend``, or ``"fsspec"`` if obstore doesn't understand Google's credentials here.

    An example is workload identity federation. Such credentials raise :class:`ConfigurationError` if obstore was
    requested, or gcsfs isn't installed.
    """
    if backend == "fsspec":
        return backend
    credentials_kind = read_credentials_kind()
    if credentials_kind in OBSTORE_KINDS:
        return backend
    if backend == "obstore" or not _is_installed("gcsfs"):
        raise ConfigurationError(
            f"Google's credentials of the type {credentials_kind!r} work only with gcsfs.",
            "Run: pip install gcsfs. Don't name another backend in the URL.",
        )
    return "fsspec"


def _choose_s3_backend(location: S3Location) -> str:
    """Return the name of the client library for S3: the requested one, else obstore unless only s3fs is there."""
    if location.backend != "auto":
        return location.backend
    return "s3fs" if _is_installed("s3fs") and not _is_installed("obstore") else "obstore"


def _check_s3_libraries(location: S3Location) -> None:
    """Raise :class:`ConfigurationError` if a library for S3 isn't installed."""
    backend = _choose_s3_backend(location)
    needed = ("obstore", "botocore") if backend == "obstore" else ("s3fs",)
    missing = [library for library in needed if not _is_installed(library)]
    if missing:
        raise ConfigurationError(
            f"S3 needs {' and '.join(missing)}, which {'is' if len(missing) == 1 else 'are'} not installed.",
            f"Run: pip install {' '.join(missing)}",
        )


def _open_s3_transport(location: S3Location, credentials: CredentialSource) -> Transport:
    """Import the chosen client library, obstore or s3fs, and return its transport for the bucket."""
    if _choose_s3_backend(location) == "obstore":
        from gradientmail_core.mailbox.objectstore.s3_obstore import S3ObstoreTransport

        return S3ObstoreTransport(location, credentials)
    from gradientmail_core.mailbox.objectstore.s3fs import S3fsTransport

    return S3fsTransport(location, credentials)


def _open_transport(url: StoreUrl) -> Transport:
    """Return a transport for any store but S3: obstore for Google and Azure where possible, and otherwise fsspec.

    The URL's ``backend`` may choose the library. Raises :class:`ConfigurationError` if it isn't installed.
    """
    backend = url.query.get("backend", "auto")
    is_google = url.scheme in GOOGLE_SCHEMES
    is_azure = url.scheme in AZURE_SCHEMES
    is_cloud = is_google or is_azure
    if is_google:
        backend = _choose_google_backend(backend)
    server_url = _find_server_url(url)

    if is_cloud and backend in ("auto", "obstore") and _is_installed("obstore"):
        from gradientmail_core.mailbox.objectstore import obstore

        if is_google:
            return obstore.ObstoreTransport(obstore.open_google_store(url.host), server_url)
        container = obstore.open_azure_store(url.host, _find_azure_account(url), url.query.get("endpoint_url"))
        return obstore.ObstoreTransport(container, server_url)

    library = "gcsfs" if is_google else "adlfs"
    if is_cloud and (backend == "obstore" or not _is_installed(library)):
        needed = "obstore" if backend == "obstore" else f"obstore or {library}"
        raise ConfigurationError(f"{url.scheme}:// needs {needed}, which is not installed.", "Run: pip install obstore")
    from gradientmail_core.mailbox.objectstore.fsspec import FsspecTransport, make_azure_settings, open_file_system

    settings: dict[str, object]
    if is_google:
        settings = {}
    elif is_azure:
        settings = make_azure_settings(url.query)
    else:
        settings = dict(url.query)
    return FsspecTransport(open_file_system(url.scheme, **settings), url.scheme, url.host, server_url)


def _is_installed(library: str) -> bool:
    return importlib.util.find_spec(library) is not None
