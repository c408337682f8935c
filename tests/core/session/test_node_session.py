"""A trainer's session on its first process and on the others, with a participant that records its calls."""

from functools import partial

import pytest
import torch

from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.plugin.training import _load_saved
from gradientmail_core.session import Session, load_latest
from gradientmail_core.session.processes import SingleProcess
from gradientmail_core.session.runtime.step_plan import StepPlan
from tests.sessions import RecordingSession


class LeaderOfTwo(SingleProcess):
    """The first of two processes. The other one always counts 10 samples."""

    size = 2  # type: ignore[misc]  # final in the base
    is_abandoned = False

    def sum_samples(self, samples):
        return samples + 10

    def abandon(self):
        self.is_abandoned = True


class Follower(SingleProcess):
    """A process that isn't the leader, and always receives ``answer`` from it."""

    size = 2  # type: ignore[misc]  # final in the base
    is_leader = False  # type: ignore[misc]  # final in the base
    answer = (None, None, {})

    def run(self, work):
        return self.answer


def make_model() -> TorchModel:
    return TorchModel(torch.nn.Linear(2, 1))


def make_node(processes=SingleProcess, joined=True, **options):
    """A trainer's session, and the recording participant inside."""
    model = make_model()
    session = RecordingSession(model, options.pop("commits", None))
    node = Session.for_trainer(processes(model), lambda _: session, **options)
    if joined:
        node.join()
    return node, session


def test_step_counts_all_samples_since_the_last():
    node, session = make_node(commits={2: 1.0})
    node.add_samples(3)
    node.add_samples(4)
    assert not node.count_step()
    node.add_samples(6)
    assert node.count_step()
    assert session.samples == [7, 6]


def test_samples_of_all_processes_are_added_once():
    node, session = make_node(LeaderOfTwo)
    for is_total in (False, True):
        node.add_samples(3)
        node.count_step(is_total=is_total)
    assert session.samples == [13, 3]


def test_no_step_while_the_process_is_stopping():
    stopping = []
    node, session = make_node(is_stopping=lambda: bool(stopping))
    node.add_samples(1)
    node.count_step()
    stopping.append(True)
    node.add_samples(1)
    assert not node.count_step()
    assert session.samples == [1]


def test_batch_share_is_updated_by_join_and_step():
    node, session = make_node(joined=False)
    session.shares = {0: 8, 2: 3}
    assert node.batch_share is None
    node.join()
    shares = [node.batch_share]
    for _ in range(2):
        node.count_step()
        shares.append(node.batch_share)
    assert shares == [8, 8, 3]


def test_join_continues_from_saved_state():
    node, session = make_node(joined=False)
    _load_saved({"steps": 3}, session)
    node.join()
    assert session.loaded == {"steps": 3}


def test_invalid_saved_state_is_ignored_with_a_warning(caplog):
    node, session = make_node(joined=False)

    def refuse(state):
        raise ConfigurationError("It is invalid.", "Pass another one.")

    session.load_state_dict = refuse
    _load_saved({"steps": "many"}, session)
    node.join()
    assert session.names == ["join"]
    assert "without the state in the checkpoint: It is invalid." in caplog.text


def test_session_that_is_joined_already_can_be_used():
    node, session = make_node(joined=False)
    session.join()
    node.join()
    assert session.names == ["join"] and node.is_joined


def test_follower_learns_results_from_the_leader():
    node, session = make_node(Follower, joined=False)
    Follower.answer = (None, None, {"batch_size": 6})
    node.join()
    assert node.batch_share == 6
    Follower.answer = ([True, True], None, {"batch_size": 5})
    assert node.count_step() and node.must_stop
    assert node.batch_share == 5
    Follower.answer = (None, None, {})
    with node.evaluation(committed=True):
        pass
    node.close()
    node.abort("failed")
    assert not node.is_leader and node.participant is None
    assert node.metrics() == {} and node.state_dict() == {}
    assert session.calls == []


def test_close_and_abort_happen_once():
    node, session = make_node()
    node.close()
    node.close()
    node.abort("too late")
    assert session.names == ["join", "close"]
    assert not node.is_joined


def test_abort_never_raises(caplog):
    node, session = make_node()

    def fail(reason):
        raise OSError("no network")

    session.abort = fail
    node.abort("failed")
    assert "Leaving the run failed" in caplog.text


# Evaluation


@pytest.mark.parametrize(("committed", "names"), [(True, ["lend", "return"]), (False, ["pause", "resume"])])
def test_nested_evaluations_are_one(committed, names):
    node, session = make_node(commits={0: 1.0})
    with node.evaluation(committed=committed), node.evaluation(committed=committed):
        pass
    assert session.names == ["join", *names]


def test_evaluation_restores_the_model_after_an_exception():
    node, session = make_node(commits={0: 1.0})
    own = session.values()
    with pytest.raises(ZeroDivisionError), node.evaluation(committed=True):
        assert set(session.values()) == {1.0}
        raise ZeroDivisionError
    assert (session.values() == own).all()


def test_several_processes_restore_the_model_in_abort():
    """The other process may not have failed, and would be needed to restore the model earlier."""
    node, session = make_node(LeaderOfTwo, commits={0: 1.0})
    own = session.values()
    with pytest.raises(ZeroDivisionError), node.evaluation(committed=True):
        raise ZeroDivisionError
    assert set(session.values()) == {1.0}
    node.abort("failed")
    assert (session.values() == own).all()


def test_evaluation_after_the_end_uses_the_model_as_it_is():
    node, session = make_node()
    session.close()
    with node.evaluation(committed=True):
        pass
    assert session.names == ["join", "close"]


def test_evaluation_without_joining_loads_the_newest_commit(tmp_path):
    url = (tmp_path / "run").as_uri()
    trained, model = make_model(), make_model()
    with Session(trained, mailbox=url, algorithm=DiLoCo(sync_every=1, fragments=1)) as session:
        session.step(1)
    own = model.module.weight.detach().clone()
    node = Session.for_trainer(SingleProcess(model), RecordingSession, load_merged=partial(load_latest, mailbox=url))
    with node.evaluation(committed=True):
        assert torch.equal(model.module.weight, trained.module.weight)
    assert torch.equal(model.module.weight, own)
    (tmp_path / "empty").mkdir()
    node = Session.for_trainer(
        SingleProcess(model), RecordingSession, load_merged=partial(load_latest, mailbox=tmp_path / "empty")
    )
    with pytest.raises(RunMismatch), node.evaluation(committed=True):
        pass


PLAN = StepPlan(steps=100, last_step=100, started_at=0.0)


def test_slow_node_stops_once_the_run_has_reached_its_last_step():
    assert not PLAN.is_overtaken(50, 99, now=50.0)
    assert PLAN.is_overtaken(50, 100, now=50.0)


def test_node_makes_its_last_steps_if_they_take_only_a_moment():
    assert not PLAN.is_overtaken(99, 100, now=99.0)
