import asyncio
import itertools
import json
import random
from dataclasses import replace
from functools import partial

import pytest

from gradientmail_core import MailboxDenied, MemoryMailbox, RunMismatch
from gradientmail_core.algorithms.diloco import parse_diloco
from gradientmail_core.membership.remote_checkpoint_storage import RemoteCheckpointStore
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.migrate.older_manifests import read_older_manifest
from gradientmail_core.migrate.older_states import load_any_checkpoint
from gradientmail_core.migrate.tape.conversion import convert_run
from gradientmail_core.migrate.tape.converted_mailbox import follow_conversion
from gradientmail_core.migrate.tape.tape_view import view_tape_run
from gradientmail_core.node.rounds.commit_reader import load_latest_commits
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.records import digest
from tests.released.stored_runs import TAPE, read_objects, unpack


class Store(MemoryMailbox):
    """Refuses all writes after ``writes_left``."""

    writes_left = float("inf")

    async def put(self, key, body):
        self.writes_left -= 1
        if self.writes_left < 0:
            raise MailboxDenied("interrupted")
        await super().put(key, body)


@pytest.fixture
def old(tmp_path):
    return lambda case: read_objects(unpack(TAPE, case, tmp_path))


async def make_host(clock, objects):
    store = Store()
    for key, body in objects.items():
        await store.put(key, body)
    return Host(
        "visitor",
        "0" * 16,
        store,
        clock,
        random.Random(0),
        Timeouts(),
        lambda event: None,
        read_older_manifest=read_older_manifest,
    )


async def convert(host):
    return await convert_run(host, host.clock.now)


async def read_all(mailbox):
    return {entry.key: await mailbox.get(entry.key) async for entry in mailbox.list("")}


async def join(host):
    """The newest commits, as a node loads them."""
    host = replace(host, mailbox=follow_conversion(host.mailbox))
    found = await find_run(host)
    run = Run(found.manifest, found.digest, found.layouts, parse_diloco(found.manifest.algorithm))
    return [commit.latest for commit in await load_latest_commits(host, run, {})]


def find_newest(objects, fragment, fragments=2):
    return max(key for key in objects if key.startswith("tape/") and int(key[-12:-2]) % fragments == fragment)


def change(objects, key, **fields):
    objects[key] = json.dumps(json.loads(objects[key]) | fields).encode()


async def test_commits_keep_their_state_and_form_a_chain(clock, old):
    objects = old("changes")
    host = await make_host(clock, objects)
    await convert(host)
    new = await read_all(follow_conversion(host.mailbox))
    for fragment, latest in enumerate(await join(host)):
        record = json.loads(objects[find_newest(objects, fragment)])
        assert (latest.round, latest.newest_step) == (record["round"], record["newest_step"])
        assert latest.merged_tokens == record["merged_tokens"]
        (outer,) = [section for section in record["sections"] if section["name"] == "outer"]
        assert new[latest.section("outer_state").key] == objects[outer["key"]]
        chain = [new["manifest.json"], *(new[key] for key in sorted(new) if key.startswith("commits/"))]
        chain = chain[:1] + [body for body in chain[1:] if json.loads(body)["round"] % 2 == fragment]
        assert all(json.loads(later)["prev"] == digest(earlier) for earlier, later in itertools.pairwise(chain))
    assert json.loads(new["manifest.json"])["algorithm"]["outer"]["inner_memory"] == 0


async def test_can_be_interrupted_at_every_write(clock, old):
    objects = old("handoff")
    whole = await make_host(clock, objects)
    await convert(whole)
    expected = await read_all(whole.mailbox)
    assert {key: expected[key] for key in objects} == objects
    for writes in range(len(expected) - len(objects)):
        host = await make_host(clock, objects)
        host.mailbox.writes_left = writes
        with pytest.raises(MailboxDenied):
            await convert(host)
        with pytest.raises(RunMismatch, match="gradientmail migrate"):
            await join(host)
        host.mailbox.writes_left = float("inf")
        assert (await convert(host)).checkpoints == ("a", "b")
        repeated = await read_all(host.mailbox)
        assert sorted(repeated.values()) == sorted(expected.values())  # a checkpoint may have the next number


