from gradientmail_core.protocol.records import Claim, parse_claim
from tests.core.modes.patterns.node_group import RUN, NodeGroup


async def test_claims_differ_between_processes(group: NodeGroup) -> None:
    before, now, other = group.node("a"), group.node("a"), group.node("b")
    first, second = now.make_claim(), now.make_claim()
    assert first.nonce != second.nonce and isinstance(parse_claim(first.encode(), RUN), Claim)
    assert now.is_own_earlier_claim(before.make_claim())
    assert not now.is_own_earlier_claim(first) and not now.is_own_earlier_claim(other.make_claim())
