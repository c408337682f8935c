"""Mailboxes: the stores through which nodes exchange objects, and wrappers around them."""

from gradientmail_core.mailbox.base import Body, CreateGuarantee, CreateOutcome, Entry, Mailbox
from gradientmail_core.mailbox.conditional_write_probe import ProbeResult, probe_store
from gradientmail_core.mailbox.directory import DirectoryMailbox
from gradientmail_core.mailbox.factory import open_mailbox
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.mailbox.request_counter import MeteredMailbox, Usage
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox, RetryPolicy
from gradientmail_core.mailbox.simulated_bandwidth import ThrottledMailbox
from gradientmail_core.mailbox.simulated_faults import Faults, FaultyMailbox
from gradientmail_core.mailbox.store_workarounds import ListBeforeReadMailbox, ReadBackMailbox, SingleWriterMailbox

__all__ = [
    "Body",
    "CreateGuarantee",
    "CreateOutcome",
    "DirectoryMailbox",
    "Entry",
    "Faults",
    "FaultyMailbox",
    "ListBeforeReadMailbox",
    "Mailbox",
    "MemoryMailbox",
    "MeteredMailbox",
    "ProbeResult",
    "ReadBackMailbox",
    "RetryPolicy",
    "RetryingMailbox",
    "SingleWriterMailbox",
    "ThrottledMailbox",
    "Usage",
    "open_mailbox",
    "probe_store",
]
