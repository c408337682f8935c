"""The same command makes the first machine's steps on any number of processes."""

import pytest
from torch.utils.data import DataLoader

from gradientmail_core.plugin.torch import describe_loader
from tests.split_work.devices import Command, read_records, read_samples, read_steps

CASES = {
    "drop_last": (Command(drop_last=True), 1, 2),
    "smaller_batch": (Command(samples=44, batch=8, accumulate=1), 1, 4),
    "more_accumulation": (Command(samples=43, drop_last=True), 2, 1),
    "derived_steps": (Command(samples=40, steps=20, options=("derived", "warmup")), 1, 2),
    "stream": (Command(data="stream", samples=40, steps=14), 1, 2),
    "stream_of_two": (Command(data="stream", samples=40, steps=9), 2, 1),
    "shards": (Command(data="shards", batch=4, accumulate=1, steps=14, options=("undispatched",)), 1, 2),
    "lightning": (Command("lightning", drop_last=True), 1, 2),
    "lightning_smaller_batch": (Command("lightning", batch=4, accumulate=1), 1, 2),
    "lightning_of_two": (Command("lightning", samples=80), 2, 1),
    "lightning_shards": (Command("lightning", "shards", samples=40, steps=9), 1, 2),
}


@pytest.mark.soak
@pytest.mark.parametrize(("command", "first", "second"), CASES.values(), ids=CASES)
def test_replacement_has_the_stock_samples_rates_and_validations(command, first, second, tmp_path):
    command.run(tmp_path / "stock", first, is_shared=False)
    assert "A step of the job has" in command.run(tmp_path, first, until=3)
    assert "this machine makes it as" in command.run(tmp_path, second)
    assert read_steps(tmp_path) == read_steps(tmp_path / "stock")
    assert max(len(samples) for *_, samples in read_records(tmp_path)) == command.batch


@pytest.mark.soak
@pytest.mark.parametrize("options", [(), ("undispatched",)])
def test_unequal_machines_divide_a_stream(options, tmp_path):
    command = Command(data="shards", samples=400, accumulate=1, steps=20, options=("together", *options))
    for machine in [command.start(tmp_path, processes) for processes in (2, 1)]:
        output, _ = machine.communicate(120)
        assert machine.returncode == 0 and "stream" not in output.replace(str(tmp_path), ""), output
    samples = read_samples(tmp_path)
    assert len(samples) == len({*samples}) == (80 if "job has 4 samples" in output else 40)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("command", "second"),
    [(Command(data="packs"), 2), (Command(data="packs", steps=16), 1), (Command("lightning", "packs"), 1)],
)
def test_overestimated_epochs_train_the_stock_packs(command, second, tmp_path):
    command.run(tmp_path / "stock", 1, is_shared=False)
    command.run(tmp_path, 1, until=3)
    assert "steps are merged" in command.run(tmp_path, second)
    assert read_samples(tmp_path) == read_samples(tmp_path / "stock")


@pytest.mark.soak
@pytest.mark.parametrize(("method", "first", "second"), [("GRPO", 1, 2), ("RLOO", 2, 1)])
def test_each_prompt_gets_its_completions_once_in_an_epoch(method, first, second, tmp_path):
    command = Command("trl", samples=12, batch=4, accumulate=1, options=(method,))
    command.run(tmp_path, first, until=1)
    command.run(tmp_path, second)
    assert read_samples(tmp_path) == sorted([*range(12)] * 4)
    assert [len({*prompts}) for prompts in read_steps(tmp_path).values()] == [2 * first] * (12 // first)


@pytest.mark.soak
def test_refused_machine_names_the_change_and_leaves_no_trace(tmp_path):
    Command().run(tmp_path, 1, until=3)
    output = Command(accumulate=1).run(tmp_path, 1, fails=True)
    assert "this machine's has 2 samples (1 process x batch size 2 x accumulation 1)" in output
    assert "Start this machine with 4 samples (1 process x batch size 2 x accumulation 2)" in output
    Command(accumulate=1).run(tmp_path, 2)
    assert read_samples(tmp_path) == sorted([*range(38)] * 2)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("command", "text"),
    [(Command(options=("warmup",)), "counts 4 steps"), (Command("lightning", "stream", steps=9), "read in order")],
)
def test_script_that_uses_its_number_of_processes_is_refused(command, text, tmp_path):
    command.run(tmp_path, 1, until=3)
    assert text in command.run(tmp_path, 2, fails=True)


@pytest.mark.soak
def test_other_estimate_of_the_packed_steps_follows_the_first(tmp_path):
    Command(data="packs", steps=22).run(tmp_path, 1, until=3)
    assert "All 22 steps are merged" in Command(data="packs", steps=20).run(tmp_path, 1)


def test_own_sampler_may_have_the_name_of_accelerates():
    sampler = type("BatchSamplerShard", (list,), {})([[0, 1], [2, 3]])
    assert str(describe_loader(DataLoader(range(4), batch_sampler=sampler), 2, 2, 1)).startswith("2 batches")
