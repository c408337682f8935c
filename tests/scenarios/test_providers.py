"""The mailbox's contract, ``doctor`` and a training of two nodes, against a stand-in for each provider."""

import asyncio
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import pytest

from gradientmail_core import Session, open_mailbox
from gradientmail_core.mailbox import ListBeforeReadMailbox, RetryingMailbox, RetryPolicy, SingleWriterMailbox
from gradientmail_core.tools.cli.doctor import check_store
from gradientmail_core.utils.clock import SystemClock
from tests.core.mailbox import contract
from tests.core.mailbox.objectstore.scripted import scripted
from tests.core.mailbox.providers import BUCKET, PROFILES, Bucket, write_google_account
from tests.scenarios.test_object_stores import SETTINGS, STEPS, TrainingResult, check_nothing_was_lost
from tests.simulator.node import ToyModel

QUICK = RetryPolicy(first_wait=0.005, max_wait=0.02, retries_per_second=10_000.0)
QUICK_SCENARIOS = (contract.written_objects_can_be_read, contract.create_has_one_winner)
NEED_CONDITIONS = (
    contract.concurrent_creates_have_one_winner,
    contract.creates_with_lost_responses,
    contract.probe_finds_atomic_creates,
)


@pytest.fixture
def start(monkeypatch, tmp_path) -> Iterator:
    """Starts a stand-in and returns the URL of a mailbox on it. Nothing names the bucket's region."""
    for name in ("AWS_REGION", "AWS_DEFAULT_REGION", "GOOGLE_APPLICATION_CREDENTIALS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    with ExitStack() as stack:

        def start(name, speed=1.0):
            profile = replace(PROFILES[name], key_seconds=PROFILES[name].key_seconds / speed)
            endpoint = stack.enter_context(scripted(Bucket(profile)))
            if name == "google":
                monkeypatch.setenv("GRADIENTMAIL_ALLOW_PUBLIC", "1")  # that check would leave the stand-in
                monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT", str(write_google_account(tmp_path / "key", endpoint.url)))
                return f"gs://{BUCKET}/run"
            return f"s3://{BUCKET}/run?endpoint_url={endpoint.url}{profile.namespace}"

        yield start


@pytest.mark.parametrize("name", PROFILES)
@pytest.mark.parametrize(
    "scenario",
    [pytest.param(each, marks=[] if each in QUICK_SCENARIOS else [pytest.mark.soak]) for each in contract.SCENARIOS],
    ids=lambda scenario: scenario.__name__,
)
def test_contract(name, scenario, start):
    profile, url = PROFILES[name], start(name, speed=50)
    if not profile.has_conditions and scenario in NEED_CONDITIONS:
        pytest.skip("only one node creates objects on such a store")

    def open_as_a_run_does():
        mailbox = RetryingMailbox(open_mailbox(url), SystemClock(), random.Random(0), policy=QUICK)
        if profile.miss_seconds:
            return ListBeforeReadMailbox(mailbox)
        return mailbox if profile.has_conditions else SingleWriterMailbox(mailbox)

    asyncio.run(scenario(open_as_a_run_does))


@pytest.mark.soak
@pytest.mark.parametrize("name", [name for name in PROFILES if name != "google"])
def test_verdict_of_doctor(name, start):
    """Without Google, whose clock is read at its real address."""
    assert check_store(start(name), mebibytes=1) == (0 if PROFILES[name].has_conditions else 3)


@pytest.mark.soak
@pytest.mark.parametrize("name", PROFILES)
def test_two_nodes_lose_nothing(name, start):
    url, syncer = start(name), None if PROFILES[name].has_conditions else "a"

    def train(node):
        model, events = ToyModel(), []
        options = {"node": node, "syncer": syncer, "min_nodes": 2, "callbacks": [events.append]}
        with Session(model, mailbox=url, algorithm=SETTINGS, **options) as session:
            for _ in range(STEPS):
                model._flat -= 1e-3
                session.step(8)
        return TrainingResult(model._flat.copy(), STEPS, events)

    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(train, "ab"))
    check_nothing_was_lost(results, url, SETTINGS.sync_every // 2)
    assert (results[0].values == results[1].values).all()
