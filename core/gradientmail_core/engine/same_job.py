"""Refuses a node whose script has another job than the run: other data, length or batch size, or no ``split_work``."""

from dataclasses import replace

from gradientmail_core.engine.roles import Role
from gradientmail_core.engine.run import Host, Run
from gradientmail_core.errors import MailboxUnsupported, RunMismatch
from gradientmail_core.events import suggest_url
from gradientmail_core.protocol.job_records import Job


def check_split_work(host: Host, run: Run, role: Role) -> None:
    """Raise unless this node and the run agree on whether they share a job, and the store allows it."""
    url = host.mailbox.url
    if role != "syncer" and run.splits_work != host.splits_work:
        raise RunMismatch(
            f"split_work is {host.splits_work} here, and {run.splits_work} in the run at {url}.",
            "Use the same value on every node. For a new run, use another mailbox.",
        )
    if run.splits_work and run.manifest.create_guarantee == "none":
        raise MailboxUnsupported(
            f"split_work needs a store with conditional writes, and {url} has none.",
            "Use another store (check it with gradientmail doctor), or leave split_work out.",
        )


def check_continues(found: Job, job: Job, url: str, *, is_trained: bool) -> None:
    """Raise :class:`RunMismatch` unless ``job`` is the ``found`` one with more steps, and no node trains that now."""
    is_longer = job.steps > found.steps and replace(job, steps=found.steps) == found
    if not is_longer or is_trained:
        raise RunMismatch(
            f"This script trains {job}, but the run at {url} shares {found}.",
            "Use the same data, length of training and total batch size (with all GPUs and accumulation) on every "
            f"machine. For a new run, use another mailbox, for example {suggest_url(url)}.",
        )
