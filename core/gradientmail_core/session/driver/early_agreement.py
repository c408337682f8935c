"""Lets machines agree on values before they join a run, because their data and schedules are built from these."""

import json
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TypeVar

from gradientmail_core.errors import GradientMailError
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.protocol.order_records import ORDERS, agree_on_bytes
from gradientmail_core.protocol.records import digest
from gradientmail_core.session.admin.download import open_read_only
from gradientmail_core.session.driver.data import has_older_job
from gradientmail_core.session.runtime.borrowed_mailbox import resolve_mailbox
from gradientmail_core.session.runtime.environment_variables import read_switch
from gradientmail_core.session.trainings.start import read_start
from gradientmail_core.utils.user_text import ENV_PREFIX

T = TypeVar("T")


class EarlyAgreement:
    """Lets machines agree on values through the ``mailbox`` before they have joined a run.

    The first proposal counts for all trainings that have the same random numbers. In the project's own mailbox, a new
    start therefore agrees again. If the store fails, this machine uses its own values from then on,
    and the error is left for the join to report.
    """

    def __init__(
        self, mailbox: str | os.PathLike[str] | Mailbox, secret: str | os.PathLike[str] | None, *, encrypt: bool
    ) -> None:
        self._mailbox = mailbox
        self._secret = secret
        self._encrypt = encrypt
        self._won_names: list[str] = []
        self._has_failed = False

    def agree(self, subject: str, settings: object, proposal: object) -> object:
        """Propose a JSON value, and return the one that the first machine has proposed for the same question.

        Args:
            subject: The name of the value.
            settings: JSON that the value depends on. Only machines with equal settings share it.

        Returns:
            The agreed value, or None if it is damaged. It is ``proposal`` itself if the store fails, or if the job
            began in a release that didn't agree on such values.
        """
        name = f"{subject}-{digest(read_start().seeds + json.dumps(settings)):.16}"
        text = json.dumps(proposal).encode()

        async def agree(host: Host) -> bytes:
            """Look the value up, and store this machine's proposal if there is none."""
            if agreed := await agree_on_bytes(host.mailbox, host.clock, name, b""):
                return agreed
            if await find_run(host) is not None and await has_older_job(host):
                return text
            agreed = await agree_on_bytes(host.mailbox, host.clock, name, text)
            if agreed == text:
                self._won_names.append(name)
            return agreed

        try:
            return json.loads(self._ask(agree) or text)
        except (ValueError, RecursionError):
            return None

    def has_separate_steps(self) -> bool:
        """Return whether the mailbox holds a run that was created without ``split_work``."""
        run = self._ask(find_run)
        return run is not None and not run.manifest.splits_work

    def withdraw(self) -> None:
        """Delete this machine's proposals from the mailbox. Call it if the run has refused the machine."""
        while self._won_names and not self._has_failed:
            self._ask(lambda host: host.mailbox.delete(f"{ORDERS}{self._won_names.pop()}-0"))

    def _ask(self, request: Callable[[Host], Coroutine[object, None, T]]) -> T | None:
        """Open the mailbox, run ``request`` and return its result. After any failure, return None from then on."""
        if not self._has_failed:
            with suppress(GradientMailError):
                encrypt = self._encrypt or read_switch(ENV_PREFIX + "ENCRYPT", os.environ)
                store = resolve_mailbox(self._mailbox)
                with open_read_only(store, "reader", secret=self._secret, encrypt=encrypt) as (loop, host):
                    return loop.run(request(host))
        self._has_failed = True
        return None
