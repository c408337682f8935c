"""A mailbox that already holds a run: what the user reads instead of silently continuing it."""

from pathlib import Path

import pytest

import gradientmail_core as gm
from gradientmail_core.errors import RunFinished
from gradientmail_core.events import OldRunContinued
from gradientmail_core.session.runtime.joining import check_steps_left
from tests.simulator.node import ToyModel


def train(mailbox: str, node: str, state: dict[str, object] | None = None) -> tuple[list[gm.Event], dict[str, object]]:
    """Train a short while; return the events and the session's last state."""
    events: list[gm.Event] = []
    algorithm = gm.DiLoCo(sync_every=2, fragments=1, overlap_steps=0)
    session = gm.Session(ToyModel(), mailbox=mailbox, algorithm=algorithm, node=node, callbacks=[events.append])
    if state is not None:
        session.load_state_dict(state)
    with session:
        for _ in range(4):
            session.step()
        return events, session.state_dict()


def test_second_training_says_which_run_it_continues(tmp_path: Path) -> None:
    url = (tmp_path / "run").as_uri()
    first, state = train(url, "a")
    assert not [event for event in first if isinstance(event, OldRunContinued)]
    second, _ = train(url, "b")
    [found] = [event for event in second if isinstance(event, OldRunContinued)]
    assert found.idle_seconds is not None and 0 <= found.idle_seconds < 60
    text = str(found)
    assert text.startswith(f"continuing the run at {url}: 4 steps by 1 machine (a), last active ")
    assert text.endswith(f" ago. For a new run, use another mailbox, for example {url}-2")
    resumed, _ = train(url, "a", state)
    assert not [event for event in resumed if isinstance(event, OldRunContinued)]


def test_training_without_a_step_left_is_an_error() -> None:
    with pytest.raises(RunFinished) as caught:
        check_steps_left("s3://bucket/run-2", run_step=300, trained_steps=0, last_step=300)
    assert str(caught.value) == (
        "Nothing is left to train: the run at s3://bucket/run-2 is at step 300, and this training ends at step 300. "
        "For a new run, use another mailbox, for example s3://bucket/run-3. To continue this one, train for more steps "
        "in total."
        " `gradientmail export` gives its model."
    )


@pytest.mark.parametrize(("run_step", "trained", "last"), [(299, 0, 300), (300, 280, 300), (300, 0, None)])
def test_training_with_steps_or_a_checkpoint_continues(run_step: int, trained: int, last: int | None) -> None:
    check_steps_left("s3://bucket/run", run_step=run_step, trained_steps=trained, last_step=last)
