"""Finding, creating and checking a run."""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.errors import ConfigurationError, RunMismatch, SchemaMismatch
from gradientmail_core.events import NodeWaiting, RunCreated
from gradientmail_core.mailbox import RetryingMailbox
from gradientmail_core.mailbox.base import Body, CreateOutcome
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_creation import create_run
from gradientmail_core.membership.run_lookup import FoundRun, find_run
from gradientmail_core.membership.run_opening import open_run
from gradientmail_core.protocol.keys import MANIFEST, HeartbeatKey, creation_key
from gradientmail_core.protocol.records import Claim
from gradientmail_core.tensors.schema import Schema, TensorSpec
from tests.core.mailbox.simulated_faults import Faults, FaultyMailbox
from tests.core.membership.parts import SETTINGS, TIMEOUTS, Place, create_test_run
from tests.simulator.node import ToyModel, wait_until_done
from tests.simulator.store import NetworkConditions, SimulatedStore
from tests.simulator.tests.committed_parameters import read_committed_parameters


async def create(host: Host, fill: float = 1.0) -> FoundRun:
    """Create a run with every parameter at ``fill``, or wait for the node that does."""
    model = ToyModel(fill=fill)
    layouts = SETTINGS.partition.layouts(model.schema, SETTINGS.fragments)
    parameters = [np.full(layout.size, fill, np.float32) for layout in layouts]
    return await create_run(host, SETTINGS, model.schema, None, layouts, parameters)


class DelayedCreate:
    """A mailbox that creates one key ``seconds`` late, or never."""

    def __init__(self, place: Place, key: str, seconds: float = float("inf")) -> None:
        self._place = place
        self._key = key
        self._seconds = seconds

    def __getattr__(self, name: str) -> Any:
        return getattr(self._place.mailbox, name)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        if key == self._key:
            await (asyncio.Event().wait() if self._seconds == float("inf") else asyncio.sleep(self._seconds))
        return await self._place.mailbox.create(key, body)


class Forgetful:
    """A mailbox that misses one existing key the first ``times``."""

    def __init__(self, place: Place, key: str, times: int) -> None:
        self._place = place
        self._key = key
        self._times = times

    def __getattr__(self, name: str) -> Any:
        return getattr(self._place.mailbox, name)

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        body = await self._place.mailbox.get(key, limit=limit)
        if key == self._key and body is not None and self._times:
            self._times -= 1
            return None
        return body


async def send_heartbeats(host: Host) -> None:
    for number in range(1000):
        await host.mailbox.put(HeartbeatKey(host.node, number, "j", 0, host.incarnation).path, b"{}")
        await host.clock.sleep(host.timeouts.heartbeat_interval)


# -- finding -----------------------------------------------------------------------------------------------


async def test_empty_prefix_has_no_run(place: Place) -> None:
    assert await find_run(place.host()) is None
    await place.mailbox.put(creation_key(0), b"a claim")
    await place.mailbox.put("live/heartbeats/a/0000000000-j0-" + "0" * 16, b"{}")
    assert await find_run(place.host()) is None


async def test_prefix_with_other_objects_is_refused(place: Place) -> None:
    await place.mailbox.put("photos/cat.jpg", b"...")
    with pytest.raises(RunMismatch, match=r"photos/cat\.jpg.* empty prefix"):
        await find_run(place.host())


@pytest.mark.parametrize("damage", [b"", b"{}", b"\xff", b"[" * 10_000, b"plan"])
async def test_unreadable_manifest_is_refused(place: Place, damage: bytes) -> None:
    run = await create_test_run(place.host())
    plan = replace(run.manifest, plan=run.manifest.plan[:1] * 2).encode()
    await place.mailbox.put(MANIFEST, plan if damage == b"plan" else damage)
    with pytest.raises(RunMismatch, match="not a manifest that this version can read"):
        await find_run(place.host())


# -- creating ----------------------------------------------------------------------------------------------


