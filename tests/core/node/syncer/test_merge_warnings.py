"""What link and price make of the interval and the formats, and what a node says about that."""

import pytest

from gradientmail_core.events import BudgetLimitsMerges
from gradientmail_core.mailbox.prices import OWN_STORE, S3, Prices
from gradientmail_core.protocol.upload_compression import PayloadUploader
from tests.core.node.large_runs import BANDWIDTH, LargeRun, list_events
from tests.simulator.node import wait_until_done
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import run_virtually

DEAR = Prices("dear", S3.write, S3.read, 20 * S3.egress_byte)


def train(speeds=(1, 1), prices=OWN_STORE, steps=40, **settings):
    async def main(loop):
        run = LargeRun(loop, **settings)
        uploaders = [PayloadUploader(speed * BANDWIDTH, is_measured=True) for speed in speeds]
        nodes = [run.start(f"n{n}", steps, min_nodes=2, prices=prices, uploader=one) for n, one in enumerate(uploaders)]
        await wait_until_done(nodes)
        return nodes, await read_commit_log(run.shared)

    return run_virtually(main)


@pytest.mark.parametrize(("speeds", "codec"), [((1, 1), "INT2"), ((100, 1), "INT2"), ((100, 100), "INT8")])
def test_commits_suit_the_slowest_link(speeds, codec):
    _, records = train(speeds)
    assert {record.sections[0].codec for record in records[8:] if record.participant_count == 2} == {codec}


def test_default_budget_says_when_it_holds_the_run_back_and_what_lifts_it():
    nodes, records = train(prices=DEAR, steps=300)
    (warning,) = list_events(nodes[0], BudgetLimitsMerges)
    assert warning.steps > 60 and len(records) <= 4 * (3 + 300 / 60)
    nodes, records = train(prices=DEAR, steps=300, max_cost=warning.needed + 1)
    assert not list_events(nodes[0], BudgetLimitsMerges) and len(records) >= 4 * 300 / 10
