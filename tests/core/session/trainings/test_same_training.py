"""Which stored training a machine means."""

import json
import math
import socket
from dataclasses import replace
from datetime import date
from pathlib import Path

import numpy as np
import pytest

from gradientmail_core.adapters.description.data_probes import probe_data
from gradientmail_core.protocol.strict_json import Rejected, canonical_json
from gradientmail_core.protocol.training_records import (
    Beginning,
    Data,
    Evidence,
    Identity,
    TrainingRecord,
    Weights,
    parse_training,
)
from gradientmail_core.session.trainings.command_history import Visit, rewind
from gradientmail_core.session.trainings.command_line import describe_command
from gradientmail_core.session.trainings.machine_options import select_values
from gradientmail_core.session.trainings.messages import describe_differences
from gradientmail_core.session.trainings.training_choice import Progress, TrainingChoice

OVER, ACTIVE, LEFT = Progress(is_over=True), Progress(is_active=True), Progress()


DRAWN, REDRAWN = np.random.default_rng(0).normal(size=(2, 64))
ROWS = {
    "a": [f"On Monday: {row} is even" for row in range(20)],
    "tomorrow": [f"On Tuesday: {row} is even" for row in range(20)],
    "reordered": [f"On Monday: {row} is even" for row in reversed(range(20))],
    "b": [f"On Monday: {row} is odd" for row in range(20)],
    "c": [f"On Monday: {row} is {'even' if row < 19 else 'odd'}" for row in range(20)],
}
PROBES = {name: probe_data(rows) for name, rows in ROWS.items()}


def make(
    command="",
    script="first",
    data="a",
    started_at=math.inf,
    outputs=(),
    adapter=(),
    weights=DRAWN,
    origin="",
    machine="",
    batch="8",
    **rest,
):
    settings = {"learning_rate": rest.pop("rate", "0.1"), "length": rest.pop("length", "2 epochs")}
    settings["data's samples"] = rest.pop("rows", "100")
    details = select_values({"seed": rest.pop("seed", 0), "loss": rest.pop("loss", "ipo"), "betas": (0.9, 0.999)})
    described = replace(describe_command(["train", *command.split()], started_at, outputs), code={"the script": script})
    evidence = Evidence(
        described,
        Weights({"layer": tuple(map(float, weights))}, origin, tuple(adapter)),
        PROBES.get(data, Data()),
        machine,
    )
    return Identity(settings, details, {"data": data, "batch size": batch}, command + script, evidence=evidence, **rest)


FIRST = TrainingRecord("a", None, make(), Beginning())


def find(own, progress, records=(FIRST,), after=None, is_launched=True):
    choice = TrainingChoice(records, progress.get, own if is_launched else replace(own, evidence=None), after, {after})
    found = choice.find_same() or (None if is_launched else choice.find_unfinished())
    return found and found.training


def find_in_state(own, stored, state):
    return find(own, {"a": state}, [replace(FIRST, identity=stored)])


def find_in_each_state(own, stored=FIRST.identity):
    return [find_in_state(own, stored, state) for state in (ACTIVE, LEFT, OVER)]


@pytest.mark.parametrize(
    "own",
    [
        make(data="tomorrow"),
        make(data="reordered"),
        make(processes=2, batch="16", rate="0.2"),
        make(machine="a library with other defaults", loss="hinge"),
        make("--output_dir elsewhere", weights=REDRAWN),
        make(weights=DRAWN * -1.001, origin="loaded"),
        make("--resume_from_checkpoint out/7", step=7, is_resumed=True, weights=DRAWN * 1.05),
        make("--batch-size=4 --grad_accum 2 --num_workers 8 --bf16 trainer.devices=2 --cache_dir /no/data"),
    ],
)
def test_machine_and_day_make_no_other_training(own):
    assert find_in_each_state(own) == ["a"] * 3


def test_values_with_a_path_the_host_or_the_date_continue_only_each_other():
    for value in ("/no/such/folder", f"on-{socket.gethostname()}", f"run-{date.today()}"):
        assert find_in_each_state(make(f"--label {value}"), make(f"--label {value}-2")) == ["a", "a", None]
        assert find_in_each_state(make(f"--label {value}"), make("--label first")) == [None] * 3


