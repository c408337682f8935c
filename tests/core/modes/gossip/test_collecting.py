import asyncio

import numpy as np
import pytest

from gradientmail_core.events import ObjectIgnored
from gradientmail_core.modes.gossip.collecting import ShareRequest, collect_shares
from gradientmail_core.modes.gossip.shares import encode_share
from gradientmail_core.protocol.gossip_records import ShareKey
from tests.core.modes.gossip.parts import TIMEOUTS, see


async def publish(gossip, context, node, after=0.0, body=None):
    """Publish a gradient in the name of ``node`` after some seconds."""
    key, layout = ShareKey(3, "grad", 0, node), context.run.layouts[0]
    await asyncio.sleep(after)
    share = encode_share(context, key, layout, np.ones(layout.size, np.float32), None, 20, 160)
    await gossip.mailbox.put(key.path, share if body is None else body)


async def leave(gossip, node, after):
    """Write the last heartbeat of ``node`` after some seconds."""
    await asyncio.sleep(after)
    await gossip.mailbox.put(f"live/heartbeats/{node}/0000000001-x0-" + "0a" * 8, b"{}")


async def collect(gossip, context, nodes, required, seconds, *meanwhile):
    """The nodes whose shares were collected, and how long it took, while other things happen."""
    happening = asyncio.gather(*meanwhile)
    keys = {node: ShareKey(3, "grad", 0, node) for node in nodes}
    started = gossip.loop.time()
    shares = await collect_shares(context, ShareRequest(keys, context.run.layouts[0], {}, required), seconds)
    duration = gossip.loop.time() - started
    await happening
    return tuple(shares), duration


async def test_ends_when_all_shares_are_there(gossip):
    context = await gossip.join()
    see(context, "b", "c")
    publishing = publish(gossip, context, "b", 1.0), publish(gossip, context, "c", 2.0)
    nodes, duration = await collect(gossip, context, "bc", "bc", 30.0, *publishing)
    assert nodes == ("b", "c") and 2.0 <= duration < 4.0


async def test_late_share_is_left_out(gossip):
    context = await gossip.join()
    see(context, "b", "c")
    publishing = publish(gossip, context, "b", 1.0), publish(gossip, context, "c", 20.0)
    nodes, duration = await collect(gossip, context, "bc", "bc", 5.0, *publishing)
    assert nodes == ("b",) and duration == pytest.approx(5.0)


async def test_optional_shares_are_taken_but_not_waited_for(gossip):
    context = await gossip.join()
    see(context, "b", "c", "d")
    publishing = publish(gossip, context, "c"), publish(gossip, context, "b", 1.0)
    nodes, duration = await collect(gossip, context, "bcd", "b", 30.0, *publishing)
    assert nodes == ("b", "c") and duration < 3.0


async def test_does_not_wait_for_a_node_that_left(gossip):
    context = await gossip.join()
    see(context, "b")
    nodes, duration = await collect(gossip, context, "b", "b", 60.0, leave(gossip, "b", 4.0))
    assert nodes == () and 4.0 < duration < 20.0


async def test_waits_for_a_silent_node_until_its_lease_expires(gossip):
    context = await gossip.join()
    see(context, "b")
    nodes, duration = await collect(gossip, context, "b", "b", 60.0)
    assert nodes == () and TIMEOUTS.lease <= duration < 20.0


async def test_invalid_share_is_reported_and_not_waited_for(gossip):
    context = await gossip.join()
    see(context, "b", "c")
    publishing = publish(gossip, context, "b", body=b"garbage"), publish(gossip, context, "c", 1.0)
    nodes, duration = await collect(gossip, context, "bc", "bc", 30.0, *publishing)
    assert nodes == ("c",) and duration < 4.0
    assert [event.key for event in gossip.events(ObjectIgnored)] == [ShareKey(3, "grad", 0, "b").path]
