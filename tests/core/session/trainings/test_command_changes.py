"""Which changes of a command make another training: its options, the files that they name, and loaded adapters."""

import json
import os
import sys
import time
import types
from dataclasses import replace
from pathlib import Path

import pytest

from gradientmail_core.protocol.strict_json import canonical_json
from gradientmail_core.protocol.training_records import Beginning, TrainingRecord, parse_training
from gradientmail_core.session.trainings.command_line import describe_command, name_files
from gradientmail_core.session.trainings.evidence import mark_outputs
from gradientmail_core.session.trainings.same_training import OWN_SAVE, Change, Comparison
from gradientmail_core.session.trainings.training_choice import Progress, TrainingChoice
from gradientmail_core.utils.process_start import find_process_start
from tests.core.session.trainings.test_same_training import (
    ACTIVE,
    DRAWN,
    FIRST,
    LEFT,
    OVER,
    REDRAWN,
    RESUMED,
    find,
    find_in_each_state,
    find_in_state,
    make,
)

SAME = ["a", "a", "a"]
ONLY_CONTINUES = ["a", "a", None]
OTHER = [None, None, None]
IGNORED = (Change.MACHINE, Change.PRODUCT, Change.CHANCE)
STREAM = {"data": "a stream"}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(files):
    for path, text in files.items():
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_text(text)


def with_command(identity, command):
    return replace(identity, evidence=replace(identity.evidence, command=command))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("--drop_path 0.1", "--drop_path 0.5"),
        ("--negatives_per_batch 4", "--negatives_per_batch 8"),
        ("--output 10", "--output 20"),
        ("--output sigmoid", "--output tanh"),
        ("--amp 0.5", "--amp 2"),
        ("--project true", "--project false"),
        ("experiment=small", "experiment=large"),
        ("model.output=sigmoid", "model.output=tanh"),
        ("--strategy auto", "--strategy greedy"),
        ("--fp16 cifar", "--fp16 mnist"),
        ("--workers 4 cifar", "--workers 4 mnist"),
        ("--dataloader_drop_last", ""),
        ("--separator *", "--separator ,"),
        ("--prompt ###-Instruction:-translate", "--prompt ###-Instruction:-summarize"),
        ("--model org/small", "--model org/large"),
        ("--method lora", "--method dora"),
        ("--seed 1", "--seed 2"),
    ],
)
def test_options_count_whatever_their_names(first, second):
    for folder in ("lora", "dora"):  # the script names its outputs after its options
        Path(folder).mkdir()
    write({"1": "equal", "2": "equal"})
    outputs = ["lora", "dora"]
    assert find_in_each_state(make(second, outputs=outputs), make(first, outputs=outputs)) == OTHER


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"a.yaml": "_target_: Adam"}, {"a.yaml": "_target_: SGD"}),
        ({"a.yaml": "a: {b: {c: {d: {e: {f: {g: 1}}}}}}"}, {"a.yaml": "a: {b: {c: {d: {e: {f: {g: 2}}}}}}"}),
        ({"a.yaml": "width: 1", "b.yaml": "width: 3"}, {"a.yaml": "width: 2"}),
        ({"a.yaml": f"sizes: {[0] * 600}"}, {"a.yaml": f"sizes: {[0] * 599 + [1]}"}),
    ],
)
def test_no_entry_of_a_configuration_is_overlooked(first, second):
    write(first)
    stored = make("--teacher a.yaml --student b.yaml")
    write(second)
    assert find_in_each_state(make("--teacher a.yaml --student b.yaml"), stored) == OTHER


@pytest.mark.parametrize("form", ["{}", "{}/weights.bin", "{}/*.bin", "{0}/weights.bin,{0}/notes.txt", "./{}/"])
@pytest.mark.parametrize("data", ["a", "a stream"])
def test_inputs_count_by_their_content(form, data):
    for folder, last in {"first": "1", "moved": "1", "other": "2"}.items():
        write({f"{folder}/weights.bin": "0" * 1_500_000 + last, f"{folder}/notes.txt": "equal"})
    first, moved, other = (make(f"--teacher {form.format(name)}", data=data) for name in ("first", "moved", "other"))
    assert (find_in_each_state(moved, first), find_in_each_state(other, first)) == (SAME, OTHER)


@pytest.mark.parametrize(
    ("path", "options", "expected"),
    [
        ("in/rows", {}, OTHER),
        ("in", STREAM, OTHER),
        ("in", {}, ONLY_CONTINUES),  # it may be an output folder with earlier results
        ("in/rows", RESUMED, ONLY_CONTINUES),
    ],
)
def test_changed_content_at_the_same_path(path, options, expected):
    write({"in/rows": "first"})
    stored = make(f"--from {path}", data=options.get("data", "a"))
    write({"in/rows": "second"})
    assert find_in_each_state(make(f"--from {path}", **options), stored) == expected


