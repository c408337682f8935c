import asyncio
import json
from collections.abc import AsyncIterator

import pytest

from gradientmail_core.errors import MailboxDenied, MailboxUnavailable
from gradientmail_core.mailbox import CreateOutcome, Entry, Mailbox, MemoryMailbox
from gradientmail_core.mailbox.base import Body
from gradientmail_core.mailbox.doctor_checks import (
    CHECKS,
    DOCTOR_PREFIX,
    Check,
    CheckContext,
    Diagnosis,
    Finding,
    explain_verdict,
    run_checks,
)
from gradientmail_core.mailbox.store_info import StoreInfo
from tests.core.mailbox.defective import NegativeCacheStore, OverwritingStore, RacyStore, UnconditionalStore
from tests.simulator.virtual_time import VirtualClock, VirtualLoop
from tests.virtual import in_virtual_time


@in_virtual_time
async def diagnose_with(loop: VirtualLoop, mailbox: Mailbox, *checks: Check) -> tuple[Diagnosis, list[str]]:
    steps: list[str] = []
    diagnosis = await run_checks(
        [mailbox], VirtualClock(loop), checks, body_bytes=10, races=1, report_progress=steps.append
    )
    return diagnosis, steps


async def succeed(context: CheckContext) -> Finding:
    await context.mailboxes[0].put(f"{context.prefix}/left", b"x")
    return Finding("good", "ok", "text", create_guarantee="atomic")


async def fail(context: CheckContext) -> Finding:
    return Finding("bad", "failed", "text")


async def raise_denied(context: CheckContext) -> Finding:
    raise MailboxDenied("PUT a: refused (403).", "Ask for permission.")


async def read_forever(context: CheckContext) -> Finding:
    await context.mailboxes[0].get("a")
    raise AssertionError("the store doesn't respond")


class UnavailableStore(MemoryMailbox):
    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        raise MailboxUnavailable("GET a: 503.")


class DeleteRefusingStore(MemoryMailbox):
    async def delete(self, key: str) -> None:
        raise MailboxDenied("DELETE: refused (403).")


def test_test_objects_are_deleted() -> None:
    mailbox = MemoryMailbox()
    asyncio.run(mailbox.put("others/a", b""))
    diagnosis, steps = diagnose_with(mailbox, Check("good", succeed), Check("bad", fail))
    assert asyncio.run(keys(mailbox)) == ["others/a"]
    assert steps == ["good", "bad", "cleaning up"]
    assert (diagnosis.verdict, diagnosis.create_guarantee) == ("unsuitable", "atomic")


def test_failed_essential_check_skips_the_others() -> None:
    diagnosis, _ = diagnose_with(
        MemoryMailbox(), Check("refused", raise_denied, essential=True), Check("good", succeed)
    )
    (finding,) = diagnosis.findings
    assert (finding.grade, finding.observation) == ("failed", "PUT a: refused (403).")
    assert finding.remedy == "Ask for permission."


def test_check_without_response_fails() -> None:
    diagnosis, _ = diagnose_with(UnavailableStore(), Check("silent", read_forever))
    (finding,) = diagnosis.findings
    assert finding.grade == "failed" and "GET a: 503." in finding.observation


def test_failed_cleanup_is_reported() -> None:
    diagnosis, _ = diagnose_with(DeleteRefusingStore(), Check("good", succeed))
    assert diagnosis.findings[-1].check == "cleaning up"
    assert DOCTOR_PREFIX in diagnosis.findings[-1].observation


@pytest.mark.parametrize(
    ("findings", "verdict"),
    [
        ([Finding("a", "ok", "", create_guarantee="atomic")], "suitable"),
        ([Finding("a", "warning", "", create_guarantee="atomic"), Finding("b", "unknown", "")], "suitable"),
        ([Finding("a", "warning", "", create_guarantee="racy")], "limited"),
        ([Finding("a", "warning", "", create_guarantee="none")], "limited"),
        ([Finding("a", "ok", "")], "limited"),
        ([Finding("a", "ok", "", create_guarantee="atomic"), Finding("b", "failed", "")], "unsuitable"),
    ],
)
def test_verdicts(findings: list[Finding], verdict: str) -> None:
    diagnosis = Diagnosis("memory://x", tuple(findings))
    assert diagnosis.verdict == verdict
    assert explain_verdict(diagnosis).endswith(".")
    assert json.loads(json.dumps(diagnosis.as_json()))["verdict"] == verdict


async def keys(mailbox: Mailbox) -> list[str]:
    listing: AsyncIterator[Entry] = mailbox.list("")
    return [entry.key async for entry in listing]


class EmptyListingStore(MemoryMailbox):
    """Lists nothing."""

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        for entry in list[Entry]():
            yield entry


class ReadOnlyStore(MemoryMailbox):
    """Refuses to write."""

    async def put(self, key: str, body: Body) -> None:
        raise MailboxDenied("PUT: refused (403 AccessDenied).", "Ask for permission.")


