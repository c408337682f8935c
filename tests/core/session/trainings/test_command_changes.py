"""Which changes of a command make another training: its options, the files that they name, and loaded adapters."""

import os
import sys
import time
import types
from dataclasses import replace
from pathlib import Path

import pytest

from gradientmail_core.protocol.strict_json import canonical_json
from gradientmail_core.protocol.training_records import parse_training
from gradientmail_core.session.trainings.command_line import describe_command, name_files
from gradientmail_core.session.trainings.same_training import OWN_SAVE, Comparison
from gradientmail_core.utils.process_start import find_process_start
from tests.core.session.trainings.test_same_training import (
    DOUBTFUL,
    DRAWN,
    EQUAL,
    FIRST,
    OTHER,
    REDRAWN,
    RESUMED,
    judge,
    make,
)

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
    assert judge(make(second, outputs=outputs), make(first, outputs=outputs)) == OTHER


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
    assert judge(make("--teacher a.yaml --student b.yaml"), stored) == OTHER


@pytest.mark.parametrize("form", ["{}", "{}/weights.bin", "{}/*.bin", "{0}/weights.bin,{0}/notes.txt", "./{}/"])
@pytest.mark.parametrize("data", ["a", "a stream"])
def test_inputs_count_by_their_content(form, data):
    for folder, last in {"first": "1", "moved": "1", "other": "2"}.items():
        write({f"{folder}/weights.bin": "0" * 1_500_000 + last, f"{folder}/notes.txt": "equal"})
    first, moved, other = (make(f"--teacher {form.format(name)}", data=data) for name in ("first", "moved", "other"))
    assert (judge(moved, first), judge(other, first)) == (EQUAL, OTHER)


@pytest.mark.parametrize("path", ["in/rows", "in"])
@pytest.mark.parametrize("options", [{}, STREAM, RESUMED])
def test_changed_content_at_the_same_path(path, options):
    write({"in/rows": "first"})
    stored = make(f"--from {path}", data=options.get("data", "a"))
    write({"in/rows": "second"})
    assert judge(make(f"--from {path}", **options), stored) == OTHER


@pytest.mark.parametrize("path", ["results", "./results", "results/log.txt", "."])
@pytest.mark.parametrize("data", ["a", "a stream"])
def test_output_with_an_unknown_name_may_fill_up(path, data):
    write({"results/log.txt": "written by the script before it trains"})
    stored = make(f"--keep_in {path}", data=data, started_at=0)
    write({"results/log.txt": "longer", "results/last.pt": "weights"})
    assert judge(make(f"--keep_in {path}", data=data), stored) == EQUAL


def test_output_folder_with_earlier_results_may_grow():
    write({"results/old.pt": "weights"})
    stored = make("--keep_in results")
    write({"results/new.pt": "weights"})
    assert judge(make("--keep_in results"), stored) == EQUAL


def test_output_is_known_from_the_trainer():
    write({"a/last.pt": "first"})
    stored = make("--keep_in ./a", outputs=["./a"])
    write({"a/last.pt": "second"})
    assert judge(make("--keep_in ./a", outputs=["./a"]), stored) == EQUAL


def test_cache_beside_a_stream_is_no_change():
    write({"data/rows": "rows", "data/tokens": "made by the script"})
    os.utime("data/rows", (0, 0))
    stored = make("--data data", started_at=1, **STREAM)
    assert judge(make("--data data", **STREAM), stored) == EQUAL


def test_host_has_the_project_elsewhere(tmp_path, monkeypatch):
    def start(machine):
        write({tmp_path / machine / "data" / "rows": "rows"})
        monkeypatch.chdir(tmp_path / machine)
        return make(f"--data {tmp_path}/{machine}/data --keep_in {tmp_path}/{machine}/results")

    assert judge(start("host"), start("laptop")) == EQUAL


def test_process_has_started_before_its_files_and_after_its_parent():
    assert 0 < time.time() - find_process_start() < time.time() - os.path.getmtime(sys.executable)
    assert find_process_start() < os.path.getmtime(".")


def test_finished_model_needs_an_equal_batch_even_if_the_trainer_hides_it():
    stored = make("--batch_size 8 --accum_iter 1")
    assert judge(make("--batch_size 4 --accum_iter 2"), stored) == EQUAL
    assert judge(make("--batch_size 8 --accum_iter 2"), stored) == DOUBTFUL
    assert judge(make("--batch_size 64 --accum_iter 1", processes=2, batch="128"), stored) == DOUBTFUL


def test_edited_module_is_named_in_any_folder(tmp_path, monkeypatch):
    def start(text):
        write({"gradientmail_demo/train.py": "", "gradientmail_demo/losses.py": text})
        return with_command(make(), describe_command(sys.argv))

    module = types.SimpleNamespace(__file__=str(tmp_path / "gradientmail_demo" / "losses.py"))
    monkeypatch.setitem(sys.modules, "losses", module)
    monkeypatch.setattr(sys, "argv", ["gradientmail_demo/train.py"])
    stored = start("weight = 1")
    own = start("weight = 2")
    assert name_files(Comparison(own, stored).list_differences()) == ["gradientmail_demo/losses.py"]


NEW = make(adapter=0 * DRAWN, origin="added")
LOADED = make(adapter=DRAWN, origin="added")


def for_mlx(identity, **circumstances):
    settings = {**identity.settings, "trainer": "mlx-lm"}
    is_resumed = any(identity.evidence.weights.adapter)
    return replace(identity, settings=settings, circumstances=circumstances, is_resumed=is_resumed)


@pytest.mark.parametrize(
    ("own", "stored", "expected"),
    [
        (make(adapter=DRAWN * 1.002, origin="added"), LOADED, EQUAL),
        (make(adapter=REDRAWN, origin="added"), LOADED, OTHER),
        (make(adapter=DRAWN * 1.05, origin="added"), LOADED, DOUBTFUL),
        (make(adapter=0 * DRAWN, origin="added", weights=REDRAWN), NEW, EQUAL),
        (LOADED, NEW, OTHER),
        (NEW, LOADED, DOUBTFUL),  # only one machine needs the file
        (make(adapter=REDRAWN, origin="added", **RESUMED), LOADED, EQUAL),
        (for_mlx(LOADED), for_mlx(NEW), OTHER),
        (for_mlx(LOADED, **{OWN_SAVE: "1"}), for_mlx(NEW), DOUBTFUL),
        (for_mlx(LOADED, **{OWN_SAVE: "1"}), for_mlx(LOADED), EQUAL),
    ],
)
def test_loaded_adapter_is_part_of_the_model(own, stored, expected):
    assert judge(own, stored) == expected


def test_command_with_paths_is_read_back():
    write({"data/rows": "rows"})
    record = replace(FIRST, identity=make("--data data --bf16", adapter=DRAWN))
    assert parse_training(canonical_json(record)) == record