@pytest.mark.parametrize("path", ["results", "./results", "results/log.txt", "."])
@pytest.mark.parametrize("data", ["a", "a stream"])
def test_output_with_an_unknown_name_may_fill_up(path, data):
    write({"results/log.txt": "written by the script before it trains"})
    stored = make(f"--keep_in {path}", data=data, started_at=0)
    write({"results/log.txt": "longer", "results/last.pt": "weights"})
    assert find_in_each_state(make(f"--keep_in {path}", data=data), stored) == SAME


def test_output_folder_with_earlier_results_may_grow():
    write({"results/old.pt": "weights"})
    stored = make("--keep_in results")
    write({"results/new.pt": "weights"})
    assert find_in_each_state(make("--keep_in results"), stored) == SAME


def test_output_is_known_from_the_trainer_or_an_earlier_training():
    def start():
        return mark_outputs(make("--keep_in ./a --also b", outputs=["./a"]), [earlier])

    earlier = make("--also b --lr 1")
    write({"a/last.pt": "first", "b/last.pt": "first"})
    stored = start()
    write({"a/last.pt": "second", "b/last.pt": "second"})
    assert find_in_each_state(start(), stored) == SAME


def test_cache_beside_a_stream_is_no_change():
    write({"data/rows": "rows", "data/tokens": "made by the script"})
    os.utime("data/rows", (0, 0))
    stored = make("--data data", started_at=1, **STREAM)
    assert find_in_each_state(make("--data data", **STREAM), stored) == SAME


def test_host_has_the_project_elsewhere(tmp_path, monkeypatch):
    def start(machine):
        write({tmp_path / machine / "data" / "rows": "rows"})
        monkeypatch.chdir(tmp_path / machine)
        return make(f"--data {tmp_path}/{machine}/data --keep_in {tmp_path}/{machine}/results")

    assert find_in_each_state(start("host"), start("laptop")) == SAME


def test_process_has_started_before_its_files_and_after_its_parent():
    assert 0 < time.time() - find_process_start() < time.time() - os.path.getmtime(sys.executable)
    assert find_process_start() < os.path.getmtime(".")


def test_finished_model_needs_an_equal_batch_even_if_the_trainer_hides_it():
    stored = make("--batch_size 8 --accum_iter 1")
    assert find_in_each_state(make("--batch_size 4 --accum_iter 2"), stored) == SAME
    assert find_in_each_state(make("--batch_size 8 --accum_iter 2"), stored) == ONLY_CONTINUES
    assert (
        find_in_each_state(make("--batch_size 64 --accum_iter 1", processes=2, batch="128"), stored) == ONLY_CONTINUES
    )


def test_checkpoint_without_a_step_is_another_model():
    assert find_in_state(make("--resume b.pt", weights=REDRAWN), make("--resume a.pt"), OVER) is None


def test_edited_module_is_named_in_any_folder(tmp_path, monkeypatch):
    def start(text):
        write({"gradientmail_demo/train.py": "", "gradientmail_demo/losses.py": text})
        return with_command(make(), describe_command(sys.argv))

    module = types.SimpleNamespace(__file__=str(tmp_path / "gradientmail_demo" / "losses.py"))
    monkeypatch.setitem(sys.modules, "losses", module)
    monkeypatch.setattr(sys, "argv", ["gradientmail_demo/train.py"])
    stored = start("weight = 1")
    own = start("weight = 2")
    assert find_in_each_state(own, stored) == ONLY_CONTINUES
    assert name_files(Comparison(own, stored).select(Change.EDIT)) == ["gradientmail_demo/losses.py"]


def test_each_ignored_difference_is_named():
    write({"a/rows": "rows", "b/rows": "rows"})
    own = make("--data b --num_workers 8 --bf16 --output_dir there", machine="other", seed=1)
    names = Comparison(own, make("--data a --num_workers 2 --output_dir here")).select(*IGNORED)
    assert names == ["--data", "--num_workers", "--bf16", "--output_dir", "seed", "GPUs or libraries"]
    assert Comparison(own, own).select(*IGNORED) == []


