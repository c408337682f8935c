"""The simulator finds a violation for each rule of the protocol that is broken on purpose.

The number of each mutation is the seed from which its search starts, so that the tests take seconds.
``python -m tests.scenarios.test_mutations`` prints how many seeds from 0 each one takes.
"""

import json
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import pytest

from gradientmail_core.algorithms.due_steps import first_due_after
from gradientmail_core.mailbox import Body, CreateOutcome, MemoryMailbox
from gradientmail_core.membership.membership import Membership
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.aggregator import aggregator, commit_builder, rejected_updates
from gradientmail_core.node.aggregator.aggregator import Aggregator
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.syncer import follower
from gradientmail_core.node.syncer.old_version_cleanup import GarbageCollector
from gradientmail_core.protocol import commit_log
from gradientmail_core.protocol.create_once import AlreadyExists, Created, CreateResult, create_once
from gradientmail_core.protocol.keys import HeartbeatKey, commit_key, parse_blob_round
from gradientmail_core.protocol.records import MAX_RECORD_BYTES
from tests.simulator.random_runs import RunResult, run_scenario
from tests.simulator.scenario import draw_scenario

MAX_SEEDS = 500
Mutation = Callable[[pytest.MonkeyPatch], None]


def overwrite_on_create(patch: pytest.MonkeyPatch) -> None:
    """If two nodes create a key, both succeed and the later body is kept."""
    create = MemoryMailbox.create

    async def overwriting(self: MemoryMailbox, key: str, body: Body) -> CreateOutcome:
        if key.startswith(("probe/", "live/heartbeats/")):  # which the library uses to check the store
            return await create(self, key, body)
        await self.put(key, body)
        return CreateOutcome.CREATED

    patch.setattr(MemoryMailbox, "create", overwriting)


def delete_old_records(patch: pytest.MonkeyPatch) -> None:
    """A version's record is deleted with its payloads."""
    obsolete = GarbageCollector._find_obsolete_parameters

    async def with_the_record(self: GarbageCollector, latest: LatestCommit) -> set[str]:
        round = (latest.version - 2) * self._run.fragment_count + latest.fragment
        return {*await obsolete(self, latest), *([commit_key(round, 0)] if latest.version > 2 else [])}

    patch.setattr(GarbageCollector, "_find_obsolete_parameters", with_the_record)
    patch.setattr(GarbageCollector, "_is_from_earlier_round", lambda self, key, latest: True)


def delete_payloads_by_round(patch: pytest.MonkeyPatch) -> None:
    """Payloads are deleted by their round's number, even those of other fragments."""
    obsolete = GarbageCollector._find_obsolete_parameters

    async def by_round(self: GarbageCollector, latest: LatestCommit) -> set[str]:
        newest_deleted = (latest.version - 2) * self._run.fragment_count + latest.fragment
        initial = {section.key for section in self._run.manifest.parameters}
        keys = [entry.key async for entry in self._host.mailbox.list("blobs/")]
        old = {key for key in keys if (parse_blob_round(key) or 0) <= newest_deleted and key not in initial}
        return old | await obsolete(self, latest)

    patch.setattr(GarbageCollector, "_find_obsolete_parameters", by_round)


def recognize_own_record_by_name(patch: pytest.MonkeyPatch) -> None:
    """A node takes a record for its own if it has the node's name, even if an earlier process wrote it."""

    async def by_name(mailbox: Any, clock: Any, key: str, body: bytes, limit: int = MAX_RECORD_BYTES) -> CreateResult:
        outcome = await create_once(mailbox, clock, key, body, limit)
        if isinstance(outcome, AlreadyExists) and _writer(outcome.body) == _writer(body):
            return Created()
        return outcome

    patch.setattr(commit_log, "create_once", by_name)


def _writer(body: bytes) -> object:
    try:
        record = json.loads(body)
    except ValueError:
        return body
    return record.get("node", body) if isinstance(record, dict) else body


def use_one_slot_only(patch: pytest.MonkeyPatch) -> None:
    """A round can only be committed in slot 0."""
    patch.setattr(commit_log, "MAX_SLOTS", 1)


def wait_instead_of_void_round(patch: pytest.MonkeyPatch) -> None:
    """A round without an accepted snapshot waits for one."""
    merged = Aggregator._merge

    async def something(self: Aggregator, gathering: Any) -> Any:
        while (result := await merged(self, gathering)) is None:
            await self._host.clock.sleep(1.0)
        return result

    patch.setattr(Aggregator, "_merge", something)


