"""A loop may step once more after an epoch, for its leftover batches."""

import pytest

from gradientmail_core import ConfigurationError
from tests.split_work.test_loop_lines import Machine


def accumulate(machine, further_steps=1):
    """Each batch adds 1 to the gradient, so the weight falls by 5 in an epoch."""
    history = []
    loader = machine.session.split("abcde", epochs=3, accumulate=4, keep="history")
    for _ in loader.epochs():
        for index, _ in enumerate(loader):
            if loader.is_mine:
                machine.model.weight.sum().backward()
            if (index + 1) % 4 == 0:
                machine.optimizer.step()
                machine.optimizer.zero_grad()
        for _ in range(further_steps):
            machine.optimizer.step()
            machine.optimizer.zero_grad()
        history.append(machine.weight)
    machine.seen = history


def test_lone_machine_trains_the_leftover_batches_as_the_stock_script_does(tmp_path):
    machine = Machine(tmp_path).run(accumulate)

    assert [*machine.seen, machine.weight] == pytest.approx([-5, -10, -15, -15], rel=0.01)


def test_step_leaves_the_model_that_several_machines_validate(tmp_path, monkeypatch):
    monkeypatch.setattr("gradientmail_core.job.evaluations.JobEvaluations.is_alone", False)
    machine = Machine(tmp_path).run(accumulate)

    assert [*machine.seen, machine.weight] == pytest.approx([-4, -8, -12, -12], rel=0.01)


def test_further_training_between_epochs_is_refused(tmp_path):
    with pytest.raises(ConfigurationError, match="Only one step for leftover batches"):
        Machine(tmp_path).run(accumulate, 2)
