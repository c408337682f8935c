"""Reading a run from its store, and finding forks."""

from dataclasses import replace

import pytest

from gradientmail_core.membership.run import Host, Run
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.protocol.keys import MANIFEST, commit_key
from gradientmail_core.protocol.records import digest
from tests.core.membership.parts import Place, commit_next_round, create_test_run, make_latest_commit, make_next_record
from tests.simulator.node import ToyModel
from tests.simulator.stored_run import find_broken_links, read_commit_log, read_manifest
from tests.simulator.tests.committed_parameters import read_committed_parameters
from tests.simulator.virtual_time import VirtualLoop


@pytest.fixture
def host(place: Place) -> Host:
    """The node that commits."""
    return place.host()


@pytest.fixture
def run(loop: VirtualLoop, host: Host) -> Run:
    """A new run."""
    return loop.run_until_complete(create_test_run(host, model=ToyModel(fill=0.5)))


@pytest.fixture
def head(loop: VirtualLoop, host: Host, run: Run) -> LatestCommit:
    """The third commit of fragment 0; fragment 1 has one."""

    async def committing() -> LatestCommit:
        head = make_latest_commit(run)
        for fill in (1.0, 2.0, 3.0):
            head = await commit_next_round(host, run, head, fill)
        await commit_next_round(host, run, make_latest_commit(run, 1), 9.0)
        return head

    return loop.run_until_complete(committing())


async def test_commit_log_is_sorted(place: Place, run: Run, head: LatestCommit) -> None:
    assert [record.round for record in await read_commit_log(place.mailbox)] == [2, 3, 4, 6]
    assert await read_manifest(place.mailbox) == (run.manifest, run.digest)


async def test_first_valid_slot_counts(place: Place, run: Run, head: LatestCommit) -> None:
    record = make_next_record(head, run)
    await place.mailbox.put(commit_key(8, 0), b"garbage")
    await place.mailbox.put(commit_key(8, 1), record.encode())
    await place.mailbox.put(commit_key(8, 2), replace(record, nonce="ff").encode())
    assert (await read_commit_log(place.mailbox))[-1] == record
    assert await find_broken_links(place.mailbox) == []


async def test_linked_records_are_no_fork(place: Place, head: LatestCommit) -> None:
    assert await find_broken_links(place.mailbox) == []


async def test_record_with_another_base_is_a_fork(place: Place, host: Host, run: Run, head: LatestCommit) -> None:
    await commit_next_round(host, run, replace(head, digest="0" * 64), 4.0)
    assert await find_broken_links(place.mailbox) == [8]


async def test_rewritten_record_is_a_fork(place: Place, head: LatestCommit) -> None:
    (record,) = [record for record in await read_commit_log(place.mailbox) if record.round == 4]
    await place.mailbox.put(commit_key(4, 0), replace(record, nonce="ff").encode())
    assert await find_broken_links(place.mailbox) == [6]


@pytest.mark.parametrize(("lost", "forks"), [(2, [4]), (4, [6]), (6, [])])
async def test_missing_record_is_a_fork(place: Place, head: LatestCommit, lost: int, forks: list[int]) -> None:
    await place.mailbox.delete(commit_key(lost, 0))
    assert await find_broken_links(place.mailbox) == forks


async def test_another_manifest_is_a_fork(place: Place, run: Run, head: LatestCommit) -> None:
    body = replace(run.manifest, nonce="ff").encode()
    await place.mailbox.put(MANIFEST, body)
    assert await find_broken_links(place.mailbox) == [2, 3] and digest(body) != run.digest


async def test_latest_parameters_are_read(place: Place, run: Run, head: LatestCommit) -> None:
    found = await read_committed_parameters(place.mailbox)
    assert sorted(found) == [f"block.{number}.weight" for number in range(8)]
    fragment = {piece.key: layout.fragment for layout in run.layouts for piece in layout.pieces}
    assert all((values == (3.0, 9.0)[fragment[name]]).all() for name, values in found.items())


async def test_initial_parameters_are_read(place: Place) -> None:
    await create_test_run(place.host(), model=ToyModel(fill=0.5))
    assert all((values == 0.5).all() for values in (await read_committed_parameters(place.mailbox)).values())


async def test_missing_run_is_an_error(place: Place) -> None:
    with pytest.raises(AssertionError, match="no manifest"):
        await read_commit_log(place.mailbox)


async def test_missing_payload_is_an_error(place: Place, head: LatestCommit) -> None:
    section = head.section("parameters")
    assert section is not None
    await place.mailbox.delete(section.key)
    with pytest.raises(AssertionError, match="missing"):
        await read_committed_parameters(place.mailbox)
