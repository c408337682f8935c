"""Checks that a node's settings allow a job, and that its script has the same job as the run."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.errors import ConfigurationError, MailboxUnsupported, RunMismatch
from gradientmail_core.events import Event, FragmentAligned, WorkRepeated, suggest_url
from gradientmail_core.membership.roles import Role
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.protocol.job_records import Job

STORED_MODE: Final = "The run in this mailbox has split_work=False, so each machine makes all steps."
"""The notice for a machine that would share a job by default, and follows the stored run instead."""


def check_split_work(host: Host, run: Run, role: Role) -> None:
    """Check that this node and the run agree on ``split_work``, and that the store supports it.

    Raises:
        RunMismatch: Only one of the two shares a job. A syncer, which doesn't train, may have either setting.
        MailboxUnsupported: The run shares a job, and the store has no conditional writes.
    """
    url = host.mailbox.url
    if role != "syncer" and run.splits_work != host.splits_work:
        raise RunMismatch(
            f"split_work is {host.splits_work} here, and {run.splits_work} in the run at {url}.",
            f"Pass split_work={run.splits_work}, like the run's other nodes. For a new run, use another mailbox.",
        )
    if run.splits_work and run.manifest.create_guarantee == "none":
        raise MailboxUnsupported(
            f"split_work needs a store with conditional writes, and {url} has none.",
            "Use another store (check it with gradientmail doctor), or pass split_work=False.",
        )


def check_continues(run_job: Job, job: Job, url: str, *, is_trained: bool) -> None:
    """Check that this script's ``job`` may replace the run's: it only adds steps, and no node trains the old one.

    Args:
        run_job: The job that the run has stored.
        url: The mailbox, for the error message.
        is_trained: Whether another node is working on ``run_job`` now.

    Raises:
        RunMismatch: The job may not replace the run's.
    """
    is_longer = job.steps > run_job.steps and replace(job, steps=run_job.steps) == run_job
    if not is_longer or is_trained:
        raise RunMismatch(
            f"This script trains {job}, but the run at {url} shares {run_job}.",
            "Use the same data, length of training and samples in a step on every machine."
            f" For a new run, use another mailbox, for example {suggest_url(url)}.",
        )


def find_obstacle(
    algorithm: DiLoCo | FactoredGossip, role: str, syncer: str | None, ranks: int | None = None
) -> ConfigurationError | None:
    """Return the error for the first of these settings that a shared job can't have; None if it can have all."""
    remedy = "Leave {} out, or pass split_work=False (--no-split-work for `gradientmail run`)."
    if not isinstance(algorithm, DiLoCo):
        return ConfigurationError(
            "split_work needs commits that say which steps are done, and gossip has none.", remedy.format("gossip")
        )
    for name, value in (("global_batch_size", algorithm.global_batch_size), ("ranks", ranks)):
        if value is not None:
            return ConfigurationError(
                f"split_work and {name} both divide the data among the nodes.", remedy.format(name)
            )
    if role == "either":
        return ConfigurationError(
            "With role='either', a node may pause while the others wait for its share of the job.",
            remedy.format("role"),
        )
    if syncer is not None:
        return ConfigurationError(
            "split_work needs conditional writes, and a run with a syncer makes none.", remedy.format("syncer")
        )
    return None


def choose_splitting(asked: bool | None, obstacle: ConfigurationError | None, tell: Callable[[str], None]) -> bool:
    """Return whether the nodes share a job: as the user has ``asked``, or else whenever there is no ``obstacle``.

    Raises the ``obstacle`` if the user has asked for a job. If it decides instead, ``tell`` gets the reason.
    """
    if obstacle is None or asked is False:
        return asked is not False
    if asked:
        raise obstacle
    tell(f"{obstacle.cause} So each machine makes all steps, as with split_work=False.")
    return False


class SplitWorkHint:
    """Suggests ``split_work`` once to a ``Session`` that leaves it out, when several nodes repeat each other's work.

    Attributes:
        is_due: Whether the nodes may be repeating each other's work, and the user hasn't been told yet.
    """

    def __init__(self, *, is_due: bool) -> None:
        self.is_due = is_due

    def check(self, event: Event) -> WorkRepeated | None:
        """Return the warning to emit if it is still due and ``event`` is a merge of several nodes; else None."""
        if not (self.is_due and isinstance(event, FragmentAligned) and event.participants > 1):
            return None
        self.is_due = False
        return WorkRepeated(event.participants)
