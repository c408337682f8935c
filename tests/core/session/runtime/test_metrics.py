from concurrent.futures import ThreadPoolExecutor

from gradientmail_core import Session
from gradientmail_core.events import SessionSummary
from tests.simulator.node import ToyModel


def test_nodes_that_fail_together_do_not_point_at_each_other(tmp_path):
    events = []
    sessions = [
        Session(ToyModel(), mailbox=tmp_path, node=name, min_nodes=3, callbacks=[events.append]) for name in "abc"
    ]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(Session.join, sessions))
    for index in (2, 0, 1):
        sessions[index].abort("an error")
    first, _, last = (event.still_training for event in events if isinstance(event, SessionSummary))
    assert (first, last) == (("a", "b"), ())
