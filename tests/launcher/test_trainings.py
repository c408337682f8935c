"""Each training of a command has its own run, and a job begins at any machine's checkpoint."""

import json
import re
import time
from collections import Counter

import pytest

from gradientmail_core.session.environment_variables import LAUNCHED
from tests.forked_python import ForkedPython
from tests.launcher.commands import START, make_environment
from tests.launcher.trainings_program import EPOCHS, SAMPLES

pytestmark = pytest.mark.slow
STEPS = EPOCHS * SAMPLES
TRAINERS = ["plain", "hf", "lightning", "mlx"]


class Process:
    """One process of the ``command`` of a machine. Without one, it is a stock run."""

    def __init__(self, disk, trainer, *trainings, command="command", nodes=1, prologue="", **variables):
        if trainer == "mlx":
            pytest.importorskip("mlx")
        disk.mkdir(exist_ok=True)
        settings = {"MAILBOX": str(disk.parent / "run"), "SPLIT_WORK": "1", "MIN_NODES": str(nodes), "PREFER": "speed"}
        variables |= {f"GRADIENTMAIL_{name}": value for name, value in settings.items()}
        variables |= {LAUNCHED: str(disk / command)} if command else {}
        program = f"{START}{prologue}\nfrom tests.launcher.trainings_program import main; main()"
        self.log = disk / "log"
        with self.log.open("w") as log:
            words = ["-c", program, trainer, *map(json.dumps, trainings or [{}])]
            self.process = ForkedPython(words, cwd=disk, env=make_environment(**variables), stdout=log, stderr=log)

    def wait_for(self, text):
        while text not in self.log.read_text():
            assert self.process.poll() is None, self.log.read_text()
            time.sleep(0.05)
        return self

    def finish(self, *, fails=False):
        assert bool(self.process.wait(100)) == fails, self.log.read_text()
        return [json.loads(text) for text in re.findall("RESULT (.*)", self.log.read_text())]


def count_steps(results):
    return [len(one["samples"]) for one in results]


def get_weights(results):
    return [one["weights"] for one in results]


@pytest.mark.soak
@pytest.mark.parametrize("trainer", TRAINERS)
def test_shell_script_has_a_run_for_each_training_and_a_late_machine_gets_their_models(tmp_path, trainer):
    Process(tmp_path / "trial", trainer, {"epochs": 1}).finish()
    sweep = [{}, {"rate": 0.25}, {"fold": 1}]
    first, late = ([Process(tmp_path / name, trainer, one).finish()[0] for one in sweep] for name in ("first", "late"))
    assert (count_steps(first), count_steps(late)) == ([STEPS] * 3, [0] * 3)
    assert sum(first[0]["weights"]) == pytest.approx(2 * sum(first[1]["weights"]))
    assert not any(first[2]["weights"][:SAMPLES])
    for own, got in zip(get_weights(first), get_weights(late), strict=True):
        assert got == pytest.approx(own, rel=0.02, abs=0.02)  # a lone machine's best model lacks a merge's rounding


@pytest.mark.soak
@pytest.mark.parametrize("trainer", TRAINERS)
@pytest.mark.parametrize(("disk", "command"), [("new", "command"), ("old", "another"), ("old", "command")])
def test_replacement_or_retry_continues_the_second_training(tmp_path, trainer, disk, command):
    folds, secret = [{"fold": fold} for fold in range(3)], {"GRADIENTMAIL_SECRET": "the secret of a test"}
    assert count_steps(Process(tmp_path / "old", trainer, *folds, END="1 15", **secret).finish(fails=True)) == [STEPS]
    again = Process(tmp_path / disk, trainer, *folds, command=command, **secret).finish()
    published = 15 - (trainer == "lightning")  # it drops the step that the signal has hit
    assert count_steps(again) == [0, STEPS - published, STEPS]


@pytest.mark.soak
def test_own_line_passes_only_through_trainings_that_others_have_left_behind(tmp_path):
    own_line = {"prologue": f"import os; del os.environ[{LAUNCHED!r}]"}
    Process(tmp_path / "old", "hf", {}, {"fold": 1}, END="1 15", **own_line).finish(fails=True)
    assert count_steps(Process(tmp_path / "new", "hf", {}, {"fold": 1}, **own_line).finish()) == [0, STEPS - 15]
    (late := Process(tmp_path / "late", "hf", {}, {"fold": 1}, **own_line)).finish(fails=True)
    assert "RunFinished" in late.log.read_text()


