"""Whether two trainings are equal."""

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
    Start,
    TrainingRecord,
    Weights,
    parse_training,
)
from gradientmail_core.session.trainings.command_history import Visit, rewind
from gradientmail_core.session.trainings.command_line import describe_command
from gradientmail_core.session.trainings.machine_options import select_values
from gradientmail_core.session.trainings.messages import describe_differences
from gradientmail_core.session.trainings.same_training import Comparison

EQUAL, DOUBTFUL, OTHER = "equal", "doubtful", "other"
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


FIRST = TrainingRecord("a", None, make(), Beginning(), Start(1.5, "python train.py", "0" * 16, "1" * 16))


def judge(own, stored=FIRST):
    comparison = Comparison.of_record(own, stored) if isinstance(stored, TrainingRecord) else Comparison(own, stored)
    return OTHER if comparison.list_differences() else DOUBTFUL if comparison.list_doubts() else EQUAL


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
        make("--num_workers 8 --bf16 trainer.devices=2 --cache_dir /no/data"),
    ],
)
def test_machine_and_day_make_no_other_training(own):
    assert judge(own) == EQUAL


def test_option_with_a_path_the_host_or_the_date_counts():
    for value in ("/no/such/folder", f"on-{socket.gethostname()}", f"run-{date.today()}"):
        assert judge(make(f"--label {value}"), make(f"--label {value}-2")) == OTHER


@pytest.mark.parametrize(
    "own",
    [
        *(make(rate="0.2"), make(length="3 epochs"), make(rows="99"), make(batch="16"), make(loss="hinge")),
        *(make(data="b"), make(data="c"), make(rows="101")),
        *map(make, ["--max_timestep 500", "--sentiment_weight=2", "--use_ema", "loss.name=l1", "--rank 8", "0.5"]),
        make("word"),
        make(script="mended"),
        make("--data_dir /no/data"),
        make(weights=REDRAWN, origin="loaded"),
        make(weights=REDRAWN, origin="trained"),
        make(weights=DRAWN * 1.05),
    ],
)
def test_other_model_data_or_settings_are_another_training(own):
    assert judge(own) == OTHER


def test_what_the_script_may_have_drawn_is_only_a_doubt():
    assert judge(make(seed=1)) == judge(make(loss="run-8f3a91"), make(loss="run-77b210")) == DOUBTFUL
    assert judge(make(weights=REDRAWN, origin="seeded"), make(origin="seeded")) == DOUBTFUL


@pytest.mark.parametrize("values", [(None, 0), (False, 0), ("none", "no"), ("1.1", "1.10"), ("", None)])
def test_values_that_only_look_alike_differ(values):
    assert judge(*(make(loss=value) for value in values)) == OTHER
    assert judge(*(make(f"--depth={value}") for value in values)) == OTHER


@pytest.mark.parametrize("name", ["checkpoint", "data", "layers", "initial weights"])
def test_hyperparameter_counts_whatever_its_name(name):
    own = replace(make(data="reordered"), details={name: "#large"})
    assert judge(own, replace(make(), details={name: "#small"})) == OTHER


RESUMED = {"step": 7, "is_resumed": True}


@pytest.mark.parametrize("change", [{"rate": "0.01"}, {"loss": "that of the second half"}])
def test_what_a_checkpoint_restores_is_no_setting(change):
    resumed = make("--resume out/7", **change, **RESUMED)
    assert (judge(resumed), judge(make(), resumed)) == (EQUAL, DOUBTFUL)
    assert rewind([Visit(FIRST, 1)], resumed, 2) == []


@pytest.mark.parametrize(
    "change", [{"command": "--lr 0.2"}, {"script": "edited", "rate": "0.2"}, {"data": "b"}, {"length": "3 epochs"}]
)
def test_checkpoint_hides_no_change_by_the_user(change):
    assert judge(make(**change, **RESUMED)) == OTHER


def test_files_count_by_their_content_and_configurations_by_their_options(tmp_path, monkeypatch):
    def describe(folder, beta=0.1, tokens="1 2"):
        Path(folder).mkdir()
        Path(folder, "train.bin").write_text(tokens)
        Path(f"{folder}.yaml").write_text(f"loss:\n  beta: {beta}\noutput_dir: {folder}\ndata_dir: {folder}")
        return make(f"--config {folder}.yaml", data="a stream")

    monkeypatch.chdir(tmp_path)
    first = describe("first")
    others = describe("moved"), describe("tuned", beta=0.2), describe("mended", tokens="2 1")
    assert [judge(one, first) for one in others] == [EQUAL, OTHER, OTHER]


def test_older_record_is_compared_by_its_whole_command():
    def read(identity, *absent):
        stored = json.loads(canonical_json(replace(FIRST, identity=identity)))
        del stored["start"], stored["is_removed"]
        stored["identity"]["details"] |= {"loss": "ipo", "betas": "(0.9, 0.999)"}
        stored["identity"]["evidence"]["command"]["options"] = {"--depth": "0"}
        for name in absent:
            del stored["identity"][name]
        return parse_training(json.dumps(stored))

    older = read(make("--depth none"))
    assert [judge(own, older) for own in (make("--depth none"), make("--depth 0"))] == [EQUAL, OTHER]
    assert judge(make("--depth none", data="b"), older) == OTHER
    oldest = read(make(), "evidence")
    assert [judge(own, oldest) for own in (make("--depth 1"), make(rate="0.2"))] == [EQUAL, OTHER]


def test_other_framework_shows_only_the_length():
    def use(trainer, length):
        return replace(make(trainer), settings={"trainer": trainer, "length": length})

    assert [judge(use("mlx-lm", f"{n} steps"), use("Trainer", "9 steps")) for n in (9, 10)] == [DOUBTFUL, OTHER]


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
        ({"command": "--lr 2e-1", "rate": "[0.2]"}, "--lr and learning_rate (0.2 here, 0.1 there)"),
        ({"command": "--a 3 --kind dpo", "loss": "dpo"}, "--a, --kind and loss"),
        ({"data": "b", "rows": "200"}, "data's samples (200 here, 100 there)"),
    ],
)
def test_differences_are_named_with_readable_values(change, expected):
    own = make(**change)
    assert describe_differences(Comparison(own, make()).list_differences(), own, make()) == expected


def test_other_checkpoint_of_the_same_step_is_another_training():
    stored = make(step=10, is_resumed=True)
    assert judge(make(step=10, is_resumed=True, weights=REDRAWN), stored) == OTHER
    assert judge(make(step=20, is_resumed=True, weights=REDRAWN), stored) == EQUAL
