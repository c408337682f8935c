"""Each fault in the records gets its row, verdict and first step."""

from dataclasses import replace

import pytest

from gradientmail_core.cli.compare.checks import judge
from gradientmail_core.cli.compare.record import Event, Record, SavedFile

DIFFERS, UNJUDGED = "differs", "can't judge"


def make_record(name, steps, **more):
    """A machine of a job with 8 steps, which evaluates and saves after every second one. A model is its step."""
    events, files = [], {"final.pt": SavedFile(9, frozenset([8]))}
    for step in steps:
        values = {"samples": [step], "rates": [1 / step], "loss": 5 - step // 5 * 4, "metrics": {"loss": 1 / step}}
        kinds = ["batch", "loss", "update"] + ["evaluation"] * (step % 2 == 0)
        events += [
            Event(kind=kind, rank=0, training=1, time=step, step=step, weights=[step], **values) for kind in kinds
        ]
        files |= {f"step-{step}.pt": SavedFile(step)} if step % 2 == 0 else {}
    events.append(Event(kind="end", rank=0, training=1, step=8, is_early=False, best={"final.pt": 1 / 8}, weights=[8]))
    return Record(name, events, files=files, **more)


def find_faults(late):
    """Steps 4 and 5 of the first machine are lost with it."""
    shared = [make_record("partner", [1, 3, 5]), make_record("first", [2, 4, 5], code=-9, is_replaced=True), late]
    rows = judge(make_record("stock", range(1, 9)), shared)
    return {row.name: (row.verdict, row.step) for row in rows if row.reason}


@pytest.fixture
def late():
    return make_record("late", [4, 6, 7, 8])


def test_lost_steps_may_be_repeated(late):
    assert find_faults(late) == {}


@pytest.mark.parametrize(
    ("kind", "step", "change", "row", "expected"),
    [
        ("batch", 6, {"samples": [1]}, "samples", (DIFFERS, 6)),
        ("batch", 4, {"samples": [1]}, "samples", (DIFFERS, 1)),
        ("batch", 6, {"samples": [6, 2]}, "samples", (DIFFERS, 6)),
        ("batch", 6, {"samples": [99]}, "samples", (UNJUDGED, 6)),
        ("update", 7, {"rates": [1 / 8]}, "learning rate", (DIFFERS, 7)),
        ("evaluation", 6, {"kind": "other"}, "evaluations", (DIFFERS, 6)),
        ("evaluation", 8, {"weights": [7]}, "best and saved weights", (DIFFERS, None)),
        ("loss", 8, {"loss": 9}, "training loss, last quarter", (DIFFERS, None)),
        ("loss", 8, {"loss": float("nan")}, "training loss, last quarter", (DIFFERS, None)),
        ("end", 8, {"weights": [7]}, "final weights", (DIFFERS, 8)),
        ("end", 8, {"step": 7}, "optimizer steps", (DIFFERS, 7)),
        ("end", 8, {"kind": "other"}, "trainings", (DIFFERS, None)),
    ],
)
def test_wrong_event_is_found(late, kind, step, change, row, expected):
    vars(next(one for one in late.find(kind) if one.step == step)).update(change)
    assert find_faults(late) == {row: expected}


@pytest.mark.parametrize(("trained", "verdict"), [([1, 2] * 3, DIFFERS), ([1, 2, 3] * 2, UNJUDGED)])
def test_drop_last_may_leave_out_the_same_sample_twice(trained, verdict):
    records = [make_record(name, range(1, 7)) for name in ("stock", "late")]
    for record, samples in zip(records, ([1, 2, 3, 1, 2, 4], trained), strict=True):
        for batch, sample in zip(record.find("batch"), samples, strict=True):
            batch.samples = [sample]
    assert [row.verdict for row in judge(records[0], records[1:]) if row.name == "samples"] == [verdict]


@pytest.mark.parametrize(("drawn", "verdict"), [([1, 1, 2, 2, 3, 3], UNJUDGED), ([1, 1, 2, 2, 1, 1], DIFFERS)])
def test_dataset_that_reshuffles_itself_is_not_judged(drawn, verdict):
    records = [make_record(name, range(1, 7)) for name in ("stock", "late")]
    for record, samples in zip(records, (drawn, [1, 1, 1, 1, 1, 2]), strict=True):
        record.events.extend(Event(kind="epoch", rank=0, training=1, step=step) for step in (0, 3))
        for batch, sample in zip(record.find("batch"), samples, strict=True):
            batch.samples = [sample]
    assert [row.verdict for row in judge(records[0], records[1:]) if row.name == "samples"] == [verdict]


def test_file_on_another_disk_is_not_overwritten(late):
    late.files["step-2.pt"] = SavedFile(5)
    assert find_faults(late) and not find_faults(replace(late, disk="other"))


def test_counter_that_runs_ahead_is_found():
    rows = judge(make_record("stock", range(1, 9)), [make_record("late", [2, 4, 6, 8, 8, 8, 8, 8])])
    assert [row.verdict for row in rows if row.name == "learning rate"] == [DIFFERS]


def test_schedule_of_a_few_steps_is_not_judged_after_a_kill():
    shared = [make_record("first", [2], is_replaced=True), make_record("late", [4, 6, 8, 8, 8, 8, 8])]
    rows = judge(make_record("stock", range(1, 9)), shared)
    assert [row.verdict for row in rows if row.name == "learning rate"] == [UNJUDGED]


@pytest.mark.parametrize(("weights", "verdicts"), [(20, []), (21, [UNJUDGED])])
def test_converted_model_must_be_the_same_on_all_machines(late, weights, verdicts):
    stock, partner = make_record("stock", range(1, 9)), make_record("partner", [1, 2, 3, 5])
    for record, tensor in ((stock, 10), (partner, 20), (late, weights)):
        record.files["pruned.safetensors"] = SavedFile(9, frozenset([tensor]))
    assert [row.verdict for row in judge(stock, [partner, late]) if row.reason] == verdicts


def test_missing_and_overwritten_files_are_found(late):
    assert find_faults(replace(late, files=late.files | {"step-2.pt": SavedFile(4)})) == {"saved files": (DIFFERS, 2)}
    del late.files["step-6.pt"]
    assert find_faults(late) == {"saved files": (DIFFERS, 6)}


@pytest.mark.parametrize("code", [1, None])
def test_machine_that_fails_or_hangs_is_found(late, code):
    assert find_faults(replace(late, code=code)) == {"exit codes": (DIFFERS, 8)}


@pytest.mark.parametrize(("first", "verdict"), [(1, DIFFERS), (5, UNJUDGED)])
def test_only_a_resumed_epoch_may_lack_its_short_batch(first, verdict):
    records = [make_record(name, range(first, first + 4)) for name in ("stock", "late")]
    for record, rest in zip(records, ([1, 2], [5]), strict=True):
        for batch, samples in zip(record.find("batch"), (rest, [1, 2], [3, 4], [5]), strict=True):
            batch.samples = samples
    assert [row.verdict for row in judge(records[0], records[1:]) if row.name == "samples"] == [verdict]


def test_earlier_checkpoint_may_only_get_the_weights_scored_at_its_step(late):
    late.files["step-2.pt"] = SavedFile(5, frozenset([2]))
    assert find_faults(late) == {}
    late.files["step-2.pt"] = SavedFile(5, frozenset([4]))
    assert find_faults(late) == {"saved files": (DIFFERS, 2)}


@pytest.mark.parametrize(("ranks", "verdict"), [(1, DIFFERS), (2, UNJUDGED)])
def test_only_several_processes_pad_an_epoch(ranks, verdict):
    records = [make_record(name, range(1, 9)) for name in ("stock", "late")]
    for record, padding in zip(records, ([1, 2], [3, 3]), strict=True):
        for batch, sample in zip(record.find("batch"), [1, 2, 3] * 2 + padding, strict=True):
            batch.samples, batch.rank = [sample], batch.step % ranks
    assert [row.verdict for row in judge(records[0], records[1:]) if row.name == "samples"] == [verdict]


@pytest.mark.parametrize(("slope", "verdict"), [(1, UNJUDGED), (0, DIFFERS)])
def test_higher_start_explains_only_a_loss_that_falls(slope, verdict):
    shared = [make_record("partner", [1, 3, 5, 7]), make_record("first", [2, 4, 6, 8])]
    for event in (one for record in shared for one in record.find("loss")):
        event.loss = 10 + slope * (event.loss - 5)
    rows = judge(make_record("stock", range(1, 9)), shared)
    assert {row.name: row.verdict for row in rows}["training loss, last quarter"] == verdict


def make_fp16_record(name, steps):
    """Its first step overflows, and holds the schedule."""
    record = make_record(name, steps)
    for one in record.find("update"):
        one.rates = [100 - max(one.step - 1, steps[0])]
    record.find("update")[0].kind = "overflow"
    return record


@pytest.mark.parametrize(
    ("steps", "rate", "faults"),
    [
        ([5, 5, 6, 7, 8], 94, []),
        ([5, 6, 7, 8], 95, []),
        ([5, 6, 7, 8], 98, ["learning rate"]),
        ([5, 5, 6, 6, 7, 8], 95, ["samples"]),
    ],
)
def test_only_steps_that_fp16_has_skipped_may_be_repeated_or_shift_the_schedule(steps, rate, faults):
    shared = [make_fp16_record("partner", [1, 2, 3, 4]), make_fp16_record("late", steps)]
    next(one for one in shared[1].find("update") if one.step == 6).rates = [rate]
    rows = judge(make_fp16_record("stock", range(1, 9)), shared)
    assert [row.name for row in rows if row.reason] == faults
