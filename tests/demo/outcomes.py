"""Example results for tests of the table, the JSON and the plot."""

from demo.report import Setup
from demo.results import ChurnEvent, Outcome, Point, Results
from demo.settings import Settings


def outcome(seed: int, loss: float, seconds: float, events: tuple[ChurnEvent, ...] = ()) -> Outcome:
    curve = tuple(Point(step, step / 10, loss + (100 - step) / 100) for step in range(0, 101, 20))
    return Outcome(seed, loss, seconds, curve, {"a": 100, "b": 100}, commits=5, requests=60, bytes=10**6, events=events)


EVENTS = (ChurnEvent("join", "c", 103, 30, 3.0), ChurnEvent("kill", "b", 102, 60, 6.0))
SETUP = Setup(Settings(steps=100), 2, 82_000_000, 600_000, initial_loss=3.9, mailbox="file:///tmp/run")
RESULTS = Results(
    alone=(outcome(0, 2.5, 19.0), outcome(1, 2.7, 21.0)),
    merged=(outcome(0, 2.0, 10.0), outcome(1, 2.2, 12.0)),
    churn=outcome(0, 1.9, 14.0, EVENTS),
    seconds=33.0,
)