@pytest.mark.soak
@pytest.mark.parametrize("first", ["owner", "waiting", "training"])
@pytest.mark.parametrize(("trainer", "saved"), [("hf", 30), ("lightning", 24)])
def test_job_continues_after_the_checkpoint_of_one_machine(tmp_path, trainer, saved, first):
    [stock] = Process(tmp_path / "stock", trainer, command=None).finish()
    Process(tmp_path / "owner", trainer, command=None, END="0 32").process.wait(100)
    options = {"PAUSE": "0.7"} if first == "training" else {"PAUSE": "0.1", "nodes": 2}
    names = ["owner", "added"] if first == "owner" else ["added", "owner"]
    machines = [
        Process(tmp_path / names[0], trainer, **options).wait_for("STEP" if first == "training" else "min_nodes")
    ]
    machines.append(Process(tmp_path / names[1], trainer, **options))
    assert [get_weights(one.finish()) for one in machines] == [[stock["weights"]]] * 2
    kept = "".join(one.log.read_text().rpartition("another machine's checkpoint")[2] for one in machines)
    assert Counter(map(int, re.findall(r"STEP (\d+)", kept))) == Counter(stock["samples"][saved:])


@pytest.mark.soak
@pytest.mark.parametrize("trainer", ["hf", "lightning"])
def test_training_that_has_finished_before_the_run_gives_its_model(tmp_path, trainer):
    stock = Process(tmp_path / "owner", trainer, command=None).finish()
    assert count_steps(Process(tmp_path / "owner", trainer, {}, {"fold": 1}).finish()) == [0, STEPS]
    added = Process(tmp_path / "added", trainer, {}, {"fold": 1}).finish()
    assert count_steps(added) == [0, 0] and added[0]["weights"] == stock[0]["weights"]


@pytest.mark.soak
def test_job_of_mlx_begins_with_the_adapter_of_one_machine(tmp_path):
    [stock] = Process(tmp_path / "owner", "mlx", command=None).finish()
    added = Process(tmp_path / "added", "mlx", nodes=2, PAUSE="0.05").wait_for("min_nodes")
    results = Process(tmp_path / "owner", "mlx", nodes=2, PAUSE="0.05").finish() + added.finish()
    assert sum(count_steps(results)) == STEPS and results[0]["weights"] == results[1]["weights"]
    assert sum(results[0]["weights"]) > 1.4 * sum(stock["weights"])


@pytest.mark.parametrize("steps", [(0, 24), pytest.param((24, 0), marks=pytest.mark.soak)])
def test_job_of_loops_continues_after_the_furthest_start_step(tmp_path, steps):
    options = {"command": None, "nodes": 2, "PAUSE": "0.05"}
    first = Process(tmp_path / "a", "plain", START_STEP=str(steps[0]), **options).wait_for("min_nodes")
    one, other = Process(tmp_path / "b", "plain", START_STEP=str(steps[1]), **options).finish() + first.finish()
    assert Counter(one["samples"] + other["samples"]) == dict.fromkeys(range(SAMPLES), 2)
    assert one["weights"] == other["weights"] and one["weights"][-1] == 24


@pytest.mark.soak
def test_further_training_starts_without_a_machine_that_is_gone(tmp_path):
    gone = Process(tmp_path / "gone", "plain", nodes=2)
    assert count_steps(Process(tmp_path / "left", "plain", {}, {"fold": 1}, nodes=2).finish())[1] == STEPS
    gone.finish()


@pytest.mark.soak
def test_checkpoint_is_refused_if_other_processes_have_defined_the_step(tmp_path):
    first = Process(tmp_path / "a", "plain", nodes=2, START_STEP="0", WORLD_SIZE="2").wait_for("min_nodes")
    (owner := Process(tmp_path / "b", "plain", START_STEP="24")).finish(fails=True)
    first.process.kill()
    assert "with the checkpoint first" in owner.log.read_text()


def test_equal_trainings_of_one_command_are_two_and_a_restart_trains_none(tmp_path):
    results = [Process(tmp_path / name, "plain", {"epochs": 1}).finish()[0] for name in "aab"]
    assert count_steps(results) == [SAMPLES, SAMPLES, 0]
