"""Mailboxes: the stores through which nodes exchange objects, and wrappers around them.

Read ``base.py`` first. It defines the interface :class:`Mailbox`, and what every store must guarantee.

**Stores.** ``factory.open_mailbox`` opens the store that a URL names (``urls.py``):

* ``directory.py``: a local or shared directory.
* ``linked.py``: a directory on another machine, reached through ssh.
* ``objectstore/``: buckets on S3, Google Cloud Storage and Azure.
* ``memory.py``: a dictionary, for tests. It is the shortest example.

**To add a store,** implement :class:`Mailbox` in a file here, and add its URL scheme to ``open_mailbox``. A bucket
needs less: a provider that speaks S3 needs only an entry in ``urls.S3_URL_PARSERS``, and another client library needs a
``Transport`` in ``objectstore/``. A store doesn't retry: it raises :class:`MailboxUnavailable`.

**Wrappers.** A node's request passes through these, from the outermost to the store:

1. ``store_workarounds.py``, only for a store that lacks a guarantee: :class:`ReadBackMailbox` or
   :class:`SingleWriterMailbox`, and then :class:`ListBeforeReadMailbox`.
2. :class:`RetryingMailbox` sets deadlines, and repeats failed requests.
3. With a secret, ``ProtectedMailbox`` signs and encrypts. Without a secret, ``ConvertedMailbox`` in ``migrate/tape/``
   redirects to a migrated run, if there is one.
4. :class:`MeteredMailbox` counts requests and bytes.
5. ``NestedMailbox`` adds a folder to each key, only for a stage (a further run in the same mailbox).

``membership/store_capabilities.py`` adds the first, ``session/runtime/wiring.py`` the next three, and
``session/trainings/`` the last.
"""

from gradientmail_core.mailbox.base import Body, CreateGuarantee, CreateOutcome, Entry, Mailbox
from gradientmail_core.mailbox.conditional_write_probe import ProbeResult, probe_store
from gradientmail_core.mailbox.directory import DirectoryMailbox
from gradientmail_core.mailbox.factory import open_mailbox
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.mailbox.request_counter import MeteredMailbox, Usage
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox, RetryPolicy
from gradientmail_core.mailbox.store_workarounds import ListBeforeReadMailbox, ReadBackMailbox, SingleWriterMailbox

__all__ = [
    "Body",
    "CreateGuarantee",
    "CreateOutcome",
    "DirectoryMailbox",
    "Entry",
    "ListBeforeReadMailbox",
    "Mailbox",
    "MemoryMailbox",
    "MeteredMailbox",
    "ProbeResult",
    "ReadBackMailbox",
    "RetryPolicy",
    "RetryingMailbox",
    "SingleWriterMailbox",
    "Usage",
    "open_mailbox",
    "probe_store",
]
