"""Which URLs and paths name a mailbox, and what they mean.

====================================  ==============================================================
``memory://name``                     in this process only; equal names share their objects
``file:///path`` or a plain path      a directory, local or on a shared file system
``ssh://user@host:port/path``         a directory of another machine; ``/~/path`` is in its home
``s3://bucket/prefix``                Amazon S3 and S3-compatible stores
``r2://account/bucket/prefix``        Cloudflare R2
``minio://host:port/bucket/prefix``   MinIO (``?tls=false`` for plain HTTP)
``ceph://host:port/bucket/prefix``    Ceph (likewise)
``hf://namespace/bucket/prefix``      Hugging Face Storage Buckets
``gs://bucket/prefix``                Google Cloud Storage
``az://container/prefix``             Azure Blob Storage
====================================  ==============================================================

Settings follow as a query, such as ``?endpoint_url=https://host&region=eu-west-1``, or ``?account=name`` for Azure.
Credentials come from the environment or the store's own configuration files, never from a URL.

S3-compatible stores differ in the endpoint, the region, whether the bucket's name is part of the host name or of the
path, and whether they accept optional checksums. A mistyped URL is refused: it would be taken for a directory on this
machine, where a node trains alone.
"""

import functools
import logging
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias, cast, get_args
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox.aws_profile import read_endpoint_variable, read_profile_endpoint
from gradientmail_core.mailbox.base import is_valid_key
from gradientmail_core.utils.user_text import QUOTES, clean_text, read_variable

logger = logging.getLogger("gradientmail")

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://")
_MISTYPED_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+:|(?:s3|r2|gs|az|hf|ssh)//")
# A dollar sign within a name, as in "a$b", is more likely a part of the name than a variable.
_VARIABLE = re.compile(r"\$\{.*?\}|\$\(.*?\)|\{\{.*?\}\}|\$[A-Z_]\w+|(?<![^/])\$[A-Za-z_]\w*|%[A-Z]*[G-Z_][A-Z_]*%")
_FREE_PREFIX = re.compile(r"(?:gs|gcs|az|abfss?)://[^/]*/([^?]*)")
"""Matches the prefix of a Google or Azure URL. These stores accept any prefix, even one that looks like a variable."""

RequestChecksums: TypeAlias = Literal["when_required", "when_supported"]

MAX_CONCURRENCY = 16
"""The default number of simultaneous requests. It is enough to hide the latency of small objects."""

GOOGLE_SCHEMES = ("gs", "gcs")
AZURE_SCHEMES = ("az", "abfs", "abfss")
_HUGGING_FACE = "https://s3.hf.co/"


def warn_of_bucket_name(path: str) -> None:
    """Log a warning if ``path`` is a bare relative path that doesn't exist, such as ``my-bucket/run-1``.

    It becomes a new local directory, although the user may have meant a bucket.
    """
    if not os.path.isabs(path) and not path.startswith((".", "~")) and not os.path.exists(path):
        logger.warning(
            "The mailbox %s is the new directory %s on this machine. For a bucket, write a URL such as s3://bucket/run.",
            path,
            os.path.abspath(path),
        )


def parse_file_url(url: str) -> str:
    """Return the path in a ``file://`` URL. Raises :class:`ConfigurationError` unless it is absolute and local."""
    parts = urlsplit(url)
    if parts.netloc not in ("", "localhost") or not parts.path.startswith("/"):
        shown = url.replace(parts.netloc, parts.netloc.rpartition("@")[2], 1)  # without a password
        raise ConfigurationError(
            f"{shown!r} isn't an absolute path on this machine.", "Write file:///absolute/path, or just the path."
        )
    return unquote(parts.path)


def find_scheme(address: str) -> str | None:
    """Return the scheme of a URL in lower case; None for a path."""
    match = _SCHEME.match(address)
    return match[1].lower() if match else None


def clean_address(mailbox: str | os.PathLike[str]) -> str:
    """Check a mailbox's URL or path, and return it without quotes and white space around it.

    The absolute path of an existing directory keeps such characters, unless the cleaned path is a directory too.

    Raises:
        ConfigurationError: If it is neither a path nor a URL, or contains an unexpanded variable such as ``$RUN``.
    """
    original = os.fspath(mailbox)
    address = clean_text(original)
    if os.path.isabs(original) and os.path.isdir(original) and not os.path.isdir(address):
        return original
    scheme = find_scheme(address)
    if scheme is None:
        _check_path(address)
    if scheme == "ssh" or not re.search("://[^/]*@", address):  # a password is refused later, without quoting it
        without_user = re.sub("://[^/]*@", "://", address)
        _check_variables(unquote(address[len("file://") :]) if scheme == "file" else without_user)
    return address


