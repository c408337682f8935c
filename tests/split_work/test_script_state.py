"""Callbacks continue on a replacement, decide by one result, and don't end a job for a machine's reasons."""

import pytest

from tests.toys.plugins import TORCH_TRAINERS, TRAINERS


@pytest.fixture
def job(job):
    job.configure(samples=16, epochs=3, every=4, save_every=4, by_epoch=True, seed=1)
    return job


@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_replacement_continues_the_state_of_a_callback(job):
    job.configure(hooks=["Counting"])
    job.run("preempted", trouble="sigterm", trouble_after=6)
    late = job.run_here("late")

    repeated = 1 if job.plugin == "lightning" else 0  # the step that the signal has interrupted
    assert late.get("count", "calls") == [step + repeated for step in late.get("count", "step")]
    assert 0 < late.count("count") < 8


@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_state_is_stored_after_each_evaluation(job):
    job.run_here("alone", hooks=["Counting"])

    stored = {int(path.name): path.read_text() for path in job.mailbox.glob("job/state/callbacks/*")}
    assert all(f'["calls", {step}]' in stored[step] for step in (4, 8, 12))


@pytest.mark.parametrize("evaluate", ["auto", "once"])
@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_time_limit_after_an_evaluation_ends_only_its_machine(job, evaluate):
    job.configure(hooks=["Notice", "Deadline"], run_options={"evaluate": evaluate})

    assert [job.run_here(name).count("batch") for name in ("notice", "deadline", "last")] == [4, 4, 4]


@pytest.mark.parametrize("plugin", TRAINERS)
def test_machines_get_one_result_of_a_random_validation(job):
    job.configure(hooks=["Results"], monitor="score", schedule="plateau", has_second_held_out=True)
    a, b = job.run_fleet(a={}, b={"score_noise": 0.5})

    assert a.count("evaluation") == b.count("evaluation") >= 3
    assert a.get("result", "step", "score") == b.get("result", "step", "score") != []
    assert a.get("end", "logged", "rate") == b.get("end", "logged", "rate")