class UnreachableStore(MemoryMailbox):
    """Never responds."""

    async def put(self, key: str, body: Body) -> None:
        raise MailboxUnavailable("PUT: connection refused.")

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        raise MailboxUnavailable("LIST: connection refused.")
        yield


class UndeletableStore(MemoryMailbox):
    """Deletes nothing."""

    async def delete(self, key: str) -> None:
        return


class CorruptingStore(MemoryMailbox):
    """Changes a byte of large objects."""

    async def put(self, key: str, body: Body) -> None:
        await super().put(key, bytes(body)[:-1] + b"?" if "/large/" in key else body)


class InformativeStore(MemoryMailbox):
    """Reports its clock and settings."""

    def __init__(self, info: StoreInfo) -> None:
        super().__init__()
        self.info = info

    async def read_store_info(self) -> StoreInfo:
        return self.info


@in_virtual_time
async def diagnose(loop: VirtualLoop, mailbox: MemoryMailbox) -> Diagnosis:
    clock = VirtualClock(loop)
    return await run_checks([mailbox, mailbox], clock, CHECKS, body_bytes=1000, races=2)


def test_good_store_is_suitable() -> None:
    diagnosis = diagnose(MemoryMailbox())
    assert diagnosis.verdict == "suitable"
    assert [finding.check for finding in diagnosis.findings] == [check.name for check in CHECKS]
    assert {finding.grade for finding in diagnosis.findings} == {"ok", "unknown"}


@pytest.mark.parametrize(
    ("mailbox", "check", "grade", "text"),
    [
        (ReadOnlyStore(), "permissions", "failed", "Can't write"),
        (OverwritingStore(), "create-once", "warning", "overwrote"),
        (RacyStore(), "create-once", "warning", "concurrent creates"),
        (NegativeCacheStore(), "read-after-write", "warning", "remembered them as missing"),
        (EmptyListingStore(), "list-after-write", "failed", "not listed"),
        (UndeletableStore(), "deletes", "warning", "still be read"),
        (CorruptingStore(), "throughput", "failed", "other bytes"),
        (InformativeStore(StoreInfo(clock_offset=-3000.0)), "clock", "warning", "3000 s behind"),
        (InformativeStore(StoreInfo(clock_offset=2.0)), "clock", "ok", "2 s ahead"),
        (
            InformativeStore(StoreInfo(expiration_rules=("rule 'x' deletes objects after 7 days",))),
            "rules",
            "failed",
            "after 7 days",
        ),
        (InformativeStore(StoreInfo(versioned=True, old_versions_expire=False)), "rules", "warning", "Versioning"),
        (InformativeStore(StoreInfo(versioned=True, old_versions_expire=True)), "rules", "ok", ""),
        (InformativeStore(StoreInfo(versioned=False, object_lock=True)), "rules", "warning", "Object lock"),
        (InformativeStore(StoreInfo(expiration_rules=(), uploads_expire=False)), "rules", "ok", "versioning is off"),
        (InformativeStore(StoreInfo()), "rules", "unknown", "doesn't report"),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, MemoryMailbox) else None,
)
def test_each_problem_is_found(mailbox: MemoryMailbox, check: str, grade: str, text: str) -> None:
    (finding,) = (finding for finding in diagnose(mailbox).findings if finding.check == check)
    assert finding.grade == grade and text in finding.observation
    assert finding.remedy or grade in ("ok", "unknown")


def test_unreachable_store_is_reported_once() -> None:
    (finding,) = diagnose(UnreachableStore()).findings
    assert finding.grade == "failed" and finding.observation.startswith("Could not connect to memory:")
    assert "network" in finding.remedy


def test_create_guarantees() -> None:
    assert [diagnose(mailbox).create_guarantee for mailbox in (MemoryMailbox(), RacyStore(), OverwritingStore())] == [
        "atomic",
        "racy",
        "none",
    ]


@pytest.mark.parametrize(
    ("url", "advice"),
    [("gs://mine/run", "buckets update gs://mine --clear-soft-delete"), ("az://mine/run", "Turn off soft delete")],
)
def test_soft_delete_is_named(url: str, advice: str) -> None:
    store = type("CloudStore", (MemoryMailbox,), {"url": url})()
    assert advice in diagnose(store).findings[-1].remedy


async def test_one_write_a_second_to_a_key_is_suitable(clock: VirtualClock) -> None:
    written_at: dict[str, float] = {}

    class LimitedStore(MemoryMailbox):
        """As R2 may be: a create that is refused counts as a write, too."""

        async def create(self, key: str, body: Body) -> CreateOutcome:
            await clock.sleep(0.1)
            if clock.now() < written_at.get(key, -1.0) + 1.0:
                raise MailboxUnavailable("429 TooManyRequests.")
            written_at[key] = clock.now()
            return await super().create(key, body)

    started_at = clock.now()
    diagnosis = await run_checks([LimitedStore()] * 4, clock, CHECKS, body_bytes=1000, races=5)
    assert diagnosis.verdict == "suitable" and clock.now() - started_at < 20


def test_store_that_refuses_conditions_is_limited() -> None:
    assert diagnose(UnconditionalStore()).verdict == "limited"
