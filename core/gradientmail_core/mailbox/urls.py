"""Opens a mailbox by its URL.

====================================  ==============================================================
``memory://name``                     in this process only; equal names share their objects
``file:///path`` or a plain path      a directory, local or on a shared file system
``s3://bucket/prefix``                Amazon S3 and S3-compatible stores
``r2://account/bucket/prefix``        Cloudflare R2
``minio://host:port/bucket/prefix``   MinIO (``?tls=false`` for plain HTTP)
``ceph://host:port/bucket/prefix``    Ceph (likewise)
``hf://namespace/bucket/prefix``      Hugging Face Storage Buckets
``gs://bucket/prefix``                Google Cloud Storage
``az://container/prefix``             Azure Blob Storage
====================================  ==============================================================

Settings follow as a query, such as ``?endpoint_url=https://host&region=eu-west-1``, or ``?account=name`` for Azure.
``backend`` selects the client library: ``obstore``, ``s3fs`` (S3) or ``fsspec`` (Google and Azure). Credentials come
from the environment or the store's own configuration files, never from a URL.
"""

import logging
import os
import threading
from urllib.parse import unquote, urlsplit

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox.addresses import clean_address, find_scheme
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.mailbox.directory import DirectoryMailbox
from gradientmail_core.mailbox.memory import MemoryMailbox

logger = logging.getLogger("gradientmail")
_memory_mailboxes: dict[str, MemoryMailbox] = {}
_memory_lock = threading.Lock()


def open_mailbox(url: str | os.PathLike[str], *, must_exist: bool = False) -> Mailbox:
    """The mailbox at ``url``. Creates a missing directory, unless ``must_exist`` is set.

    Raises :class:`ConfigurationError` for an invalid URL or a library that isn't installed, and :class:`MailboxDenied`
    for a directory without permission.
    """
    text = clean_address(url)
    match find_scheme(text):
        case None:
            if not must_exist:
                _warn_of_bucket_name(text)
            return DirectoryMailbox(text, must_exist=must_exist)
        case "file":
            return DirectoryMailbox(_parse_file_url(text), must_exist=must_exist)
        case "memory":
            return _open_memory_mailbox(text)
        case _:
            from gradientmail_core.mailbox.objectstore import open_object_store

            return open_object_store(text)


def _warn_of_bucket_name(path: str) -> None:
    """Say which directory a path such as ``my-bucket/run-1`` creates."""
    if not os.path.isabs(path) and not path.startswith((".", "~")) and not os.path.exists(path):
        logger.warning(
            "The mailbox %s is the new directory %s on this machine. For a bucket, write a URL such as s3://bucket/run.",
            path,
            os.path.abspath(path),
        )


def _parse_file_url(url: str) -> str:
    parts = urlsplit(url)
    if parts.netloc not in ("", "localhost") or not parts.path.startswith("/"):
        raise ConfigurationError(
            f"{url!r} isn't an absolute path on this machine.", "Write file:///absolute/path, or just the path."
        )
    return unquote(parts.path)


def _open_memory_mailbox(url: str) -> MemoryMailbox:
    name = url.split("://", 1)[1].strip("/")
    if not name:
        raise ConfigurationError(f"{url!r} has no name.", "Write memory://name.")
    with _memory_lock:
        return _memory_mailboxes.setdefault(name, MemoryMailbox(name))
