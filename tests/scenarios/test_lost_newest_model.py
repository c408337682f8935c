"""If the store has lost its newest model, an export has the step of the one that it could read."""

import pytest

from gradientmail_core import DiLoCo, FactoredGossip
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.keys import BLOBS, blob_prefix, parse_blob_round
from gradientmail_core.session.runtime.nodes import download_parameters
from tests.simulator.gossip_node import SimulatedGossipNode
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import VirtualClock


@pytest.mark.parametrize("kind", ["diloco", "job", "gossip"])
async def test_older_model_has_its_own_step(place, kind):
    if kind == "gossip":
        settings = FactoredGossip(sync_every=5, fragments=1)
        await SimulatedGossipNode("a", place.mailbox, settings, VirtualClock(place.loop), 0, 20).run()
    else:
        job = Job(20) if kind == "job" else None
        await place.launch("a", settings=DiLoCo(sync_every=5, fragments=1, overlap_steps=0), steps=20, job=job).task
    reader = place.host("reader")
    found = await find_run(reader)
    (newest,), step, _ = await download_parameters(reader, found)
    assert step == 20
    for key in place.listed(blob_prefix(parse_blob_round(max(place.listed(BLOBS))))):
        await place.mailbox.delete(key)

    (older,), step, _ = await download_parameters(reader, found)

    record = (await read_commit_log(place.mailbox))[-2] if kind == "job" else None
    assert step == (len(record.job_steps) if record else 15) and (older != newest).any()