@pytest.mark.parametrize(
    "own",
    [
        *(make(rate="0.2"), make(length="3 epochs"), make(rows="99"), make(batch="16"), make(loss="hinge")),
        *(make(data="b"), make(data="c"), make(data="tomorrow", script="another prompt")),
        *map(make, ["--max_timestep 500", "--sentiment_weight=2", "--use_ema", "loss.name=l1", "--rank 8", "0.5"]),
        make("word"),
        make(weights=REDRAWN, origin="loaded"),
        make(weights=REDRAWN, origin="trained", script="another base"),
        make(weights=DRAWN * 1.05, script="a tuned base"),
    ],
)
def test_other_model_data_or_settings_are_another_training(own):
    assert find_in_each_state(own) == [None] * 3


@pytest.mark.parametrize(
    "own",
    [make(script="mended", weights=REDRAWN), make("--data_dir /no/data"), make(seed=1), make(weights=DRAWN * 1.05)],
)
def test_mended_bug_or_chance_continues_but_gets_no_finished_model(own):
    assert find_in_each_state(own) == ["a", "a", None]


@pytest.mark.parametrize("name", ["checkpoint", "data", "layers", "initial weights"])
def test_hyperparameter_counts_whatever_its_name(name):
    own = replace(make(data="reordered"), details={name: "#large"})
    assert find_in_each_state(own, replace(make(), details={name: "#small"})) == [None] * 3


RESUMED = {"step": 7, "is_resumed": True}


@pytest.mark.parametrize("change", [{"rate": "0.01"}, {"loss": "that of the second half"}])
def test_what_a_checkpoint_restores_is_no_setting(change):
    resumed = make("--resume out/7", **change, **RESUMED)
    assert find_in_each_state(resumed) == find_in_each_state(make(), resumed) == ["a", "a", None]
    assert rewind([Visit(FIRST, 1)], resumed, 2) == []


def test_layers_that_a_checkpoint_has_unfrozen_begin_no_training():
    stored = replace(FIRST, identity=make(**RESUMED))
    assert TrainingChoice([stored], lambda _: LEFT, make(), has_other_model=lambda _: True).find_same() == stored


@pytest.mark.parametrize(
    "change", [{"command": "--lr 0.2"}, {"script": "edited", "rate": "0.2"}, {"data": "b"}, {"length": "3 epochs"}]
)
def test_checkpoint_hides_no_change_by_the_user(change):
    assert find_in_each_state(make(**change, **RESUMED)) == [None] * 3


def test_checkpoint_in_a_sweep_finds_the_training_with_its_settings():
    records = [FIRST, TrainingRecord("b", None, make(rate="0.2"), Beginning(1))]
    assert [find(make(rate=one, **RESUMED), {"a": LEFT, "b": LEFT}, records) for one in ("0.1", "0.2")] == ["a", "b"]


@pytest.mark.parametrize("state", [ACTIVE, LEFT, OVER])
@pytest.mark.parametrize("slot", range(3))
def test_replacements_may_keep_the_flag_for_an_option_of_their_machine(state, slot):
    begun = TrainingRecord("b", None, make("--slot 0", rate="0.2"), Beginning(1), instead_of="a")
    joined = replace(begun, identity=make("--slot 1", rate="0.2"), instead_of=None)
    choice = TrainingChoice([FIRST, begun, joined], {"a": LEFT, "b": state}.get, make(f"--slot {slot}", rate="0.2"))
    assert choice.find_previous().training == "b"


def test_files_count_by_their_content_and_configurations_by_their_options(tmp_path, monkeypatch):
    def describe(folder, beta=0.1, tokens="1 2"):
        Path(folder).mkdir()
        Path(folder, "train.bin").write_text(tokens)
        Path(f"{folder}.yaml").write_text(f"loss:\n  beta: {beta}\noutput_dir: {folder}\ndata_dir: {folder}")
        return make(f"--config {folder}.yaml", data="a stream")

    monkeypatch.chdir(tmp_path)
    first = describe("first")
    others = describe("moved"), describe("tuned", beta=0.2), describe("mended", tokens="2 1")
    assert [find_in_each_state(one, first) for one in others] == [["a"] * 3, [None] * 3, [None] * 3]


