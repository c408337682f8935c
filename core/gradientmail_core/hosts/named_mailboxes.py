"""The mailboxes that the script names on this computer, in which the hosts must train too."""

import os
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress

from gradientmail_core.hosts.store import Store, find_directory
from gradientmail_core.hosts.terminal.lines import tell
from gradientmail_core.mailbox.routes import MAILBOX_NUMBER
from gradientmail_core.mailbox.urls import find_scheme
from gradientmail_core.ssh.link import Message, refuse


class NotNamedYet(Exception):
    """A host's script has named a mailbox, and the script on this computer hasn't reached that point yet."""


class NamedMailboxes:
    """Maps each mailbox that a host's script names to the one on this computer, and serves that to the host.

    The launcher's loop calls :meth:`follow`, and each host's thread the other methods.

    Args:
        store: The launcher's own mailbox, which scripts use unless they name another.
        trains_here: Whether the script runs on this computer too.
    """

    def __init__(self, store: Store, *, trains_here: bool) -> None:
        self._stores = [store]
        self._trains_here = trains_here
        self._named: list[str] = []
        self._is_complete = False
        self._lock = threading.Lock()

    @property
    def is_complete(self) -> bool:
        """Whether the script has run on this computer, and has ended."""
        return self._is_complete

    def follow(self, named: Sequence[str], *, is_complete: bool) -> None:
        """Record the mailboxes that the script on this computer has named so far. Ignored with ``--no-local``.

        Args:
            named: Their paths or URLs, in the order of their first use.
            is_complete: Whether the script has ended here, so that no more will follow.
        """
        if self._trains_here:
            self._named = list(named)
            self._is_complete = is_complete

    def match(self, name: str, position: int) -> Store | None:
        """Return the mailbox of this computer that corresponds to a mailbox that a host's script has named.

        That is the mailbox of the same name. Names can differ, as with a date in them, and then the position decides.

        Args:
            name: The path or URL that the host's script has named.
            position: Its index among the mailboxes that this host has named.

        Returns:
            The mailbox; None if there is none that the host can train in.

        Raises:
            NotNamedYet: If the script on this computer may still name it.
        """
        with self._lock:
            if not self._trains_here:
                return self._match_among_hosts(name, position)
            is_complete = self._is_complete  # read first, because the launcher's loop sets it last
            named = self._named
            if name in named or position < len(named):
                return self._open(name if name in named else named[position])
            if not is_complete:
                raise NotNamedYet
            return None

    def make_relay_url(self, store: Store, relay: str) -> str:
        """Return the URL at which a host reaches ``store`` through this computer.

        Args:
            store: One of the mailboxes that :meth:`match` has returned.
            relay: The host's ``relay://`` URL, which by itself means the launcher's own mailbox.
        """
        number = self._stores.index(store)
        return f"{relay}/{number}" if number else relay

    def answer(self, call: Message) -> Message | Future[Message]:
        """Pass a host's storage request to the mailbox whose number it carries, and return the reply.

        A request for an unknown mailbox is refused.
        """
        number = call.head.get(MAILBOX_NUMBER, 0)
        if type(number) is not int or not 0 <= number < len(self._stores):
            return refuse(call)
        return self._stores[number].answer(call)

    def close(self) -> None:
        for store in self._stores:
            store.close()

    def _match_among_hosts(self, name: str, position: int) -> Store | None:
        """Return the mailbox for a host's ``name`` with ``--no-local``, where no local script names any.

        For a bucket, the first host to reach this ``position`` chooses for all. Any other name gets the launcher's own
        mailbox, because a host must not choose what this computer opens.
        """
        if not Store(name).is_bucket or find_scheme(name) in ("memory", "relay"):
            return self._stores[0]
        if position >= len(self._named):
            skipped_count = position - len(self._named)  # at these positions, the host has named no bucket
            self._named += [self._stores[0].url] * skipped_count + [name]
        return self._open(self._named[position])

    def _open(self, url: str) -> Store | None:
        """Return the store for a path or URL; None for ``memory://``, which no host can reach.

        A store that is new is opened, and announced on the terminal.
        """
        if find_scheme(url) == "memory":
            return None
        for store in self._stores:
            if (find_directory(store.url) or store.url) == url:
                return store

        store = Store(url, must_exist=False)
        self._stores.append(store)
        shown = url.partition("?")[0]
        with suppress(ValueError):
            shown = os.path.relpath(url) if find_directory(url) else shown
        advice = " They get its key only if you pass it with --env." if store.is_bucket else ""
        tell(f"The script names the mailbox {shown}, so the hosts train there too.{advice}")
        return store
