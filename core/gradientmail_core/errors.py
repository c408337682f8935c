"""The exceptions that users can meet.

Every message names the cause and what to do about it. Messages never contain credentials: they show the object's key or
the redacted URL.

Invalid content in the mailbox raises none of these. It is parsed to a value that says why it was rejected, so an object
that someone else wrote can't stop a run.
"""

from __future__ import annotations  # hosts run this module with Python 3.8


class GradientMailError(Exception):
    """Base class of this library's errors. ``cause`` says what went wrong, ``remedy`` what to do about it."""

    def __init__(self, cause: str, remedy: str = "") -> None:
        super().__init__(f"{cause} {remedy}".strip())
        self.cause = cause
        self.remedy = remedy


class ConfigurationError(GradientMailError, ValueError):
    """A setting can't work. Raised before anything is written to the mailbox."""


class DirectoryNotFound(ConfigurationError):
    """The mailbox is a directory that doesn't exist yet."""


class SchemaMismatch(GradientMailError):
    """This node's model has different trainable tensors than the run; ``cause`` lists the differences."""


class RunMismatch(GradientMailError):
    """The mailbox holds a run with other settings or of another version, or something that is not a run."""


class OtherAlgorithm(RunMismatch):
    """The run uses gossip and the node DiLoCo, or the other way around. ``stored`` holds the run's settings."""

    def __init__(self, cause: str, remedy: str = "", stored: dict[str, object] | None = None) -> None:
        super().__init__(cause, remedy)
        self.stored = stored or {}


class RunNotFound(RunMismatch):
    """There is no run in the mailbox yet."""


class RunUnfinished(RunMismatch):
    """An unfinished training without machines is in the mailbox, and the start must say whether to continue it."""


class RunFinished(GradientMailError):
    """The run has already reached the step at which this node's training would end."""


class MailboxError(GradientMailError):
    """The store rejected a request or could not be reached."""


class MailboxUnavailable(MailboxError):
    """A temporary fault, such as a timeout, throttling or a 5xx response: the same request may succeed later."""


class MailboxDenied(MailboxError):
    """The store refuses a request until somebody fixes the cause: a missing bucket, an expired key, a full quota."""


class MailboxUnsupported(MailboxError):
    """The store lacks an operation that the protocol needs, such as conditional writes."""


class PayloadTooLarge(MailboxError):
    """An object is larger than the limit its reader set."""


class WaitTimeout(GradientMailError, TimeoutError):
    """Something did not happen within the time that the caller allowed."""


class RankLost(GradientMailError):
    """This node has lost its rank to the rank's previous holder, which had seemed down but was only slow."""


class SessionClosed(GradientMailError):
    """The session had already ended when this call was made."""


class SessionFailed(GradientMailError):
    """The session's background work failed permanently; the message says why."""


class DiskFailed(GradientMailError):
    """Parameters can't be restored, because they were in a temporary file on a disk that has failed."""