async def test_manifest_names_uploaded_parameters(place: Place) -> None:
    found = await create(place.host("a"), fill=2.0)
    assert found == await find_run(place.host("b"))
    assert found.manifest.aggregators == ("a", "a")
    assert found.layouts == SETTINGS.partition.layouts(ToyModel().schema, 2)
    parameters = await read_committed_parameters(place.mailbox)
    assert len(parameters) == 8 and all((values == 2.0).all() for values in parameters.values())
    assert {section.key for section in found.manifest.parameters} == set(place.listed("blobs/"))
    assert [event.run for event in place.events(RunCreated)] == [found.manifest.run]


def check_one_run(place: Place, found: Sequence[FoundRun]) -> None:
    assert len({one.digest for one in found}) == 1
    assert len(place.events(RunCreated)) == 1
    assert set(place.listed("blobs/")) == {section.key for section in found[0].manifest.parameters}


@pytest.mark.parametrize("seed", range(4))
async def test_racing_nodes_create_one_run(place: Place, seed: int) -> None:
    network = NetworkConditions(latency=0.2)
    hosts = [place.host(f"n{number}") for number in range(8)]
    hosts = [
        replace(host, mailbox=SimulatedStore(place.mailbox, host.clock, 10 * seed + number, network))
        for number, host in enumerate(hosts)
    ]
    found = await asyncio.gather(*(create(host, fill=float(number)) for number, host in enumerate(hosts)))
    check_one_run(place, found)
    assert place.loop.time() < 10.0


@pytest.mark.parametrize("seed", range(3))
async def test_racing_nodes_create_one_run_despite_faults(place: Place, seed: int) -> None:
    faults = Faults(unavailable=0.1, undecided=0.2, lost_answer=0.2, slow=0.2, slow_seconds=1.0)
    hosts = [place.host(f"n{number}") for number in range(8)]
    hosts = [
        replace(
            host,
            mailbox=RetryingMailbox(
                FaultyMailbox(place.mailbox, host.clock, random.Random(100 * seed + number), faults),
                host.clock,
                random.Random(number),
            ),
        )
        for number, host in enumerate(hosts)
    ]
    heartbeats = [asyncio.ensure_future(send_heartbeats(host)) for host in hosts]
    found = await asyncio.gather(*(create(host, fill=float(number)) for number, host in enumerate(hosts)))
    check_one_run(place, found)
    for task in heartbeats:
        task.cancel()


async def test_dead_creator_is_replaced_after_lease_timeout(place: Place) -> None:
    delayed: Any = DelayedCreate(place, MANIFEST)
    creator = asyncio.ensure_future(create(place.host("a", delayed), fill=1.0))
    await asyncio.sleep(1.0)
    assert place.listed("blobs/") and MANIFEST not in place.listed()
    others = asyncio.gather(*(create(place.host(name), fill=2.0) for name in ("b", "c")))
    creator.cancel()
    found = await others
    assert found[0] == found[1] and found[0].manifest.node in ("b", "c")
    assert TIMEOUTS.lease <= place.loop.time() - 1.0 <= TIMEOUTS.lease + 5.0
    assert all((values == 2.0).all() for values in (await read_committed_parameters(place.mailbox)).values())
    assert place.events(NodeWaiting)[0].reason == "waiting for a to create the run"


async def test_slow_creator_with_heartbeats_is_waited_for(place: Place) -> None:
    delayed: Any = DelayedCreate(place, MANIFEST, seconds=5 * TIMEOUTS.lease)
    creator = place.host("a", delayed)
    heartbeats = asyncio.ensure_future(send_heartbeats(creator))
    found = await asyncio.gather(create(creator), create(place.host("b")))
    assert found[0] == found[1] and found[0].manifest.node == "a"
    heartbeats.cancel()


async def test_replaced_creator_joins_other_run(place: Place) -> None:
    delayed: Any = DelayedCreate(place, MANIFEST, seconds=5 * TIMEOUTS.lease)
    found = await asyncio.gather(create(place.host("a", delayed), 1.0), create(place.host("b"), 2.0))
    assert found[0] == found[1] and found[0].manifest.node == "b"
    check_one_run(place, found)


