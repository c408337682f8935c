"""Runs checks on a store and sums up whether it suits a run, for ``gradientmail doctor``.

The checks themselves are in :mod:`gradientmail_core.mailbox.store_checks`.
"""

import random
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Literal, TypeAlias, assert_never

from gradientmail_core.clock import Clock, DeadlineExceeded
from gradientmail_core.errors import MailboxError
from gradientmail_core.events import StoreStalled
from gradientmail_core.mailbox.base import CreateGuarantee, Mailbox
from gradientmail_core.mailbox.retries_and_timeouts import CONNECT_SECONDS, RetryingMailbox, RetryPolicy
from gradientmail_core.mailbox.store_info import SupportsStoreInfo

Grade: TypeAlias = Literal["ok", "warning", "failed", "unknown"]
Verdict: TypeAlias = Literal["suitable", "limited", "unsuitable"]
"""Whether every run works on a store, only runs with some settings, or none."""

CHECK_TIMEOUT_SECONDS = 120.0
CLEANUP_TIMEOUT_SECONDS = 60.0
DOCTOR_PREFIX = "doctor/"
_RETRY_POLICY = RetryPolicy(report_after=0.0, connect_timeout=CONNECT_SECONDS)


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check and what to do about it.

    The names in ``figures`` end with their unit. ``can_write`` is False if the store can't be written at all.
    """

    check: str
    grade: Grade
    observation: str
    remedy: str = ""
    figures: Mapping[str, float] = field(default_factory=dict)
    create_guarantee: CreateGuarantee | None = None
    can_write: bool = True


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """All findings about the store at ``url``."""

    url: str
    findings: tuple[Finding, ...]

    @property
    def create_guarantee(self) -> CreateGuarantee | None:
        """The measured guarantee of ``create``, or None if it could not be measured."""
        guarantees = (finding.create_guarantee for finding in self.findings)
        return next((guarantee for guarantee in guarantees if guarantee is not None), None)

    @property
    def verdict(self) -> Verdict:
        """The conclusion from all findings."""
        if any(finding.grade == "failed" for finding in self.findings):
            return "unsuitable"
        return "suitable" if self.create_guarantee == "atomic" else "limited"

    def as_json(self) -> dict[str, object]:
        """All fields as plain types."""
        return {
            "url": self.url,
            "verdict": self.verdict,
            "create_guarantee": self.create_guarantee,
            "findings": [asdict(finding) for finding in self.findings],
        }


@dataclass(frozen=True, slots=True)
class CheckContext:
    """What a check works with.

    Attributes:
        mailboxes: Several mailboxes at the same place, each with its own connections.
        info_source: The mailbox that reports the store's clock and settings, if it can.
        prefix: A prefix for the checks' objects, which are deleted afterwards.
        clock: Measures durations.
        body_bytes: Size of a large object.
        races: How often to test concurrent creates.
        report_progress: Receives a short text about the current step.
    """

    mailboxes: tuple[Mailbox, ...]
    info_source: SupportsStoreInfo | None
    prefix: str
    clock: Clock
    body_bytes: int
    races: int
    report_progress: Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Check:
    """One check. If an ``essential`` one fails, the others are skipped."""

    name: str
    run: Callable[[CheckContext], Awaitable[Finding]]
    essential: bool = False


async def run_checks(
    mailboxes: Sequence[Mailbox],
    clock: Clock,
    checks: Sequence[Check],
    *,
    body_bytes: int,
    races: int,
    report_progress: Callable[[str], None] = lambda text: None,
    report_finding: Callable[[Finding], None] = lambda finding: None,
) -> Diagnosis:
    """Run ``checks`` in order and delete their objects.

    ``mailboxes`` lead to the same place over separate connections. Faults of the store become findings, and each check
    ends after :data:`CHECK_TIMEOUT_SECONDS`.
    """
    context = CheckContext(
        mailboxes=tuple(mailboxes),
        info_source=mailboxes[0] if isinstance(mailboxes[0], SupportsStoreInfo) else None,
        prefix=f"{DOCTOR_PREFIX}{secrets.token_hex(8)}",
        clock=clock,
        body_bytes=body_bytes,
        races=races,
        report_progress=report_progress,
    )
    findings: list[Finding] = []
    try:
        for check in checks:
            report_progress(check.name)
            findings.append(await _run_check(check, context))
            report_finding(findings[-1])
            if check.essential and findings[-1].grade == "failed":
                break
    finally:
        cleanup_problem = None
        if all(finding.can_write for finding in findings):
            report_progress("cleaning up")
            cleanup_problem = await _clean_up(context)
    if cleanup_problem is not None:
        findings.append(cleanup_problem)
        report_finding(cleanup_problem)
    return Diagnosis(mailboxes[0].url, tuple(findings))


def _add_retries(mailbox: Mailbox, clock: Clock, emit: Callable[[StoreStalled], None]) -> Mailbox:
    return RetryingMailbox(mailbox, clock, random.Random(), emit, _RETRY_POLICY)


async def _run_check(check: Check, context: CheckContext) -> Finding:
    stalls: list[StoreStalled] = []
    mailboxes = tuple(_add_retries(mailbox, context.clock, stalls.append) for mailbox in context.mailboxes)
    try:
        return await context.clock.within(CHECK_TIMEOUT_SECONDS, check.run(replace(context, mailboxes=mailboxes)))
    except DeadlineExceeded:
        cause = f" Last error: {stalls[-1].reason}" if stalls else ""
        observation = f"Not finished after {CHECK_TIMEOUT_SECONDS:.0f} s.{cause}"
        return Finding(check.name, "failed", observation, "Check the endpoint, the network and the store's load.")
    except MailboxError as error:
        return Finding(check.name, "failed", error.cause, error.remedy)


async def _clean_up(context: CheckContext) -> Finding | None:
    """Delete all objects of the checks. Returns a finding if that fails."""
    mailbox = _add_retries(context.mailboxes[0], context.clock, lambda event: None)

    async def delete_objects() -> None:
        for key in [entry.key async for entry in mailbox.list(f"{context.prefix}/")]:
            await mailbox.delete(key)

    try:
        await context.clock.within(CLEANUP_TIMEOUT_SECONDS, delete_objects())
        return None
    except (MailboxError, DeadlineExceeded):
        observation = f"Some objects below {context.prefix}/ could not be deleted."
        return Finding("cleaning up", "warning", observation, "Delete them. They don't affect a run.")


def explain_verdict(diagnosis: Diagnosis) -> str:
    """What the verdict means for a run, in a sentence or two."""
    match diagnosis.verdict:
        case "suitable":
            return "Every run works here."
        case "unsuitable":
            return "A run would fail or lose work here."
        case "limited":
            pass
        case verdict:
            assert_never(verdict)
    match diagnosis.create_guarantee:
        case "racy":
            return (
                "Two simultaneous creates of one object can both succeed. So one node aggregates for all others, and "
                "if it fails, another takes over only after the lease timeout."
            )
        case "none":
            return "Creates can overwrite existing objects. So a run works only with syncer=NAME on every node."
        case _:
            return "It is unknown whether simultaneous creates work."
