"""The node and its run, as shared queues, ranks and barriers see them."""

from collections.abc import Callable
from dataclasses import dataclass

from gradientmail_core.errors import MailboxUnsupported
from gradientmail_core.events import Callback
from gradientmail_core.mailbox.base import CreateGuarantee, Mailbox
from gradientmail_core.protocol.records import Claim
from gradientmail_core.utils.clock import Clock


@dataclass(frozen=True, slots=True)
class NodeContext:
    """A node's identity, mailbox, clock and view of which nodes are up, for use by queues, ranks and barriers.

    Attributes:
        run: The run's id.
        node: The node's name.
        incarnation: Identifies this process of the node.
        mailbox: The run's mailbox, already adapted to the store's guarantee.
        clock: The node's clock.
        poll_seconds: Time between two listings while waiting.
        make_nonce: Returns a new random hexadecimal string.
        is_alive: Takes a node's name and a time of ``clock``; returns whether the node may be running. A node without
            any heartbeat counts as silent since that time.
        emit: Receives events.
        create_guarantee: How reliably the store lets only one of several nodes create an object.
    """

    run: str
    node: str
    incarnation: str
    mailbox: Mailbox
    clock: Clock
    poll_seconds: float
    make_nonce: Callable[[], str]
    is_alive: Callable[[str, float], bool]
    emit: Callback
    create_guarantee: CreateGuarantee = "atomic"

    def require_exclusive_claims(self, feature: str) -> None:
        """Raise :class:`MailboxUnsupported` if the store has no conditional writes. ``feature`` begins the message.

        Without them, two nodes could claim the same thing.
        """
        if self.create_guarantee == "none":
            raise MailboxUnsupported(
                f"{feature} need a store with conditional writes, and {self.mailbox.url} has none.",
                "Use another store (check it with gradientmail doctor), or give each node a fixed part of the data.",
            )

    def make_claim(self) -> Claim:
        """Return a new claim record with this node's identity and a random nonce. Nothing is written."""
        return Claim(self.run, self.node, self.incarnation, self.make_nonce())

    def is_own_earlier_claim(self, holder: Claim) -> bool:
        """Return whether the claim ``holder`` was made by an earlier process of this node, before a restart."""
        return holder.node == self.node and holder.incarnation != self.incarnation