def catch_up_missed_cycles(patch: pytest.MonkeyPatch) -> None:
    """The next round is due one cycle after this one was, even if this one was late."""
    record = commit_builder.make_round_record

    def one_by_one(host: Any, run: Any, latest: Any, **rest: Any) -> Any:
        made = record(host, run, latest, **rest)
        due = first_due_after(made.step, latest.fragment, run.fragment_count, run.settings.sync_every)
        return replace(made, next_step=due)

    patch.setattr(aggregator, "make_round_record", one_by_one)


def take_unlisted_nodes_as_left(patch: pytest.MonkeyPatch) -> None:
    """A node whose heartbeat is missing from a listing counts as gone."""
    listed = RunView.update_from_listing

    def absent_left(self: RunView, keys: Any) -> None:
        keys = list(keys)
        seen = {key.node for key in keys if isinstance(key, HeartbeatKey)} | {self.host.node}
        known = self.nodes.known
        gone = {node: replace(key, state="x") for node, key in known.heartbeats.items() if node not in seen}
        self.nodes.known = replace(known, heartbeats={**known.heartbeats, **gone})
        listed(self, keys)

    patch.setattr(RunView, "update_from_listing", absent_left)


def merge_refused_snapshots(patch: pytest.MonkeyPatch) -> None:
    """Every snapshot with a trained step is merged."""
    reason = rejected_updates._find_refusal_reason

    def lenient(record: Any, payload: Any, node: str, latest: LatestCommit) -> Any:
        return reason(record, payload, node, latest) if record.steps == 0 else None

    patch.setattr(rejected_updates, "_find_refusal_reason", lenient)


def delete_payloads_while_nodes_join(patch: pytest.MonkeyPatch) -> None:
    """Payloads are deleted while a node loads them."""
    patch.setattr(Membership, "has_joining_node", lambda self: False)


def repeat_every_request(patch: pytest.MonkeyPatch) -> None:
    """A follower sends every request ten times."""
    ask = commit_log.read_round

    async def read_ten_times(mailbox: Any, run: str, round: int) -> Any:
        for _ in range(9):
            await ask(mailbox, run, round)
        return await ask(mailbox, run, round)

    patch.setattr(follower, "read_round", read_ten_times)


def keep_closed_rounds(patch: pytest.MonkeyPatch) -> None:
    """Snapshots and claims of committed rounds are not deleted."""
    patch.setattr(GarbageCollector, "_queue_closed_rounds", lambda self, fragment: None)


def keep_unrounded_results(patch: pytest.MonkeyPatch) -> None:
    """An aggregator continues from its exact results, and not from the rounded ones that it stores."""
    patch.setattr(commit_builder, "round_to_codec", lambda values, codec: None)


MUTATIONS: Mapping[Mutation, int] = {
    overwrite_on_create: 0,
    delete_old_records: 0,
    delete_payloads_by_round: 3,
    recognize_own_record_by_name: 0,
    use_one_slot_only: 13,
    wait_instead_of_void_round: 15,
    catch_up_missed_cycles: 0,
    take_unlisted_nodes_as_left: 0,
    merge_refused_snapshots: 6,
    delete_payloads_while_nodes_join: 95,
    repeat_every_request: 0,
    keep_closed_rounds: 0,
    keep_unrounded_results: 0,
}


SLOW = {
    delete_payloads_by_round,
    repeat_every_request,
    wait_instead_of_void_round,
    take_unlisted_nodes_as_left,
    recognize_own_record_by_name,
}


def search(mutation: Mutation, first: int, most: int) -> Iterator[RunResult]:
    """Run seeds with the mutation until one finds a violation."""
    with pytest.MonkeyPatch.context() as patch:
        mutation(patch)
        for seed in range(first, first + most):
            result = run_scenario(draw_scenario(seed))
            yield result
            if result.violations:
                return


@pytest.mark.parametrize(
    "mutation",
    [
        pytest.param(mutation, id=mutation.__name__, marks=[pytest.mark.soak] if mutation in SLOW else [])
        for mutation in MUTATIONS
    ],
)
@pytest.mark.soak
def test_mutation_is_found(mutation: Mutation) -> None:
    results = list(search(mutation, MUTATIONS[mutation], 40))
    assert results[-1].violations, f"{len(results)} seeds from {MUTATIONS[mutation]} found nothing"


def main() -> None:
    """Print for each mutation how many seeds from 0 it takes, and which violations they found."""
    chosen = [mutation for mutation in MUTATIONS if mutation.__name__ in sys.argv[1:] or len(sys.argv) == 1]
    for mutation in chosen:
        results = list(search(mutation, 0, MAX_SEEDS))
        print(mutation.__name__, len(results), results[-1].violations[:2], flush=True)


if __name__ == "__main__":
    main()
