"""The same command makes the first machine's steps on any number of processes."""

from collections import defaultdict

import pytest
from torch.utils.data import DataLoader

from gradientmail_core.adapters.data.loader_source import describe_loader
from tests.toys.plugins import soak
from tests.toys.record import count_samples

STREAM = {"stream": True, "samples": 40}
SHARDS = {"stream": True, "shards": 4}
UNDISPATCHED = {"trainer_options": {"accelerator_config": {"dispatch_batches": False}}}
EVERY_FOUR_BATCHES = {"trainer_options": {"val_check_interval": 4}}
ONE = {"ranks": 1}
TWO = {"ranks": 2}
WARMING_ONE = ONE | {"trainer_options": {"warmup_steps": 8}}
WARMING_TWO = TWO | {"trainer_options": {"warmup_steps": 4}}
CASES = {
    "drop_last": ("hf", {"drop_last": True}, ONE, TWO),
    "smaller_batch": ("hf", {"samples": 44, "batch": 8, "accumulate": 1}, ONE, {"ranks": 4}),
    "more_accumulation": ("hf", {"samples": 43, "drop_last": True}, TWO, ONE),
    "derived_steps": ("hf", {"samples": 40}, WARMING_ONE | {"max_steps": 20}, WARMING_TWO | {"max_steps": 10}),
    "stream": ("hf", STREAM | {"max_steps": 14}, ONE, TWO),
    "stream_of_two": ("hf", STREAM | {"max_steps": 9}, TWO, ONE),
    "shards": ("hf", SHARDS | UNDISPATCHED | {"batch": 4, "accumulate": 1, "max_steps": 14}, ONE, TWO),
    "lightning": ("lightning", {"drop_last": True}, ONE, TWO),
    "lightning_smaller_batch": ("lightning", {"batch": 4, "accumulate": 1}, ONE, TWO),
    "lightning_of_two": ("lightning", {"samples": 80}, TWO, ONE),
    "lightning_shards": ("lightning", SHARDS | EVERY_FOUR_BATCHES | {"samples": 40, "max_steps": 9}, ONE, TWO),
}


