"""The life cycle of a session: not joined yet, in its run, or ended."""

from gradientmail_core.errors import SessionClosed
from gradientmail_core.session.driver.session_job import SessionJob
from gradientmail_core.session.runtime.background_thread import make_fork_error
from gradientmail_core.session.runtime.joining import Joined
from gradientmail_core.session.runtime.training_thread import Waiting


class SessionState:
    """How far a session has got. The :class:`Participant` and its :class:`Exit` share this object.

    Attributes:
        waiting: The training thread's link to the engine thread. Set when the session begins to join.
        joined: The parts that exist once the session has joined and can train.
        job: The node's part in the shared job. Set after joining, and only with ``split_work``.
        has_ended: Whether the session was closed or aborted. The attributes above keep their values.
        is_forked_copy: Whether this is a copy of the session in a forked process.
    """

    def __init__(self) -> None:
        self.waiting: Waiting | None = None
        self.joined: Joined | None = None
        self.job: SessionJob | None = None
        self.has_ended = False
        self.is_forked_copy = False

    def require_joined(self) -> Joined:
        """Return ``joined`` while the session is in its run. Raises :class:`SessionClosed` before and after that."""
        if self.is_forked_copy:
            raise make_fork_error()
        if self.joined is None or self.has_ended:
            raise SessionClosed("The session is not joined.", "Use this between join() and close().")
        return self.joined

    def end_forked_copy(self) -> None:
        """Mark the session as ended in a forked child process.

        The session's threads don't exist there, so the child would wait for them forever when it exits.
        """
        self.has_ended = True
        self.is_forked_copy = True
