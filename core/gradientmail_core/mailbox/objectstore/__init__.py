"""Object stores: S3 and compatible ones, Google Cloud Storage and Azure.

Read ``object_mailbox.py`` first. Its :class:`ObjectMailbox` serves all of these stores through a ``Transport``, which
wraps one client library: ``s3fs.py`` for S3, and ``obstore.py`` for Google and Azure. ``buckets.py`` opens the one that
a URL names, and ``retryable_errors.py`` decides what the stores' errors mean.
"""

from gradientmail_core.mailbox.objectstore.buckets import S3Mailbox, open_object_store
from gradientmail_core.mailbox.objectstore.object_mailbox import ObjectMailbox
from gradientmail_core.mailbox.objectstore.s3_credentials import CredentialProvider, Credentials

__all__ = ["CredentialProvider", "Credentials", "ObjectMailbox", "S3Mailbox", "open_object_store"]