@pytest.mark.parametrize(
    ("own", "may_join"),
    [
        (make("--slot 1"), True),
        (make("--slot 1", **STREAM), True),
        (make("--my_gpu second", **STREAM), True),
        (make("--dataset org/other", **STREAM), False),
        (make("--slot 1", rate="0.2"), False),
        (make("--slot 1", data="b"), False),
        (make("--loss hinge", loss="hinge"), False),
    ],
)
def test_unknown_flag_without_an_effect_joins_only_machines_that_train(own, may_join):
    stored = replace(FIRST, identity=make(data=own.circumstances["data"].replace("b", "a")))
    results = [TrainingChoice([stored], {"a": state}.get, own).may_try_joining(stored) for state in (ACTIVE, LEFT)]
    assert results == [may_join, False]


def test_guest_continues_but_gets_no_finished_model():
    records = [FIRST, replace(FIRST, identity=make("--slot 1"), is_guest=True)]
    assert [find(make("--slot 1"), {"a": state}, records) for state in (ACTIVE, LEFT, OVER)] == ONLY_CONTINUES


NEW = make(adapter=0 * DRAWN, origin="added")
LOADED = make(adapter=DRAWN, origin="added")


def for_mlx(identity, **circumstances):
    settings = {**identity.settings, "trainer": "mlx-lm"}
    is_resumed = any(identity.evidence.weights.adapter)
    return replace(identity, settings=settings, circumstances=circumstances, is_resumed=is_resumed)


@pytest.mark.parametrize(
    ("own", "stored", "expected"),
    [
        (make(adapter=DRAWN * 1.002, origin="added"), LOADED, SAME),
        (make(adapter=REDRAWN, origin="added"), LOADED, OTHER),
        (make(adapter=DRAWN * 1.05, origin="added"), LOADED, ONLY_CONTINUES),
        (make(adapter=DRAWN * 1.05, origin="added", script="another adapter"), LOADED, OTHER),
        (make(adapter=0 * DRAWN, origin="added", weights=REDRAWN), NEW, SAME),
        (LOADED, NEW, OTHER),
        (NEW, LOADED, ONLY_CONTINUES),  # only one machine needs the file
        (make(adapter=REDRAWN, origin="added", **RESUMED), LOADED, SAME),
        (for_mlx(LOADED), for_mlx(NEW), OTHER),
        (for_mlx(LOADED, **{OWN_SAVE: "1"}), for_mlx(NEW), ONLY_CONTINUES),
        (for_mlx(LOADED, **{OWN_SAVE: "1"}), for_mlx(LOADED), SAME),
    ],
)
def test_loaded_adapter_is_part_of_the_model(own, stored, expected):
    assert find_in_each_state(own, stored) == expected


def test_job_without_steps_takes_the_adapter_of_one_machine():
    assert find_in_state(for_mlx(LOADED), for_mlx(NEW), Progress(is_active=True, is_empty=True)) == "a"


OLDER = "--lr 0.1 --loss ipo --drop_path 0.1 --my_gpu 0 --data_dir data --labels labels.txt --output_dir out fold"
OLDER_COMMAND = {
    "options": {"--lr": "0.1", "--loss": "#6a731ebc410b", "--labels": "*"},
    "inputs": {"the content of --data_dir": "bf7219be61cd", "the content of --labels": "459facb4e7c6"},
    "code": {"the script": "first"},
    "batch": "1",
}
"""What 0.9.0 has stored of that command."""


def read_older_record():
    write({"data/rows": "rows", "labels.txt": "labels"})
    stored = json.loads(canonical_json(TrainingRecord("a", None, make(OLDER), Beginning())))
    stored["identity"]["evidence"]["command"] = OLDER_COMMAND
    del stored["is_guest"], stored["identity"]["evidence"]["weights"]["adapter"]
    return parse_training(json.dumps(stored)).identity


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("", "", SAME),
        ("--output_dir out", "--output_dir elsewhere", ONLY_CONTINUES),
        ("--drop_path 0.1", "--drop_path 0.5", ONLY_CONTINUES),  # the record doesn't show the first value
        ("--lr 0.1", "--lr 0.2", OTHER),
        ("--loss ipo", "", OTHER),
        ("--lr", "--use_ema --lr", OTHER),
    ],
)
def test_command_of_format_11_is_recognized(old, new, expected):
    stored = read_older_record()
    assert find_in_each_state(make(OLDER.replace(old, new)), stored) == expected


@pytest.mark.parametrize(("path", "expected"), [("data/rows", ONLY_CONTINUES), ("labels.txt", OTHER)])
def test_inputs_of_format_11_still_count(path, expected):
    stored = read_older_record()
    write({path: "changed"})
    assert find_in_each_state(make(OLDER), stored) == expected


def test_command_with_paths_is_read_back():
    write({"data/rows": "rows"})
    record = replace(FIRST, identity=make("--data data --bf16", adapter=DRAWN), is_guest=True)
    assert parse_training(canonical_json(record)) == record
