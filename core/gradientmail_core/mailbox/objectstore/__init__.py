"""Object stores: S3 and compatible ones, Google Cloud Storage, Azure, and the file systems of fsspec."""

from gradientmail_core.mailbox.objectstore.client_library_choice import S3Mailbox, open_object_store
from gradientmail_core.mailbox.objectstore.object_mailbox import ObjectMailbox
from gradientmail_core.mailbox.objectstore.s3_credentials import CredentialProvider, Credentials

__all__ = ["CredentialProvider", "Credentials", "ObjectMailbox", "S3Mailbox", "open_object_store"]
