"""Finds and reads the kept model that a user asks for, by its step or as the best one."""

from collections.abc import Sequence
from dataclasses import dataclass

from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.inspect.status_data import count_job_steps
from gradientmail_core.membership.lost_objects import MIN_FAILED_READS
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import FoundRun
from gradientmail_core.node.ledger.job_ledger import intersect
from gradientmail_core.node.rounds.commit_reader import VersionSource, load_version
from gradientmail_core.protocol.commit_log import CommittedRound, find_latest_commit, read_round
from gradientmail_core.protocol.decision_log import find_best, read_decisions
from gradientmail_core.protocol.job_records import Assignment, find_newer_assignment
from gradientmail_core.protocol.kept_records import read_kept_list
from gradientmail_core.protocol.parallel_transfers import transfer_each
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils.polling import PAID


@dataclass(frozen=True, slots=True)
class StoredModel:
    """Refers to one merged model of a job in its mailbox, and downloads it on request.

    Attributes:
        host: Gives access to the mailbox.
        found: The run that the model belongs to.
        step: The job's step of the model.
        versions: The version of each fragment in the model.
    """

    host: Host
    found: FoundRun
    step: int
    versions: tuple[int, ...]

    async def read(self, layout: FragmentLayout) -> FlatArray:
        """Download one fragment's parameters. Raises :class:`RunMismatch` if several attempts fail."""
        source = VersionSource(self.host.mailbox, self.host.clock, self.found.manifest, layout)
        reason = ""
        for _ in range(MIN_FAILED_READS):
            values = await load_version(source, self.versions[layout.fragment])
            if not isinstance(values, Rejected):
                return values
            reason = values.reason
            await self.host.clock.sleep(PAID.floor)
        raise self._make_read_error(f"fragment {layout.fragment}: {reason}")

    async def download(self) -> tuple[list[FlatArray], int, int]:
        """Download the whole model.

        Returns:
            The parameters of each fragment, the model's step, and the number of steps of its whole job.
        """
        parameters = await transfer_each(self.found.layouts, self.read)
        assignment = await self.read_assignment()
        return parameters, self.step, assignment.job.steps

    async def read_assignment(self) -> Assignment:
        """Download the newest record of the run's job and its steps. Raises :class:`RunMismatch` if there is none."""
        _, assignment = await find_newer_assignment(self.host.mailbox, self.found.manifest.run, 0)
        if assignment is None:
            raise self._make_read_error("its job is missing")
        return assignment

    async def read_merged_steps(self) -> StepSet:
        """Return the job's steps that all fragments of this model contain, according to their commit records.

        Raises:
            RunMismatch: One of these records is missing.
        """

        async def read(fragment: int) -> StepSet:
            version = self.versions[fragment]
            if not version:
                return NO_STEPS
            round = version * len(self.versions) + fragment
            commit = await read_round(self.host.mailbox, self.found.manifest.run, round)
            if not isinstance(commit, CommittedRound):
                raise self._make_read_error(f"the commit of round {round} is missing")
            return commit.record.job_steps or NO_STEPS

        return intersect(await transfer_each(range(len(self.versions)), read))

    def _make_read_error(self, reason: str) -> RunMismatch:
        """Return the error which says that this model can't be read from the mailbox, and why."""
        return RunMismatch(
            f"The model of step {self.step} at {self.host.mailbox.url} can't be read ({reason}).",
            "If the run is training, it may have replaced that model, or still upload its initial one. "
            "Try again, with a step that gradientmail status lists.",
        )


def check_choice(step: object, best: bool) -> None:
    """Check the user's choice of a model: by its ``step``, as the ``best`` one, or neither.

    Raises:
        ConfigurationError: Both are given, or ``step`` isn't an integer of at least 0.
    """
    if step is not None and (type(step) is not int or step < 0):
        raise ConfigurationError(f"The step is {step!r}.", "Use a whole number that gradientmail status lists.")
    if step is not None and best:
        raise ConfigurationError("Both a step and the best model are asked for.", "Choose one of them.")


async def find_stored_model(stages: Sequence[tuple[Host, FoundRun]], step: int | None) -> StoredModel:
    """Find a job's model of a given step, or its best model, without downloading the parameters.

    Args:
        stages: The runs to search, each with the host that reads it. The first one that has the model counts.
        step: The step of a kept model or of the newest one. None asks for the best model.

    Raises:
        RunMismatch: No run has the model. If a step was asked for, the message lists the available ones.
    """
    url = stages[-1][0].mailbox.url
    available_steps = set[int]()
    if not any(found.manifest.splits_work for _, found in stages):
        raise RunMismatch(
            f"The run at {url} keeps only its newest model: others need split_work.",
            "Export the newest model, or resume from a local checkpoint with another mailbox.",
        )
    for host, found in stages:
        best = find_best((await read_decisions(host.mailbox, found.manifest.run)).curve) if step is None else []
        kept = await read_kept_list(host.mailbox, found.manifest)
        if best:
            model = kept.find(best[0].model)
        else:
            model = next((candidate for candidate in kept.lasting if candidate.step == step), None)
        if model is not None:
            return StoredModel(host, found, model.step, model.versions)
        newest = await find_newest_model(host, found) if step is not None else None
        if newest is not None:
            if newest.step == step:
                return newest
            available_steps |= {newest.step, *(candidate.step for candidate in kept.lasting)}
    if step is None:
        raise RunMismatch(
            f"The run at {url} has no best model: nothing was evaluated yet, or no metric ranks the evaluations.",
            "Set metric_for_best_model or ModelCheckpoint(monitor=...), or choose a step from gradientmail status.",
        )
    raise RunMismatch(
        f"The run at {url} keeps no model of step {step}.",
        f"Choose one of these steps: {', '.join(map(str, sorted(available_steps)))}."
        if available_steps
        else "Let it train first.",
    )


async def find_final_model(host: Host, found: FoundRun) -> StoredModel | None:
    """Return the kept model with which a job ended when it was stopped early. Later commits don't count.

    Returns None if the run is no job, wasn't stopped early, or keeps no model of that step.
    """
    if not found.manifest.splits_work:
        return None
    final = (await read_decisions(host.mailbox, found.manifest.run)).final_model
    model = None if final is None else (await read_kept_list(host.mailbox, found.manifest)).find(final)
    return None if model is None else StoredModel(host, found, model.step, model.versions)


async def find_newest_model(host: Host, found: FoundRun) -> StoredModel | None:
    """Return the model that consists of each fragment's newest commit; None if the run has no job yet."""
    run = found.manifest.run
    count = len(found.layouts)
    commits = await transfer_each(range(count), lambda number: find_latest_commit(host.mailbox, run, number, count, 0))
    job = await count_job_steps(host, found.manifest, (commit.record if commit else None for commit in commits))
    versions = tuple(commit.record.round // count if commit else 0 for commit in commits)
    return None if job is None else StoredModel(host, found, job[0], versions)
