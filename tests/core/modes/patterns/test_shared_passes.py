from collections import Counter

import pytest

import gradientmail_core as gm
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.modes.patterns.shared_passes import PassUnit, SharedPasses, find_current_pass, make_queue_name
from gradientmail_core.modes.patterns.unit_claims import UnitClaims
from tests.core.modes.patterns.node_group import NodeGroup
from tests.core.session.runtime.test_pattern_requests import join_session


@pytest.fixture
def nodes():
    """Two joined sessions on one mailbox."""
    mailbox = gm.MemoryMailbox()
    sessions = [join_session(mailbox, node) for node in "ab"]
    yield sessions
    for session in sessions:
        session.abort()


def draw_all(passes: SharedPasses, size: int = 3) -> list[PassUnit]:
    """All units until the end of the pass, with one batch drawn in advance."""
    units: list[PassUnit] = []
    while drawn := passes.draw(size):
        units += drawn
        if len(units) > size:
            passes.mark_trained()
    for _ in range(2):
        passes.mark_trained()
    return units


def test_pass_ends_while_others_hold_units(nodes) -> None:
    first, second = (session.shared_passes(10, block=2) for session in nodes)
    for passes in (first, second):
        passes.start_pass()
    mine, theirs = first.draw(2), second.draw(2)
    mine += draw_all(first)
    theirs += draw_all(second)
    assert Counter(mine + theirs) == dict.fromkeys((PassUnit(0, unit) for unit in range(10)), 1)
    first.start_pass()
    assert (first.pass_number, first.draw(1)) == (1, [PassUnit(1, 0)])


def test_untrained_units_are_drawn_again(nodes) -> None:
    passes = nodes[0].shared_passes(10, block=10)
    passes.start_pass()
    assert [unit.index for unit in passes.draw(3) + passes.draw(3)] == [0, 1, 2, 3, 4, 5]
    passes.mark_trained()
    assert passes.state_dict() == {"0": {"0": 3}}
    passes.start_pass()
    assert [unit.index for unit in passes.draw(5)] == [3, 4, 5, 6, 7]


def test_discarded_units_count_as_trained(nodes) -> None:
    passes = nodes[0].shared_passes(4, block=4)
    passes.start_pass()
    passes.draw(3)
    passes.draw(3)
    passes.discard_last()
    assert passes.state_dict() == {"0": {"0": 0}}
    passes.mark_trained()
    assert passes.state_dict() == {}


def test_start_at_a_later_pass(nodes) -> None:
    passes = nodes[0].shared_passes(2)
    passes.start_pass(at_least=3)
    assert passes.draw(4) == [PassUnit(3, 0), PassUnit(3, 1)]


def test_no_units(nodes) -> None:
    with pytest.raises(ConfigurationError, match="no units"):
        nodes[0].shared_passes(0)


@pytest.mark.parametrize("started", [0, 1, 2, 3, 8, 11])
async def test_late_node_starts_with_the_newest_pass(group: NodeGroup, started: int) -> None:
    for number in range(started):
        claims = UnitClaims(group.node("a"), make_queue_name("data", number), 2, 1)
        for _ in range(2):
            block = await claims.claim()
            assert block is not None
            if number < started - 1:
                await claims.finish(block)
    assert await find_current_pass(group.node("b"), "data", 2, 1) == max(0, started - 1)
    if started:
        for index in range(2):
            await group.mailbox.put(f"units/{make_queue_name('data', started - 1)}/{index:08d}/done", b"")
        assert await find_current_pass(group.node("b"), "data", 2, 1) == started