def test_job_without_steps_and_machines_gives_way():
    states = Progress(is_empty=True), Progress(is_empty=True, is_active=True)
    assert [find(make(processes=2, batch="16"), {"a": one}) for one in states] == [None, "a"]


def test_record_of_an_earlier_format_is_continued():
    stored = json.loads(canonical_json(FIRST))
    del stored["instead_of"], stored["is_guest"], stored["identity"]["evidence"]
    stored["identity"]["details"] |= {"loss": "ipo", "betas": "(0.9, 0.999)"}
    older = parse_training(json.dumps(stored)).identity
    assert find_in_each_state(make(), older) == ["a"] * 3
    assert find_in_each_state(make("--output_dir elsewhere"), older) == ["a", "a", None]
    assert find_in_each_state(make(script="mended", data="b"), older) == [None] * 3


def test_only_own_line_continues_with_another_length_and_never_after_an_early_stop():
    states = [{"a": one} for one in (LEFT, OVER, replace(OVER, is_stopped=True))]
    assert [find(make(length="3 epochs"), one, is_launched=False) for one in states] == ["a", "a", None]
    assert [find(make(length="3 epochs"), one) for one in states] == [None] * 3


def test_place_tells_equal_trainings_apart_whoever_has_recorded_them():
    own = make("--gpus 2", processes=2, batch="16")
    known = {"a": OVER, "b": ACTIVE}, [FIRST, TrainingRecord("b", "a", own, Beginning(1))]
    assert (find(own, *known), find(own, *known, after="a")) == ("a", "b")
    assert find(make(), {"a": OVER}, after="a") is None


def test_script_may_leave_out_a_finished_training():
    records = [FIRST, TrainingRecord("b", "a", make(data="b"), Beginning(1))]
    assert [find(make(data=data), {"a": OVER, "b": LEFT}, records) for data in ("b", "tomorrow")] == ["b", "a"]


def test_command_goes_back_only_to_retry():
    visits = [Visit(FIRST, 1, has_ended=True), Visit(replace(FIRST, identity=make(data="b")), 1)]
    assert [len(rewind(visits, own, 2)) for own in (make(), make(data="b"), make(rate="0.2"))] == [0, 1, 2]
    assert rewind(visits, make(data="c"), 1) == visits and rewind(visits[:1], make(), 2) == visits[:1]


def test_paths_keys_and_settings_of_the_machine_are_not_stored():
    values = {"hub_token": "x", "output_dir": "x", "gradient_accumulation_steps": 2, "bf16": True, "beta": 0.1}
    selected = select_values(values | {"loss_type": "ipo"})
    assert selected.keys() == {"beta", "loss_type"} and "ipo" not in str(selected)


def test_record_is_read_back_or_rejected():
    assert parse_training(canonical_json(FIRST)) == FIRST
    for bad in (replace(FIRST, beginning=Beginning(1, "../x")), replace(FIRST, identity=make(rate=1)), []):
        assert isinstance(parse_training(canonical_json(bad)), Rejected)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"command": "--lr 2e-1", "rate": "[0.2]"}, "--lr"),
        ({"rate": "0.2"}, "learning_rate"),
        ({"command": "--passes 3", "length": "3 epochs", "rate": "0.2"}, "--passes and learning_rate"),
        ({"command": "--a 3 --b 3 --kind dpo", "loss": "dpo"}, "--a, --b and --kind"),
        ({"data": "b", "rows": "200", "script": "second"}, "data"),
    ],
)
def test_each_change_is_named_once(change, expected):
    own, other = (
        replace(one, details={**one.details, "learning rates": one.settings["learning_rate"]})
        for one in (make(**change), make())
    )
    stored = replace(FIRST, identity=other)
    assert describe_differences(TrainingChoice([stored], lambda _: LEFT, own), stored) == expected
