"""Each training of a command has its own run, and a job begins at any machine's checkpoint."""

import json
import re
import time
from collections import Counter

import pytest

from gradientmail_core.session.runtime.environment_variables import LAUNCHED
from tests.core.launcher.commands import START, describe_run, make_environment
from tests.toys.job import HANG_SECONDS, start_process
from tests.toys.plugins import PLUGINS
from tests.toys.record import Record, count_samples
from tests.toys.toy import Toy

pytestmark = pytest.mark.slow

SAMPLES = 12
STEPS = 4 * SAMPLES
SCRIPT = {"has_run": False, "hooks": [], "samples": SAMPLES, "folds": 4, "batch": 1, "epochs": 4, "seed": 0}
SCRIPT |= {"rate": 0.5, "schedule": "constant", "resumes": True}
SCRIPT |= {"monitor": "sum", "loads_best": True}  # so the first evaluation is the best
RESUME = {"GRADIENTMAIL_RESUME": "1"}
CONTINUE = {"GRADIENTMAIL_CONTINUE_PREVIOUS": "1"}
SCRIPTS = {
    "plain": SCRIPT | {"has_run": True, "loop": "resuming"},
    "hf": SCRIPT | {"save_every": 10, "schedule": "trainer"},
    "lightning": SCRIPT | {"by_epoch": True, "saves_newest": True, "kept_checkpoints": 1},
    "mlx": SCRIPT | {"every": 0, "save_every": 0, "is_compiled": False},
}


class Process:
    """One process of the ``command`` of a machine. Without one, it is a stock run.

    The options of its ``trainings`` are in its arguments, unlike those of the ``machine``. It gets SIGTERM in the fold
    and the step that ``ends_at`` names.
    """

    def __init__(
        self,
        disk,
        trainer,
        *trainings,
        command="command",
        nodes=1,
        prologue="",
        variables=(),
        ends_at=(None, 0),
        **machine,
    ):
        disk.mkdir(exist_ok=True)
        self.log = disk / "log"
        self.toys = []
        for training in trainings or [{}]:
            name = "-".join(["out", *(f"{key}{value}" for key, value in training.items())])
            options = SCRIPTS[trainer] | training | machine | {"min_nodes": nodes}
            options["run_options"] = {"mailbox": str(disk.parent / "run"), "node": None, "callbacks": None}
            if training.get("fold", 0) == ends_at[0]:
                options |= {"trouble": "sigterm", "trouble_after": ends_at[1] - 1}
            self.toys.append(Toy(trainer, ".", name, **options))
            (disk / f"{name}.jsonl").unlink(missing_ok=True)
        environment = make_environment(**describe_run(disk.parent, nodes), **dict(variables))
        if command:
            environment[LAUNCHED] = str(disk / command)
        arguments = [json.dumps(training) for training in trainings or [{}]]
        self.process = start_process(self.toys, self.log, environment, START + prologue, arguments)

    def wait_for(self, text):
        while text not in self.log.read_text():
            assert self.process.poll() is None, self.log.read_text()
            time.sleep(0.05)
        return self

    def finish(self, *, fails=False):
        """Return the records of the trainings that have ended."""
        assert bool(self.process.wait(HANG_SECONDS)) == fails, self.log.read_text()
        records = [Record.read(self.log.parent, toy.name) for toy in self.toys]
        return [record for record in records if record.count("end")]


def count_steps(records):
    return [record.count("batch") for record in records]


def get_weights(records):
    return [record.end["weights"] for record in records]


@pytest.mark.soak
@pytest.mark.parametrize("trainer", PLUGINS)
def test_shell_script_has_a_run_for_each_training_and_a_late_machine_gets_their_models(tmp_path, trainer):
    Process(tmp_path / "trial", trainer, {"epochs": 1}).finish()
    sweep = [{}, {"rate": 0.25}, {"fold": 1}]
    first = [Process(tmp_path / "first", trainer, one).finish()[0] for one in sweep]
    late = [Process(tmp_path / "late", trainer, one, variables=RESUME).finish()[0] for one in sweep]
    assert (count_steps(first), count_steps(late)) == ([STEPS] * 3, [0] * 3)
    assert sum(first[0].end["weights"]) == pytest.approx(2 * sum(first[1].end["weights"]))
    assert not any(first[2].end["weights"][:SAMPLES])
    for own, got in zip(get_weights(first), get_weights(late), strict=True):
        assert got == pytest.approx(own, rel=0.02, abs=0.02)  # a lone machine's best model lacks a merge's rounding


@pytest.mark.soak
@pytest.mark.parametrize("trainer", PLUGINS)
@pytest.mark.parametrize(("disk", "command"), [("new", "command"), ("old", "another"), ("old", "command")])
def test_replacement_or_retry_continues_the_second_training(tmp_path, trainer, disk, command):
    folds, secret = [{"fold": fold} for fold in range(3)], {"GRADIENTMAIL_SECRET": "the secret of a test"}
    assert count_steps(
        Process(tmp_path / "old", trainer, *folds, ends_at=(1, 15), variables=secret).finish(fails=True)
    ) == [STEPS]
    again = Process(tmp_path / disk, trainer, *folds, command=command, variables=secret).finish()
    published = 15 - (trainer == "lightning")  # it drops the step that the signal has hit
    assert count_steps(again) == [0, STEPS - published, STEPS]