def _check_variables(address: str) -> None:
    """Raise :class:`ConfigurationError` if ``address`` contains an unexpanded variable, such as ``$RUN``.

    Only warns if a run may really be stored under that name: in an existing directory, or on Google or Azure.
    """
    free_prefix = _FREE_PREFIX.match(address)
    for variable in _VARIABLE.finditer(address):
        folder = address[: variable.end()] + address[variable.end() :].partition("/")[0]
        is_in_free_prefix = free_prefix and free_prefix.start(1) <= variable.start() < free_prefix.end(1)
        if is_in_free_prefix or os.path.isdir(os.path.expanduser(folder)):
            _warn_once(address, variable[0])
        else:
            raise ConfigurationError(
                f"The mailbox contains the variable {variable[0]}, which nothing has replaced by its value.",
                "Write the value itself. If a directory really has this name, create it first.",
            )


@functools.cache
def _warn_once(address: str, variable: str) -> None:
    """Warn that a variable in a mailbox's address is used as a name. The cache prevents a second warning."""
    logger.warning("The mailbox contains %s. This is used as a name, and not replaced by a variable's value.", variable)


def _check_path(path: str) -> None:
    """Raise :class:`ConfigurationError` if ``path`` is empty, or looks like a mistyped or badly quoted URL."""
    if not path or "\0" in path:
        raise ConfigurationError(
            f"The mailbox {path!r} is neither a path nor a URL.", "Use a directory or a URL such as s3://bucket/run."
        )
    if re.match(r"[\w.-]+@[\w.-]+:", path) and not os.path.isdir(path):
        raise ConfigurationError(f"{path!r} is neither a path nor a URL.", "Write ssh://user@host/path.")
    if _MISTYPED_SCHEME.match(path):
        raise ConfigurationError(
            f"{path!r} is neither a path nor a URL.", "Write '://' after the scheme, as in s3://bucket/run."
        )
    if not os.path.isabs(path) and ":/" in path:
        raise ConfigurationError(
            "The mailbox has other text, such as a quotation mark, in front of its URL.",
            "Give only the URL, as in s3://bucket/run.",
        )
    if path[0] in QUOTES and not os.path.isdir(path):
        raise ConfigurationError(f"The mailbox {path!r} starts with a quotation mark.", "Remove it.")


@dataclass(frozen=True, slots=True)
class S3Location:
    """A prefix of a bucket and how to reach it; :class:`S3Mailbox` explains the settings.

    With ``path_style``, URLs are ``endpoint/bucket/key`` instead of ``bucket.endpoint/key``.
    """

    bucket: str
    prefix: str = ""
    endpoint_url: str | None = None
    region: str | None = None
    request_checksums: RequestChecksums = "when_supported"
    path_style: bool = False
    max_concurrency: int = MAX_CONCURRENCY

    @property
    def url(self) -> str:
        """``s3://bucket/prefix``, with the endpoint if it is not Amazon's."""
        url = f"s3://{self.bucket}/{self.prefix}".rstrip("/")
        return url if self.endpoint_url is None else f"{url}?endpoint_url={quote(self.endpoint_url, safe=':/')}"

    @property
    def web_address(self) -> str:
        """The HTTP address at which anybody could read the bucket, if it were public."""
        if self.endpoint_url is None:
            host = f"s3.{self.region or 'us-east-1'}.amazonaws.com"
            return f"https://{host}/{self.bucket}" if self.path_style else f"https://{self.bucket}.{host}"
        if self.endpoint_url.startswith(_HUGGING_FACE):  # this gateway always wants keys, but the hub doesn't
            namespace = self.endpoint_url.removeprefix(_HUGGING_FACE)
            return f"https://huggingface.co/buckets/{namespace}/{self.bucket}/resolve"
        return f"{self.endpoint_url}/{self.bucket}"


@dataclass(frozen=True, slots=True)
class StoreUrl:
    """A store's URL, split into its parts. ``path`` has no empty segments."""

    scheme: str
    host: str
    path: tuple[str, ...]
    query: Mapping[str, str]


