"""Lets one of a run's machines do something for all, such as publishing the model."""

import os
import secrets
from collections.abc import Callable, Coroutine
from typing import TypeAlias

from gradientmail_core.mailbox import Mailbox
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.training_records import Evidence
from gradientmail_core.script_hosts.reports import report
from gradientmail_core.session.admin.download import open_read_only
from gradientmail_core.session.runtime.borrowed_mailbox import resolve_mailbox
from gradientmail_core.session.runtime.environment_variables import read_switch
from gradientmail_core.session.trainings.command_history import LATEST, read_visits
from gradientmail_core.session.trainings.command_line import describe_command, read_command
from gradientmail_core.session.trainings.same_training import compare_values
from gradientmail_core.session.trainings.start import read_start
from gradientmail_core.session.trainings.training_log import open_log
from gradientmail_core.utils.launch_environment import CONTINUE_PREVIOUS, RESUME

Request: TypeAlias = Callable[[Host], Coroutine[object, None, bool]]
"""An async function that uses a node's mailbox, and answers yes or no."""


class Once:
    """A named task that only one machine of a run carries out, such as an upload.

    A machine takes the task by creating an object in the mailbox. Each method is a :data:`Request`.
    """

    def __init__(self, name: str) -> None:
        self.key = f"{JOB}once/{digest(name)}"

    async def take(self, host: Host) -> bool:
        """Try to claim the task. Return True for the one caller that gets it, and False for all others."""
        result = await create_once(host.mailbox, host.clock, self.key, secrets.token_hex().encode())
        if is_taken := isinstance(result, Created):
            report(has_task=True)  # so that the launcher waits for this script
        return is_taken

    async def is_taken(self, host: Host) -> bool:
        """Return whether any machine has claimed the task."""
        return await bounded_get(host.mailbox, self.key, 1024) is not None

    async def give_back(self, host: Host) -> bool:
        """Delete the claim after the task has failed, so that the next caller can take it. Always returns True."""
        await host.mailbox.delete(self.key)
        return True


def ask(request: Request, mailbox: str | os.PathLike[str] | Mailbox, secret: str | os.PathLike[str] | None) -> bool:
    """Open a run's mailbox without joining the run, make one request, and return its answer."""
    with open_read_only(resolve_mailbox(mailbox, must_exist=True), "reader", secret=secret) as (loop, host):
        return loop.run(request(host))


def is_first(
    task: str, *, mailbox: str | os.PathLike[str] | Mailbox | None, secret: str | os.PathLike[str] | None = None
) -> bool:
    """Return True for the first process of any machine that asks about ``task``, and False for all later calls.

        if is_first("upload", mailbox=session.mailbox_url):
            model.push_to_hub("my-model")

    Each training has its own tasks. A call counts for the script's latest training, or else for its first.

    ``secret`` is that of the run, by default ``GRADIENTMAIL_SECRET``. A script that trains alone has an empty
    ``mailbox``, or None, and the answer is then always True.
    """
    if not mailbox:
        return True
    visits = read_visits(LATEST)
    scope = visits[-1].record.training if visits else _name_upcoming(mailbox, secret)
    return ask(Once(f"{task} in {scope}").take, mailbox, secret)


def _name_upcoming(mailbox: str | os.PathLike[str] | Mailbox, secret: str | os.PathLike[str] | None) -> str:
    """Return a name for the training that this command has yet to join, on which its machines agree.

    Its model and data aren't known yet, so only the code and the options say whether it continues a stored one.
    """
    start = read_start()
    if start.seeds:
        return start.seeds
    command = describe_command(read_command())
    resumes, continues = (read_switch(name, os.environ) for name in (RESUME, CONTINUE_PREVIOUS))
    with open_log(mailbox, secret, False, LEASE_TIMEOUT) as log:
        trainings = list(dict.fromkeys(record.training for record in log.history))
        for record in reversed(log.records if resumes else log.records[-1:]):
            progress = log.find_progress(record.training)
            other = (record.identity.evidence or Evidence()).command
            is_equal = not compare_values({**command.code, **command.options}, {**other.code, **other.options})
            may_continue = continues or (is_equal and (resumes or progress.state == "lost"))
            if progress.is_active or (may_continue and progress.state != "empty"):
                return f"number {trainings.index(record.training)}"
        return f"number {len(trainings)}"
