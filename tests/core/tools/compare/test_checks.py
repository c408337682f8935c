"""Each fault in the records gets its row, verdict and first step."""

from dataclasses import replace

import pytest

from gradientmail_core.tools.compare.checks import judge as judge_runs
from gradientmail_core.tools.compare.record import Event, Record, Runs, SavedFile, SavedTensor

DIFFERS, UNJUDGED = "differs", "can't judge"


def make_record(name, steps, **more):
    """A machine of a job with 8 steps, which evaluates and saves after every second one. A model is its step."""
    events, files = [], {"final.pt": SavedFile(9, frozenset([8]))}
    for step in steps:
        values = {"samples": [step], "rates": [1 / step], "loss": 5 - step // 5 * 4, "metrics": {"loss": 1 / step}}
        values |= {"shift": 0, "settings": {"momentum": [0.9]}, "has_scheduler": False, "is_catching_up": False}
        values |= {"sketch": [step, 1], "unclipped": 1, "has_moved": False, "is_rough": False}
        kinds = ["batch", "loss", "gradient", "update"] + ["evaluation"] * (step % 2 == 0)
        events += [
            Event(kind=kind, rank=0, training=1, time=step, step=step, weights=[step], **values) for kind in kinds
        ]
        files |= {f"step-{step}.pt": SavedFile(step)} if step % 2 == 0 else {}
    best = {"final.pt": 1 / 8}
    events.append(Event(kind="end", rank=0, training=1, time=8.5, step=8, is_early=False, best=best, weights=[8]))
    events[-1].optimizer_state = []
    return Record(name, events, files=files, **more)


def judge(stock, shared):
    """The same records stand for the moving and the still runs."""
    return judge_runs(Runs(stock, shared), Runs(stock, shared))


def find_faults(late):
    """Steps 4 and 5 of the first machine are lost with it."""
    shared = [make_record("partner", [1, 3, 5]), make_record("first", [2, 4, 5], code=-9, is_replaced=True), late]
    rows = judge(make_record("stock", range(1, 9)), shared)
    return {row.name: (row.verdict, row.step) for row in rows if row.reason}


@pytest.fixture
def late():
    return make_record("late", [4, 6, 7, 8])


@pytest.mark.parametrize(("kind", "verdict"), [("early stop", UNJUDGED), ("other", DIFFERS)])
def test_loop_may_stop_at_another_step_than_its_stock_run(kind, verdict):
    shared = make_record("late", range(1, 6))
    shared.events[-1].step = 5
    shared.events.append(Event(kind=kind, rank=0, training=1))
    rows = judge(make_record("stock", range(1, 9)), [shared])
    assert [row.verdict for row in rows if row.name == "optimizer steps"] == [verdict]


def test_lost_steps_may_be_repeated(late):
    assert find_faults(late) == {}


@pytest.mark.parametrize(
    ("kind", "step", "change", "row", "expected"),
    [
        ("gradient", 6, {"sketch": [6, 1.01]}, "gradients", (DIFFERS, 6)),
        ("gradient", 4, {"sketch": [float("nan"), 1]}, "gradients", (DIFFERS, 4)),
        ("gradient", 6, {"unclipped": 2}, "gradients", (DIFFERS, 6)),
        ("gradient", 6, {"kind": "other"}, "gradients", (DIFFERS, 6)),
        ("update", 7, {"settings": {"momentum": [0.8]}}, "learning rate", (DIFFERS, 7)),
        ("evaluation", 6, {"metrics": {"loss": float("nan")}}, "last loss", (DIFFERS, None)),
        ("evaluation", 8, {"metrics": {"loss": 54, "score": 1 / 8}}, "last loss", (UNJUDGED, None)),
        ("update", 7, {"rates": [1 / 8]}, "learning rate", (DIFFERS, 7)),
        ("evaluation", 6, {"kind": "other"}, "evaluations", (DIFFERS, 6)),
        ("evaluation", 8, {"weights": [7]}, "best and saved weights", (DIFFERS, None)),
        ("loss", 8, {"loss": 9}, "training loss, last quarter", (UNJUDGED, None)),
        ("loss", 8, {"loss": float("nan")}, "training loss, last quarter", (DIFFERS, None)),
        ("end", 8, {"weights": [7]}, "final weights", (DIFFERS, 8)),
        ("end", 8, {"step": 7}, "optimizer steps", (DIFFERS, 7)),
        ("end", 8, {"kind": "other"}, "trainings", (DIFFERS, None)),
    ],
)
def test_wrong_event_is_found(late, kind, step, change, row, expected):
    vars(next(one for one in late.find(kind) if one.step == step)).update(change)
    assert find_faults(late) == {row: expected}


@pytest.mark.parametrize(("distinct", "verdict"), [(100, DIFFERS), (190, "agrees"), (400, DIFFERS)])
def test_machines_have_as_many_distinct_samples(distinct, verdict):
    records = [make_record(name, range(1, 9)) for name in ("stock", "late")]
    for record, count in zip(records, (200, distinct), strict=True):
        for batch in record.find("batch"):
            batch.samples = [(50 * batch.step + one) % count for one in range(50)]
    assert [row.verdict for row in judge(records[0], records[1:]) if row.name == "samples"] == [verdict]


@pytest.mark.parametrize(("arrivals", "faults"), [([6.5], []), ([5.5], ["learning rate"]), ([], ["learning rate"])])
def test_plateau_cuts_the_rate_once_its_result_has_come(arrivals, faults):
    stock, late = (make_record(name, range(1, 9)) for name in ("stock", "late"))
    late.find("update")[5].rates = [1 / 4]
    for record, times in ((stock, [4.5]), (late, arrivals)):
        record.events.extend(Event(kind="plateau", rank=0, training=1, step=5, time=time) for time in times)
    assert [row.name for row in judge(stock, [late]) if row.reason] == faults


def test_step_in_an_epoch_that_is_over_may_have_its_rate(late):
    vars(late.find("update")[1]).update(rates=[1 / 5], is_catching_up=True)
    assert find_faults(late) == {}


def test_rows_without_evidence_say_so():
    stock, late = (make_record(name, range(1, 9)) for name in ("stock", "late"))
    untried = [row.name for row in judge(stock, [late]) if row.verdict == "not tried"]
    assert untried == ["updates of the average", "final weights", "final files", "merges of two machines"]
    assert [row.verdict for row in judge(stock, [replace(late, code=1)])] == [DIFFERS, "not tried"]


def test_failure_with_still_weights_is_no_agreement():
    stock, late = (make_record(name, range(1, 9)) for name in ("stock", "late"))
    for still in ("It has failed.", Runs(stock, [replace(late, code=1)])):
        rows = judge_runs(Runs(stock, [late]), still)
        assert {row.name: row.verdict for row in rows if row.reason} == {"gradients": UNJUDGED}


def test_file_on_another_disk_is_not_overwritten(late):
    late.files["step-2.pt"] = SavedFile(5)
    assert find_faults(late) and not find_faults(replace(late, disk="other"))


def test_counter_that_runs_ahead_is_found():
    rows = judge(make_record("stock", range(1, 9)), [make_record("late", [2, 4, 6, 8, 8, 8, 8, 8])])
    assert [row.verdict for row in rows if row.name == "learning rate"] == [DIFFERS]


@pytest.mark.parametrize(("held", "verdict"), [(3, DIFFERS), (5, "agrees")])
def test_schedule_may_count_as_many_claims_as_the_job_has_freed(held, verdict):
    shared = [make_record("first", [2], code=-9, is_replaced=True), make_record("late", [80] * 79)]
    shared[1].events.append(Event(kind="freed", rank=0, training=1, steps=held))
    rows = judge(make_record("stock", range(1, 81)), shared)
    assert [row.verdict for row in rows if row.name == "learning rate"] == [verdict]


def test_schedule_may_count_the_claims_of_a_killed_machine():
    shared = [make_record("first", [2], is_replaced=True), make_record("late", [4, 6, 8, 8, 8, 8, 8])]
    rows = judge(make_record("stock", range(1, 9)), shared)
    assert [row.verdict for row in rows if row.name == "learning rate"] == ["agrees"]


@pytest.mark.parametrize(("weights", "verdicts"), [(20, []), (21, [UNJUDGED])])
def test_converted_model_must_be_the_same_on_all_machines(late, weights, verdicts):
    stock, partner = make_record("stock", range(1, 9)), make_record("partner", [1, 2, 3, 5])
    for record, checksum in ((stock, 10), (partner, 20), (late, weights)):
        tensors = frozenset([SavedTensor("weight", (2, 2), checksum)])
        record.files["pruned.safetensors"] = SavedFile(9, frozenset([checksum]), common_tensors=tensors)
    assert [row.verdict for row in judge(stock, [partner, late]) if row.reason] == verdicts


@pytest.mark.parametrize(("time", "weights", "verdicts"), [(6, 6, []), (6, 5, [UNJUDGED]), (10, 6, [DIFFERS])])
def test_unseen_validation_may_keep_an_earlier_model(late, time, weights, verdicts):
    records = [make_record("stock", range(1, 9)), make_record("partner", [1, 2, 3, 5]), late]
    for record, tensor in zip(records, (8, 6, weights), strict=True):
        record.events[:] = [one for one in record.events if one.kind != "evaluation"]
        vars(record.find("end")[0]).update(best={}, time=9)
        record.files["best.pt"] = SavedFile(time, frozenset([tensor]))
    assert [row.verdict for row in judge(records[0], records[1:]) if row.reason] == verdicts


def test_missing_and_overwritten_files_are_found(late):
    assert find_faults(replace(late, files=late.files | {"step-2.pt": SavedFile(4)})) == {"saved files": (DIFFERS, 2)}
    del late.files["step-6.pt"]
    assert find_faults(late) == {"saved files": (DIFFERS, 6)}


@pytest.mark.parametrize("code", [1, None])
def test_machine_that_fails_or_hangs_is_found(late, code):
    assert find_faults(replace(late, code=code)) == {"exit codes": (DIFFERS, 8)}


def test_earlier_checkpoint_may_only_get_the_weights_scored_at_its_step(late):
    late.files["step-2.pt"] = SavedFile(5, frozenset([2]))
    assert find_faults(late) == {}
    late.files["step-2.pt"] = SavedFile(5, frozenset([4]))
    assert find_faults(late) == {"saved files": (DIFFERS, 2)}


@pytest.mark.parametrize(("weights", "faults"), [(8, []), (7, ["best and saved weights"])])
def test_final_model_is_checked_although_its_folder_has_digits(weights, faults):
    stock, late = (make_record(name, range(1, 9)) for name in ("stock", "late"))
    stock.files["t5-1200/model.pt"] = SavedFile(9, frozenset([8]))
    late.files["t5-1203/model.pt"] = SavedFile(9, frozenset([weights]))
    assert [row.name for row in judge(stock, [late]) if row.reason] == faults


def test_much_higher_loss_is_found_although_the_stock_loss_is_flat():
    stock, late = (make_record(name, range(1, 9)) for name in ("stock", "late"))
    for right, found in zip(stock.find("loss"), late.find("loss"), strict=True):
        right.loss, found.loss = 1.2 + right.step % 2, 54
    assert [row.name for row in judge(stock, [late]) if row.reason] == ["training loss, last quarter"]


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
        ([5, 5, 6, 6, 7, 8], 95, ["gradients"]),
    ],
)
def test_only_steps_that_fp16_has_skipped_may_be_repeated_or_shift_the_schedule(steps, rate, faults):
    shared = [make_fp16_record("partner", [1, 2, 3, 4]), make_fp16_record("late", steps)]
    next(one for one in shared[1].find("update") if one.step == 6).rates = [rate]
    rows = judge(make_fp16_record("stock", range(1, 9)), shared)
    assert [row.name for row in rows if row.reason] == faults