def make_s3_location(
    bucket: str,
    prefix: str = "",
    *,
    endpoint_url: str | None = None,
    region: str | None = None,
    request_checksums: RequestChecksums | None = None,
    max_concurrency: int = MAX_CONCURRENCY,
) -> S3Location:
    """Check the settings of an S3 mailbox, fill in the defaults, and return them as an :class:`S3Location`.

    Endpoint and region default to AWS's environment variables, and then to a profile that names an endpoint. Raises
    :class:`ConfigurationError` for settings that can't work.
    """
    variables = os.environ if endpoint_url else os.environ | read_profile_endpoint()
    endpoint_url = endpoint_url or read_endpoint_variable(variables)
    region = region or read_variable("AWS_REGION") or read_variable("AWS_DEFAULT_REGION", variables)

    _check_bucket(bucket)
    prefix = prefix.strip("/")
    _require(
        not prefix or is_valid_key(prefix),
        f"The prefix {prefix[:80]!r} has characters that not all stores accept.",
        "Use letters, digits, '.', '_' and '-', with '/' between folders.",
    )
    _require(max_concurrency > 0, f"max_concurrency is {max_concurrency}.", "Use 1 or more.")
    _check_choice("request_checksums", request_checksums or "when_required", get_args(RequestChecksums))
    if endpoint_url:
        _check_endpoint(endpoint_url)

    is_amazon = not endpoint_url
    return S3Location(
        bucket=bucket,
        prefix=prefix,
        endpoint_url=endpoint_url.rstrip("/") if endpoint_url else None,
        region=region or (None if is_amazon else "us-east-1"),
        request_checksums=request_checksums or ("when_supported" if is_amazon else "when_required"),
        path_style=not is_amazon or "." in bucket,  # Amazon's certificate covers no host name with another dot
        max_concurrency=max_concurrency,
    )