@pytest.mark.parametrize("late_by", [0, 5_000])
async def test_step_is_kept_and_checkpoints_name_the_new_commits(clock, old, late_by):
    objects = old("handoff")
    host = await make_host(clock, objects)
    saved = await RemoteCheckpointStore(replace(host, node="a", mailbox=await view(host)), run_of(objects)).load_newest(
        partial(load_any_checkpoint, upgrade=lambda state: state)
    )
    keys = [find_newest(objects, fragment) for fragment in range(2)]
    step = max(json.loads(objects[key])["newest_step"] for key in keys) + late_by
    for key, counters in zip(keys, saved.plain["session"]["tracks"], strict=True):
        change(objects, key, newest_step=step, next_step=step + 8)
        counters["record"] = digest(objects[key])
    host = await make_host(clock, objects)
    await RemoteCheckpointStore(replace(host, node="c"), run_of(objects)).save(saved)
    for key, body in (await read_all(host.mailbox)).items():
        await host.mailbox.put(key.replace("checkpoints/", "handoff/"), body)

    await convert(host)

    commits = await join(host)
    assert [latest.newest_step for latest in commits] == [step, step]
    assert all(latest.record.is_void == bool(late_by) for latest in commits)
    converted = replace(host, node="c", mailbox=follow_conversion(host.mailbox))
    state = await RemoteCheckpointStore(converted, run_of(objects)).load_newest()
    counters = [(each["version"], each["record_digest"]) for each in state.plain["session"]["counters"]]
    assert counters == [(latest.version, latest.digest) for latest in commits]
    assert sorted(map(bytes, state.arrays.values())) == sorted(map(bytes, saved.arrays.values()))


async def view(host):
    return (await view_tape_run(host)).mailbox


def run_of(objects):
    return json.loads(objects["manifest.json"])["run"]


async def test_waits_for_killed_nodes_and_refuses_running_ones(clock, old):
    beat = "live/leases/c/{:010d}-t5-" + "0" * 16
    host = await make_host(clock, old("preset") | {beat.format(1): b"{}"})
    converting = asyncio.ensure_future(convert(host))
    await clock.sleep(20)
    await host.mailbox.put(beat.format(2), b"{}")
    with pytest.raises(RunMismatch, match="Stop them"):
        await converting
    assert not [key for key in await read_all(host.mailbox) if key.startswith("format-1/")]
    assert (await convert(host)).is_new and clock.now() >= host.timeouts.lease
    assert "live/heartbeats/c/0000000002-x5-" + "0" * 16 in await read_all(follow_conversion(host.mailbox))


async def test_reports_training_of_old_nodes_after_the_conversion(clock, old):
    objects = old("preset")
    last = find_newest(objects, 0)
    host = await make_host(clock, {key: body for key, body in objects.items() if key != last})
    await convert(host)
    assert (await convert(host)).notes == ()
    await host.mailbox.put(last, objects[last])
    assert "have trained since the conversion" in (await convert(host)).notes[0]


async def test_reports_lost_payloads_and_checkpoints(clock, old):
    objects = old("handoff")
    lost = json.loads(objects[find_newest(objects, 0)])["sections"][0]["key"]
    del objects[lost]
    objects |= {key: b"damaged" for key in objects if key.startswith("handoff/b/") and key.endswith("/0000")}
    conversion = await convert(await make_host(clock, objects))
    assert conversion.checkpoints == ("a",)
    assert len(conversion.notes) == 2 and lost in conversion.notes[0] and "is damaged" in conversion.notes[1]


async def test_missing_record_converts_nothing(clock, old):
    objects = old("changes")
    del objects["tape/000000/0000000004-0"]
    host = await make_host(clock, objects)
    with pytest.raises(RunMismatch, match=r"tape/000000/0000000004-0 .* can't be read"):
        await convert(host)
    assert await host.mailbox.get("format-1/manifest.json") is None


async def test_shared_work_and_later_slots_are_kept(clock, old):
    objects = old("preset") | {"units/data/00000000/done": b"done", "ranks/0000/000000": b"rank"}
    last = find_newest(objects, 1)
    objects |= {last: b"not a record", last[:-1] + "1": objects[last]}
    host = await make_host(clock, objects)
    await convert(host)
    new = await read_all(follow_conversion(host.mailbox))
    assert (new["units/data/00000000/done"], new["ranks/0000/000000"]) == (b"done", b"rank")
    assert (await join(host))[1].round == int(last[-12:-2])