@pytest.mark.soak
def test_own_line_passes_only_through_trainings_that_others_have_left_behind(tmp_path):
    own_line = {"prologue": f"import os; del os.environ[{LAUNCHED!r}]"}
    Process(tmp_path / "old", "hf", {}, {"fold": 1}, ends_at=(1, 15), **own_line).finish(fails=True)
    assert count_steps(Process(tmp_path / "new", "hf", {}, {"fold": 1}, **own_line).finish()) == [0, STEPS - 15]
    (late := Process(tmp_path / "late", "hf", {}, {"fold": 1}, **own_line)).finish(fails=True)
    assert "RunFinished" in late.log.read_text()


@pytest.mark.soak
@pytest.mark.parametrize("first", ["owner", "waiting", "training"])
@pytest.mark.parametrize(("trainer", "saved"), [("hf", 30), ("lightning", 24)])
def test_job_continues_after_the_checkpoint_of_one_machine(tmp_path, trainer, saved, first):
    [stock] = Process(tmp_path / "stock", trainer, command=None).finish()
    Process(tmp_path / "owner", trainer, command=None, ends_at=(0, 32)).process.wait(100)
    options = {"batch_seconds": 0.7} if first == "training" else {"batch_seconds": 0.1, "nodes": 2}
    names = ["owner", "added"] if first == "owner" else ["added", "owner"]
    machines = [
        Process(tmp_path / names[0], trainer, **options).wait_for("batch [" if first == "training" else "min_nodes")
    ]
    machines.append(Process(tmp_path / names[1], trainer, **options))
    assert [get_weights(one.finish()) for one in machines] == [[stock.end["weights"]]] * 2
    kept = "".join(one.log.read_text().rpartition("another machine's checkpoint")[2] for one in machines)
    assert Counter(map(int, re.findall(r"batch \[(\d+)", kept))) == count_samples(stock.select_batches(saved))
    late = Process(tmp_path / "late", trainer, variables=RESUME).finish()
    assert (count_steps(late), get_weights(late)) == ([0], [stock.end["weights"]])


@pytest.mark.soak
@pytest.mark.parametrize("trainer", ["hf", "lightning"])
def test_training_that_has_finished_before_the_run_gives_its_model(tmp_path, trainer):
    stock = Process(tmp_path / "owner", trainer, command=None).finish()
    assert count_steps(Process(tmp_path / "owner", trainer, {}, {"fold": 1}).finish()) == [0, STEPS]
    added = Process(tmp_path / "added", trainer, {}, {"fold": 1}, variables=CONTINUE).finish()
    assert count_steps(added) == [0, 0] and added[0].end["weights"] == stock[0].end["weights"]


@pytest.mark.soak
def test_job_of_mlx_begins_with_the_adapter_of_one_machine(tmp_path):
    [stock] = Process(tmp_path / "owner", "mlx", command=None).finish()
    added = Process(tmp_path / "added", "mlx", nodes=2, batch_seconds=0.05).wait_for("min_nodes")
    results = Process(tmp_path / "owner", "mlx", nodes=2, batch_seconds=0.05).finish() + added.finish()
    assert sum(count_steps(results)) == STEPS and results[0].end["weights"] == results[1].end["weights"]
    assert sum(results[0].end["weights"]) > 1.4 * sum(stock.end["weights"])


@pytest.mark.parametrize("steps", [(0, 24), pytest.param((24, 0), marks=pytest.mark.soak)])
@pytest.mark.essential
def test_job_of_loops_continues_after_the_furthest_start_step(tmp_path, steps):
    options = {"command": None, "nodes": 2, "batch_seconds": 0.05}
    first = Process(tmp_path / "a", "plain", start_step=steps[0], **options).wait_for("min_nodes")
    one, other = Process(tmp_path / "b", "plain", start_step=steps[1], **options).finish() + first.finish()
    assert count_samples(one, other) == dict.fromkeys(range(SAMPLES), 2)
    assert one.end["weights"] == other.end["weights"] and one.end["weights"][-1] == 24


@pytest.mark.soak
def test_further_training_starts_without_a_machine_that_is_gone(tmp_path, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")  # its command lacks the second training
    gone = Process(tmp_path / "gone", "plain", nodes=2)
    assert count_steps(Process(tmp_path / "left", "plain", {}, {"fold": 1}, nodes=2).finish())[1] == STEPS
    gone.finish()


@pytest.mark.soak
def test_checkpoint_is_refused_if_other_processes_have_defined_the_step(tmp_path):
    first = Process(tmp_path / "a", "plain", nodes=2, start_step=0, variables={"WORLD_SIZE": "2"}).wait_for("min_nodes")
    (owner := Process(tmp_path / "b", "plain", start_step=24)).finish(fails=True)
    first.process.kill()
    assert "with the checkpoint first" in owner.log.read_text()


@pytest.mark.essential
def test_equal_trainings_of_one_command_are_two_and_a_restart_trains_none(tmp_path):
    results = [Process(tmp_path / "a", "plain", {"epochs": 1}).finish()[0] for _ in range(2)]
    results += Process(tmp_path / "b", "plain", {"epochs": 1}, variables=RESUME).finish()
    assert count_steps(results) == [SAMPLES, SAMPLES, 0]