def find_profile_variables(address: str, environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the endpoint and region of this machine's AWS profile, as environment variables for other machines.

    With them, a machine without the profile reaches the same mailbox. The result is empty unless ``address`` is an
    ``s3://`` URL whose endpoint comes from the profile.
    """
    if find_scheme(address) != "s3" or parse_store_url(address).query.get("endpoint_url"):
        return {}
    return read_profile_endpoint(environment)


def parse_store_url(url: str) -> StoreUrl:
    """Split a URL into its parts. Raises :class:`ConfigurationError`, without quoting it, if it has credentials."""
    parts = urlsplit(url)
    _require(
        "@" not in parts.netloc,
        f"The {parts.scheme}:// URL contains credentials, which would end up in logs.",
        "Put them into the environment or the store's configuration files.",
    )
    path = tuple(segment for segment in parts.path.split("/") if segment)
    return StoreUrl(parts.scheme.lower(), parts.netloc, path, dict(parse_qsl(parts.query, keep_blank_values=True)))


def parse_s3_url(url: str) -> S3Location:
    """Return the bucket, prefix and settings of an ``s3``, ``r2``, ``minio``, ``ceph`` or ``hf`` URL."""
    parts = parse_store_url(url)
    _require(
        parts.scheme in S3_URL_PARSERS,
        f"{parts.scheme}:// isn't the URL of an S3 store.",
        f"Use one of {', '.join(S3_URL_PARSERS)}.",
    )
    return S3_URL_PARSERS[parts.scheme](parts)


def _parse_amazon_url(url: StoreUrl) -> S3Location:
    return _apply_query(url, url.host, url.path, None)


def _parse_r2_url(url: StoreUrl) -> S3Location:
    """Return the location that ``r2://account/bucket/prefix`` names, with Cloudflare's endpoint."""
    _check_names_bucket(url, "r2://account/bucket/prefix")
    return _apply_query(url, url.path[0], url.path[1:], f"https://{url.host}.r2.cloudflarestorage.com", "auto")


def _parse_hugging_face_url(url: StoreUrl) -> S3Location:
    """Return the location that ``hf://namespace/bucket/prefix`` names, with Hugging Face's S3 endpoint."""
    if url.host == "buckets" and url.path:  # as Hugging Face writes them: hf://buckets/namespace/bucket/prefix
        url = replace(url, host=url.path[0], path=url.path[1:])
    _check_names_bucket(url, "hf://namespace/bucket/prefix")
    return _apply_query(url, url.path[0], url.path[1:], _HUGGING_FACE + url.host, "us-east-1")


def _parse_server_url(url: StoreUrl) -> S3Location:
    """Return the location that a ``minio://`` or ``ceph://`` URL names. Its host is the endpoint."""
    _check_names_bucket(url, f"{url.scheme}://host:port/bucket/prefix")
    tls = url.query.get("tls", "true")
    _check_choice("tls", tls, ("true", "false"))
    settings = {name: value for name, value in url.query.items() if name != "tls"}
    endpoint = f"{'https' if tls == 'true' else 'http'}://{url.host}"
    return _apply_query(replace(url, query=settings), url.path[0], url.path[1:], endpoint)


S3_URL_PARSERS: Mapping[str, Callable[[StoreUrl], S3Location]] = {
    "s3": _parse_amazon_url,
    "r2": _parse_r2_url,
    "hf": _parse_hugging_face_url,
    "minio": _parse_server_url,
    "ceph": _parse_server_url,
}


def _apply_query(
    url: StoreUrl, bucket: str, prefix: tuple[str, ...], endpoint_url: str | None, region: str | None = None
) -> S3Location:
    """Return the location of a bucket and prefix, with the settings in the URL's query.

    ``endpoint_url`` and ``region`` are defaults, which the query may override. Raises :class:`ConfigurationError` for
    an unknown or invalid setting.
    """
    check_url_settings(url, ("endpoint_url", "region", "request_checksums", "max_concurrency"))
    concurrency = url.query.get("max_concurrency", str(MAX_CONCURRENCY))
    _require(
        concurrency.isascii() and concurrency.isdigit(),
        f"max_concurrency={concurrency} isn't a whole number.",
        "Use 1 or more.",
    )
    return make_s3_location(
        bucket,
        "/".join(prefix),
        endpoint_url=url.query.get("endpoint_url", endpoint_url),
        region=url.query.get("region", region),
        request_checksums=cast(RequestChecksums | None, url.query.get("request_checksums")),
        max_concurrency=int(concurrency),
    )


def _check_names_bucket(url: StoreUrl, form: str) -> None:
    """Raise :class:`ConfigurationError` if the URL lacks a host or a bucket. The error shows the right ``form``."""
    _require(bool(url.host) and bool(url.path), f"The {url.scheme}:// URL has no bucket.", f"Write {form}.")


def _check_bucket(bucket: str) -> None:
    """Raise :class:`ConfigurationError` if ``bucket`` isn't a valid name of a bucket."""
    _require(
        is_valid_key(bucket) and "/" not in bucket,
        f"{bucket[:80]!r} isn't a bucket name.",
        "Write s3://bucket/prefix.",
    )


def _check_endpoint(endpoint_url: str) -> None:
    """Raise :class:`ConfigurationError` unless the endpoint is an HTTP(S) URL without credentials or a query."""
    parts = urlsplit(endpoint_url)
    _require("@" not in parts.netloc, "The endpoint URL contains credentials.", "Put them into the environment.")
    is_plain = parts.scheme in ("http", "https") and bool(parts.netloc) and not parts.query and not parts.fragment
    _require(is_plain, "The endpoint URL isn't of the form https://host:port.", "Write only scheme, host and port.")


def _check_choice(name: str, value: str, choices: tuple[str, ...]) -> None:
    """Raise :class:`ConfigurationError` unless the value of the setting ``name`` is among ``choices``."""
    _require(value in choices, f"{name} is {value!r}.", f"Use one of {', '.join(choices)}.")


def _require(condition: bool, cause: str, remedy: str) -> None:
    """Raise :class:`ConfigurationError` with ``cause`` and ``remedy`` unless ``condition`` is true."""
    if not condition:
        raise ConfigurationError(cause, remedy)


def check_url_settings(url: StoreUrl, known: tuple[str, ...]) -> None:
    """Raise :class:`ConfigurationError` if the URL's query has a setting that isn't among the ``known`` ones."""
    unknown = sorted(set(url.query) - set(known))
    _require(
        not unknown,
        f"The {url.scheme}:// URL has unknown settings: {', '.join(unknown)}.",
        f"Remove them. Known settings: {', '.join(known) or 'none'}.",
    )