@pytest.fixture
def job(job, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_PREEMPTION_FILE", "notice")
    monkeypatch.setenv("GRADIENTMAIL_PREFER", "speed")
    job.configure(samples=38, batch=2, accumulate=2, epochs=2, is_shuffled=False, seed=1, schedule="trainer")
    job.configure(save_every=0, batch_seconds=0, run_options={"callbacks": None})  # the default ones print
    if job.plugin == "lightning":
        job.configure(by_epoch=True, trainer_options={"val_check_interval": 0.45})
    else:
        job.configure(every=0, hooks=[])
    return job


def group_samples(*nodes):
    """Return the samples by their step and its learning rate."""
    steps = defaultdict(list)
    for node in nodes:
        for step, rate, samples in node.get("batch", "step", "rate", "samples"):
            steps[step, round(rate, 9)] += samples
    return {step: sorted(samples) for step, samples in steps.items()}


def find_validations(*nodes):
    return {place for node in nodes for place in node.get("validation", "epoch", "step_in_epoch")}


@pytest.mark.soak
@pytest.mark.parametrize(("plugin", "options", "first", "second"), CASES.values(), ids=CASES)
def test_replacement_has_the_stock_samples_rates_and_validations(job, options, first, second, monkeypatch):
    if options.get("accumulate") == 1:
        monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")  # the toy's loss is a sum, so smaller batches change it
    job.configure(**options)
    stock = job.run("stock", has_run=False, **first)
    a = job.run("a", leaves_at=3, **first)
    b = job.run("b", **second)

    assert "A step of the job has" not in a.output
    assert "this machine makes it as" in b.output
    assert group_samples(a, b) == group_samples(stock)
    assert find_validations(a, b) == find_validations(stock)
    assert max(map(len, a.get("batch", "samples") + b.get("batch", "samples"))) == job.make_toy("a").batch


@pytest.mark.soak
@pytest.mark.parametrize(("plugin", "options"), [("hf", {}), ("hf", UNDISPATCHED)])
def test_unequal_machines_divide_a_stream(job, options):
    job.configure(samples=400, accumulate=1, max_steps=20, **SHARDS, **options)
    a, b = job.run_fleet(a=TWO, b=ONE)

    assert "stream" not in (a.output + b.output).replace(str(job.folder), "")
    samples = count_samples(a, b)
    assert samples.total() == len(samples) == (80 if "job has 4 samples" in b.output else 40)


@pytest.mark.parametrize(("plugin", "max_steps", "ranks"), [soak("hf", 0, 2), ("hf", 16, 1), soak("lightning", 0, 1)])
def test_overestimated_epochs_train_the_stock_packs(job, max_steps, ranks):
    job.configure(overestimates_packs=True, max_steps=max_steps, every=0)
    first = job.run("first", leaves_at=3)
    second = job.run("second", ranks=ranks)

    assert "steps are merged" in second.output
    assert count_samples(first, second) == count_samples(job.run_stock())


@pytest.mark.soak
@pytest.mark.parametrize(("method", "first", "second"), [("GRPO", 1, 2), ("RLOO", 2, 1)])
@pytest.mark.parametrize("plugin", ["trl"])
def test_each_prompt_gets_its_completions_once_in_an_epoch(job, method, first, second):
    job.configure(samples=12, batch=4, accumulate=1, method=method)
    nodes = [job.run("a", ranks=first, leaves_at=1), job.run("b", ranks=second)]

    assert count_samples(*nodes) == dict.fromkeys(range(12), 4)
    assert [len({*prompts}) for prompts in group_samples(*nodes).values()] == [2 * first] * (12 // first)


@pytest.mark.soak
@pytest.mark.parametrize("plugin", ["hf"])
def test_refused_machine_names_the_change_and_leaves_no_trace(job, monkeypatch):
    first = job.run("first", leaves_at=3)
    assert "in: batch size (2 here, 4 there)" in job.run("other", accumulate=1, fails=True).output
    with monkeypatch.context() as patch:
        patch.setenv("GRADIENTMAIL_CONTINUE_PREVIOUS", "1")
        refused = job.run("refused", accumulate=1, fails=True)
    fitting = job.run("fitting", accumulate=1, ranks=2)

    assert "this machine's has 2 samples (1 process x batch size 2 x accumulation 1)" in refused.output
    assert "Start this machine with 4 samples (1 process x batch size 2 x accumulation 2)" in refused.output
    assert count_samples(first, refused, fitting) == dict.fromkeys(range(38), 2)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("plugin", "options", "second", "text"),
    [
        ("hf", WARMING_ONE, WARMING_TWO, "warmup_steps: 4 here, 8 in the run"),
        ("lightning", ONE | {"divides_schedule": True}, TWO, "The learning rate schedule counts 10 steps"),
        ("lightning", EVERY_FOUR_BATCHES | {"stream": True, "max_steps": 9}, TWO, "read in order"),
    ],
)
def test_script_that_uses_its_number_of_processes_is_refused(job, options, second, text):
    job.configure(**options)
    job.run("first", leaves_at=3)

    assert text in job.run("second", fails=True, **second).output


@pytest.mark.soak
@pytest.mark.parametrize("plugin", ["hf"])
def test_other_estimate_of_the_packed_steps_follows_the_first(job):
    job.configure(overestimates_packs=True)
    job.run("first", max_steps=22, leaves_at=3)

    assert "All 22 steps are merged" in job.run("second", max_steps=20).output


def test_own_sampler_may_have_the_name_of_accelerates():
    sampler = type("BatchSamplerShard", (list,), {})([[0, 1], [2, 3]])
    assert str(describe_loader(DataLoader(range(4), batch_sampler=sampler), 2, 2, 1)).startswith("2 batches")
