"""Callbacks continue on a replacement, decide by one result, and don't end a job for a machine's reasons."""

import pytest

from gradientmail_core.tools.cli.fork import fork_job
from tests.toys import hf_hooks, lightning_hooks
from tests.toys.plugins import TORCH_TRAINERS, TRAINERS


@pytest.fixture
def job(job):
    job.configure(samples=16, epochs=3, every=4, save_every=4, by_epoch=True, seed=1)
    return job


@pytest.mark.parametrize(("plugin", "accumulate"), [("hf", 1), ("lightning", 1), ("lightning", 2)])
def test_replacement_continues_the_state_of_a_callback(job, accumulate):
    job.configure(hooks=["Counting"], accumulate=accumulate)
    job.run("preempted", trouble="sigterm", trouble_after=6)
    late = job.run_here("late")

    assert late.get("count", "begun", "calls")[-1] == (12, 12)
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


class ReportingLimit:
    """Has the hooks of both trainers."""

    def on_evaluate(self, args, state, control, metrics, **_):
        control.should_training_stop |= self.toy.name == "limited" and bool(metrics.items())

    def on_validation_end(self, trainer, module):
        if self.toy.name == "limited" and not trainer.sanity_checking:
            trainer.should_stop = bool(trainer.callback_metrics.items())


@pytest.mark.parametrize(("plugin", "hooks"), [("hf", hf_hooks), ("lightning", lightning_hooks)], ids=TORCH_TRAINERS)
def test_limit_that_reads_a_metric_is_named_and_a_fork_continues(job, hooks, monkeypatch, caplog):
    monkeypatch.setattr(hooks, "Limit", type("Limit", (ReportingLimit, hooks.Hook), {}), raising=False)
    job.configure(hooks=["Limit"], save_every=0)
    assert job.run_here("limited").count("batch") == 4
    fork_job(str(job.mailbox.rename(job.folder / "stopped")), str(job.mailbox), step=4)

    assert job.run_here("forked").count("batch") == 8
    assert caplog.text.count("Limit has read a metric and stopped the trainer") == 1


@pytest.mark.parametrize("plugin", TRAINERS)
def test_machines_get_one_result_of_a_random_validation(job):
    job.configure(hooks=["Results"], monitor="score", schedule="plateau", has_second_held_out=True)
    a, b = job.run_fleet(a={}, b={"score_noise": 0.5})

    assert a.count("evaluation") == b.count("evaluation") >= 3
    assert a.get("result", "step", "score") == b.get("result", "step", "score") != []
    assert a.get("end", "logged", "rate") == b.get("end", "logged", "rate")


@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_machine_that_joins_into_an_evaluation_offers_its_score_to_the_others(job):
    job.configure(hooks=["Results"], monitor="score")
    job.run("preempted", trouble="sigterm", trouble_after=4)
    job.run_here("late")

    assert sorted(int(path.name) for path in job.mailbox.glob("job/state/score-1/*")) == [4, 8, 12]
