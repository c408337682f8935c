"""Makes the mailbox object for a URL; :mod:`gradientmail_core.mailbox.urls` says what URLs mean.

Special cases (Stores):

* The URLs ``minio://host:9000/bucket/prefix`` and ``ceph://`` work too; add ``?tls=false`` for plain HTTP.
* ``s3://`` also reads ``AWS_REGION``, ``AWS_ENDPOINT_URL``, and the endpoint in your AWS profile.
  ``AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true`` ignores that endpoint.
* To renew keys from your own code, pass ``S3Mailbox(bucket, prefix, credential_provider=f)`` as the mailbox. A mailbox
  object stays open after a training; ``asyncio.run(mailbox.close())`` releases it.
* On NFS with the mount option ``nocto``, add ``lookupcache=positive``. On Windows, a directory needs a file system with
  hard links, such as NTFS.
* Backblaze B2 has no conditional writes. ``gradientmail gc`` can't abort unfinished uploads on Google and Azure.
* Updates above the store's limit for an object aren't split, so use more ``fragments``.
"""

import os
import threading

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.mailbox.directory import DirectoryMailbox
from gradientmail_core.mailbox.linked import LinkedMailbox
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.mailbox.routes import RelayRoute, SshRoute
from gradientmail_core.mailbox.urls import clean_address, find_scheme, parse_file_url, warn_of_bucket_name

_memory_mailboxes: dict[str, MemoryMailbox] = {}
_memory_lock = threading.Lock()


def open_mailbox(url: str | os.PathLike[str], *, must_exist: bool = False) -> Mailbox:
    """The mailbox at ``url``. Creates a missing directory, unless ``must_exist`` is set.

    Raises :class:`ConfigurationError` for an invalid URL or a library that isn't installed, and :class:`MailboxDenied`
    for a directory without permission.
    """
    address = clean_address(url)
    match find_scheme(address):
        case None:
            if not must_exist:
                warn_of_bucket_name(address)
            return DirectoryMailbox(address, must_exist=must_exist)
        case "file":
            return DirectoryMailbox(parse_file_url(address), must_exist=must_exist)
        case "memory":
            return _open_memory_mailbox(address)
        case "ssh":
            return LinkedMailbox(SshRoute(address, must_exist=must_exist))
        case "relay":
            return LinkedMailbox(RelayRoute(address))
        case _:
            from gradientmail_core.mailbox.objectstore import open_object_store

            return open_object_store(address)


def _open_memory_mailbox(url: str) -> MemoryMailbox:
    """Return this process's mailbox for ``memory://name``. The first call with a name creates it."""
    name = url.split("://", 1)[1].strip("/")
    if not name:
        raise ConfigurationError(f"{url!r} has no name.", "Write memory://name.")
    with _memory_lock:
        return _memory_mailboxes.setdefault(name, MemoryMailbox(name))
