"""mlx-lm and a trainer for PyTorch share one job."""

import json
import math
import subprocess
import time
from pathlib import Path

import pytest

pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

from gradientmail_core.errors import RunMismatch
from gradientmail_core.session.runtime.environment_variables import LAUNCHED
from tests.forked_python import ForkedPython
from tests.mlx.mixed_job import STEPS, make_base, make_rows, train

NOTICE = "and another machine of the job with"


@pytest.fixture
def home(tmp_path):
    make_base(tmp_path)
    return tmp_path


@pytest.fixture
def said(caplog, capsys):
    """Return all messages so far."""
    printed = []

    def read():
        printed.extend(capsys.readouterr())
        return caplog.text + "".join(printed)

    return read


@pytest.mark.parametrize(
    ("first", "second", "lora"),
    [("hf", "mlx", True), ("mlx", "hf", False), ("lightning", "mlx", False), ("mlx", "lightning", False)],
)
def test_other_framework_continues_the_job(home, first, second, lora, caplog, said):
    train(home, first, "a", stops_after=4, lora=lora)
    result = train(home, second, "b", lora=lora)

    assert (result["batches"], result["merged"]) == (STEPS - 4, STEPS)
    [notice] = [message for message in caplog.messages if NOTICE in message]
    assert "different orders" in notice and "can't be compared" not in notice
    assert "differs" not in said()


def test_refusal_names_what_differs_in_the_optimizers(home):
    train(home, "hf", "a", stops_after=2, max_grad_norm=1.0)
    with pytest.raises(RunMismatch) as refusal:
        train(home, "mlx", "b", is_alike=False)

    for text in (
        "weight decay (0.01 here, 0 there)",
        "gradient clipping (off here, 1 there)",
        "bias correction (off here, on there)",
        "learning rate (in step 12, 0.001 here, 8.33e-05 there)",
    ):
        assert text in refusal.value.cause
    assert "kind" not in refusal.value.cause


@pytest.mark.parametrize(("first", "second"), [("hf", "mlx"), ("mlx", "hf")])
def test_other_data_is_refused(home, first, second):
    train(home, first, "a", stops_after=2)
    with pytest.raises(RunMismatch, match="lacks the tokens of 5 of 22 compared samples"):
        train(home, second, "b", rows=make_rows()[:17] + make_rows(1)[:5])
    assert train(home, second, "corrected")["batches"] == STEPS - 2


def test_job_of_an_earlier_release_stays_with_its_framework(home):
    train(home, "hf", "a", stops_after=2)
    (home / "run" / "job" / "orders" / "trainer-0").unlink()
    with pytest.raises(RunMismatch, match="This job began with PyTorch, in an earlier release"):
        train(home, "mlx", "b")
    assert train(home, "hf", "c", stops_after=2)["batches"] == 2
    assert train(home, "mlx", "d")["batches"] == STEPS - 4


def test_nodes_of_the_second_framework_compare_their_samples(home):
    train(home, "hf", "a", stops_after=2)
    train(home, "mlx", "b", stops_after=2)
    with pytest.raises(RunMismatch, match="dataset differs from the run's"):
        train(home, "mlx", "c", rows=make_rows()[::-1])
    assert train(home, "mlx", "d", batch=2)["batches"] == 2 * (STEPS - 4)


def test_other_length_is_refused(home, monkeypatch):
    train(home, "hf", "a", stops_after=2)
    monkeypatch.setenv("GRADIENTMAIL_CONTINUE_PREVIOUS", "1")
    with pytest.raises(RunMismatch, match="This script trains 10 steps"):
        train(home, "mlx", "b", steps=10)


def test_launched_commands_meet_but_differ_within_a_framework(home, monkeypatch, said):
    monkeypatch.setenv(LAUNCHED, "")
    train(home, "hf", "a", stops_after=2)
    train(home, "mlx", "b", stops_after=2)
    assert "new training" not in said()

    with pytest.raises(RunMismatch, match="differs from this one in: learning_rate"):
        train(home, "mlx", "c", rate=5e-3)
    assert train(home, "hf", "d")["batches"] == STEPS - 4


def test_finished_job_of_the_other_framework_is_another_training(home):
    first = ForkedPython(["-m", "tests.mlx.mixed_job", json.dumps({"home": str(home), "trainer": "hf", "name": "a"})])
    assert first.wait(200) == 0
    command = ["-m", "tests.mlx.mixed_job", json.dumps({"home": str(home), "trainer": "mlx", "name": "b"})]
    output = ForkedPython(command, stdout=subprocess.PIPE).communicate()[0]
    assert json.loads(output.splitlines()[-1])["batches"] == STEPS


@pytest.mark.parametrize(("first", "second"), [("hf", "mlx"), ("mlx", "hf")])
def test_second_framework_evaluates_by_itself(home, first, second):
    train(home, first, "a", stops_after=5, validates=True)
    scores = train(home, second, "b", validates=True)["scores"]
    assert len(scores) == 2 and all(map(math.isfinite, scores))


def test_best_model_needs_the_jobs_evaluations(home):
    train(home, "mlx", "a", stops_after=2, validates=True)
    with pytest.raises(RunMismatch, match="start this machine first"):
        train(home, "hf", "b", validates=True, load_best_model_at_end=True)
    assert train(home, "mlx", "c", validates=True)["batches"] == STEPS - 2


@pytest.mark.parametrize(
    ("first", "second", "settings"),
    [
        ("hf", "mlx", {"lora": True, "validates": True}),
        pytest.param("mlx", "hf", {"validates": True}, marks=pytest.mark.soak),
        pytest.param("mlx", "lightning", {}, marks=pytest.mark.soak),
        pytest.param("mlx", "mlx", {"validates": True}, marks=pytest.mark.soak),
    ],
    ids=str,
)
def test_two_processes_share_the_steps(home, first, second, settings, monkeypatch):
    if first == second:  # their arguments differ
        monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")

    def start(trainer, name, **more):
        given = {"home": str(home), "trainer": trainer, "name": name, "steps": 40, "seconds": 0.1, "min_nodes": 2}
        command = ["-m", "tests.mlx.mixed_job", json.dumps(given | settings | more)]
        return ForkedPython(command, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE)

    accumulate = 2 if first == second else 1
    # The framework that creates the run must get its evaluations, whichever is quicker after the wait.
    nodes = [start(first, "a", **({"metric_for_best_model": "loss"} if first == "hf" else {}))]
    while not (home / "run" / "manifest.json").exists() and nodes[0].poll() is None:
        time.sleep(0.1)
    nodes.append(start(second, "b", **({"batch": 2} if first == second else {})))
    a, b = (json.loads(node.communicate()[0].splitlines()[-1]) for node in nodes)

    assert a["batches"] + b["batches"] / accumulate == a["merged"] == 40
    assert a["batches"] and b["batches"]
    assert a["weights"] == b["weights"]
    assert all(map(math.isfinite, a["scores"] + b["scores"]))
