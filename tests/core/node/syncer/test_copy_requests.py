"""A node that joins a job gets new copies, unless waiting for them would hold it up."""

import asyncio

import pytest

from gradientmail_core.events import CommitSkipped
from gradientmail_core.node.aggregator.full_copy_upload import FullCopies
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.keys import commit_key
from tests.core.node.large_runs import BANDWIDTH, PARAMETERS, TENSORS, LargeRun, list_events
from tests.simulator.virtual_time import run_virtually


def join_late(killed, differs=range(TENSORS)):
    """Return a joiner's bytes for each parameter, and the seconds in which it didn't download."""

    async def main(loop):
        run = LargeRun(loop, sync_every=12, delta_codec="INT2", commit_codec="auto")
        nodes = [run.start(name, job=Job(10**4), min_nodes=2) for name in "ab"]
        while await run.shared.get(commit_key(4 * 10, 0)) is None:
            await asyncio.sleep(1)
        await asyncio.gather(*(node.kill() for node in nodes[:killed]))
        started_at = loop.time()
        late = run.start("c", job=Job(10**4), differs=differs)
        while late.started_at is None:
            await asyncio.sleep(0.1)
        size = late.mailbox.traffic.bytes_down
        assert not list_events(late, CommitSkipped) and not await run.shared.list_all("live/wanted/")
        await asyncio.gather(*(node.kill() for node in (*nodes, late)))
        return size / PARAMETERS, loop.time() - started_at - size / BANDWIDTH

    return run_virtually(main)


@pytest.mark.parametrize("killed", [0, 1])
def test_joiner_downloads_at_most_six_bytes_a_parameter(killed):
    assert 4 < join_late(killed)[0] <= 6


def test_early_joiner_with_the_initial_model_loads_only_changes():
    size, waited = join_late(0, differs=())
    assert size < 4 and waited < 5


def test_joiner_hardly_waits_for_crashed_nodes():
    size, waited = join_late(2)
    assert size > 6 and waited < 20


def test_joiner_does_without_copies_that_do_not_come(monkeypatch):
    monkeypatch.setattr(FullCopies, "_is_asked", lambda copies: False)
    size, waited = join_late(0)
    assert size > 6 and waited < 45