async def test_creator_that_left_is_replaced_at_once(place: Place) -> None:
    creator = place.host("a")
    await place.mailbox.create(creation_key(0), Claim("5a", "a", creator.incarnation, "0f").encode())
    await place.mailbox.put(HeartbeatKey("a", 3, "x", 0, creator.incarnation).path, b"{}")
    assert (await create(place.host("b"))).manifest.node == "b"
    assert place.loop.time() < 1.0


async def test_restarted_creators_ignore_old_claims(place: Place) -> None:
    for number, node in enumerate("ab"):
        await place.mailbox.create(creation_key(number), Claim("5a", node, "dead", "0f").encode())
    await wait_until_done([place.launch(name, steps=20) for name in "ab"])
    assert place.listed(MANIFEST) and place.loop.time() < 10.0


async def test_restarted_creator_ignores_own_old_claim(place: Place) -> None:
    await place.mailbox.create(creation_key(0), Claim("5a", "a", "dead", "0f").encode())
    assert (await create(place.host("a"))).manifest.node == "a"
    assert place.loop.time() == 0.0


async def test_creator_reads_manifest_again(place: Place) -> None:
    found = await create(place.host("a", Forgetful(place, MANIFEST, times=2)))
    check_one_run(place, [found])


async def test_one_slow_read_loses_no_manifest(
    place: Place,
) -> None:
    class Slow(Forgetful):
        async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
            if key == MANIFEST and not self.slept:
                self.slept = True
                await asyncio.sleep(2 * TIMEOUTS.lease)
            return await super().get(key, limit=limit)

        slept = False

    found = await create(place.host("a", Slow(place, MANIFEST, times=1)))
    check_one_run(place, [found])


async def test_garbage_claims_are_skipped(place: Place) -> None:
    for number in range(3):
        await place.mailbox.create(creation_key(number), b"garbage")
    await create(place.host("a"))
    assert place.loop.time() == 0.0 and creation_key(3) in place.listed()


# -- checking ----------------------------------------------------------------------------------------------


async def test_same_model_and_settings_are_accepted(place: Place) -> None:
    found = await create(place.host())
    own = replace(SETTINGS, in_flight=1, overlap_steps=3, follow=False)
    run = open_run(found, own, ToyModel().schema, None, "memory://run")
    assert (run.id, run.settings, run.layouts) == (found.manifest.run, own, found.layouts)


async def test_other_model_is_refused_with_short_diff(place: Place) -> None:
    found = await create(place.host())
    wider = Schema.of(replace(tensor, shape=(17,)) for tensor in ToyModel().schema.tensors)
    with pytest.raises(SchemaMismatch) as refusal:
        open_run(found, SETTINGS, wider, None, "memory://run")
    assert "block.0.weight [17] here, [16] in the run" in str(refusal.value)
    many = Schema.of(TensorSpec(f"layer.{number}", (2,)) for number in range(100))
    with pytest.raises(SchemaMismatch) as refusal:
        open_run(found, SETTINGS, many, None, "memory://run")
    assert "and 100 more" in str(refusal.value) and len(str(refusal.value).splitlines()) < 20


async def test_other_settings_are_refused_by_name(place: Place) -> None:
    found = await create(place.host())
    with pytest.raises(RunMismatch, match="quorum_size: 2 here, 1 in the run"):
        open_run(found, replace(SETTINGS, quorum_size=2), ToyModel().schema, None, "memory://run")
    with pytest.raises(RunMismatch, match="frozen parameters"):
        open_run(found, SETTINGS, ToyModel().schema, "0" * 64, "memory://run")


@pytest.mark.parametrize("fill", [np.nan, -np.inf])
async def test_model_that_is_not_finite_leaves_the_run_to_another_node(place: Place, fill: float) -> None:
    with pytest.raises(ConfigurationError, match="contains infinity or NaN before the first step"):
        await create(place.host(), fill)
    assert [entry async for entry in place.mailbox.list("")] == []
    assert (await create(place.host())).is_own
