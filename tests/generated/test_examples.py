"""Generated scripts come out as their stock runs do. ``python -m tests.generated`` tries new ones."""

import pytest

from tests import forked_python
from tests.generated import examples
from tests.generated.__main__ import main
from tests.generated.examples import PINNED_SEEDS, Example, Fleet, Restart, Script, assert_expected, check_seed


@pytest.mark.parametrize(
    "example",
    [
        Example(Script(schedule="linear", evaluate=10, features=("best",)), Fleet(has_partner=False, signal=None)),
        Example(Script("lightning", accumulate=2, evaluate=10, features=("own_best",)), Fleet(signal="SIGTERM")),
        pytest.param(Example(Script(features=("own_score",)), Fleet(signal="SIGTERM")), marks=pytest.mark.soak),
        pytest.param(Example(Script("mlx", schedule="cosine", evaluate=10), Fleet()), marks=pytest.mark.soak),
    ],
    ids=lambda example: example.script.trainer,
)
def test_script_agrees_in_all_rows(example, tmp_path):
    assert example.compare(tmp_path) == ("agreed", [])


@pytest.mark.soak
@pytest.mark.parametrize(
    ("options", "fleet"),
    [
        ({"data": "ragged", "accumulate": 2, "features": ("average", "own_counter", "own_saves")}, Fleet()),
        ({"ranks": 2, "features": ("resume",)}, Fleet(signal=None)),
        ({"features": ("unfreeze",), "trainings": 2}, Fleet(signal="SIGTERM", training=1, has_latecomer=True)),
        ({"features": ("resume",), "has_checkpoint": True}, Fleet(signal="SIGTERM")),
        ({"counts_batches": True, "accumulate": 2, "features": ("own_counter", "own_saves")}, Fleet()),
        ({"counts_batches": True, "ranks": 2, "accumulate": 2}, Fleet(signal="SIGTERM", has_latecomer=True)),
        ({"schedule": "by_epoch", "data": "ragged", "accumulate": 2, "features": ("own_saves",)}, Fleet(share=0.5)),
        ({"schedule": "by_epoch", "ranks": 2}, Fleet(signal="SIGTERM", share=0.5, has_latecomer=True)),
    ],
    ids=["hooks", "ranks", "stages", "checkpoint", "batches", "batches on ranks", "by epoch", "by epoch on ranks"],
)
def test_unchanged_accelerate_loop_agrees(options, fleet, tmp_path):
    script = Script("accelerate", evaluate=7, save=10, **{"schedule": "linear"} | options)
    assert Example(script, fleet).compare(tmp_path) == ("agreed", [])


@pytest.mark.soak
@pytest.mark.parametrize(
    ("options", "fleet"),
    [
        ({"combined": "max_size_cycle", "accumulate": 2, "features": ("own_counter", "resume")}, Fleet()),
        ({"combined": "min_size", "features": ("unfreeze",)}, Fleet(signal="SIGTERM")),
        ({"combined": "max_size", "ranks": 2}, Fleet(signal=None)),
        ({"data": "stream", "counted": True, "features": ("resume",)}, Fleet()),
        ({"data": "stream", "counted": True, "combined": "max_size_cycle", "ranks": 2}, Fleet(signal="SIGTERM")),
    ],
    ids=["max_size_cycle", "min_size", "max_size", "counted", "counted and combined"],
)
def test_loaders_of_lightning_agree(options, fleet, tmp_path):
    script = Script("lightning", schedule="by_epoch", evaluate=10, save=6, **options)
    assert Example(script, fleet).compare(tmp_path) == ("agreed", [])


@pytest.mark.soak
@pytest.mark.parametrize("ranks", [1, 2])
def test_lightning_cli_restarts_in_its_folder(ranks, tmp_path):
    script = Script("lightning", evaluate=10, save=6, features=("resume",), ranks=ranks, has_cli=True)
    assert Example(script, Fleet(signal="SIGTERM", keeps_disk=True)).compare(tmp_path) == ("agreed", [])


IN_TURNS = Fleet(has_partner=False, signal="SIGTERM")
PLANTED = {
    "loop forgets its variables": (
        "from gradientmail_core.session.loop.loop_variables import LoopVariables; "
        "LoopVariables.write = lambda *_: None",
        Example(Script("loop", evaluate=10, features=("stop",)), IN_TURNS),
        "exit codes",
    ),
    "loop forgets its schedule": (
        "from gradientmail_core.adapters.torch import loop_schedules as m; m.LoopSchedules.restore = lambda *_: None",
        Example(Script("loop", schedule="by_epoch"), IN_TURNS),
        "learning rate",
    ),
    "another base model continues": (
        "from gradientmail_core.session.trainings import differences as m\n"
        "m.Comparison.list_differences = m.Comparison.list_doubts = m.has_other_model = lambda *_: []",
        Example(Script("loop"), IN_TURNS, Restart("base_model", is_edit=True)),
        "optimizer steps",
    ),
    "another output folder begins again": (
        "from gradientmail_core.session.trainings.same_training import Comparison\n"
        "if 'disk-late' in os.getcwd(): Comparison.list_differences = lambda _: ['--output_dir']",
        Example(Script("loop"), Fleet(False, "SIGTERM", keeps_disk=False), Restart("output_dir")),
        "restart",
    ),
}


def test_plain_loop_agrees_after_a_command_with_another_model(tmp_path):
    script = Script("loop", evaluate=10, features=("best",))
    assert Example(script, IN_TURNS, Restart("base_model", is_edit=True)).compare(tmp_path) == ("agreed", [])


@pytest.mark.soak
@pytest.mark.parametrize("name", PLANTED)
def test_generator_notices_a_planted_fault(name, tmp_path, monkeypatch):
    fault, example, row = PLANTED[name]
    monkeypatch.setattr(examples, "START", f"{examples.START}{fault}\n")
    _, rows = example.compare(tmp_path)
    assert (row, "differs") in {(one.name, one.verdict) for one in rows}


FOUND = {
    "checkpoint from after unfreezing joins the others": Example(
        Script("lightning", evaluate=7, save=6, features=("resume", "unfreeze")), Fleet(signal="SIGTERM", share=0.5)
    ),
    "unfreezing keeps the epoch's order": Example(Script("lightning", features=("unfreeze",)), Fleet(False, None)),
    "hooks see the step of SIGTERM": Example(
        Script(evaluate=8, save=4, features=("own_saves",)), Fleet(False, "SIGTERM", share=0.5)
    ),
    "late machine gets the rate of SWA": Example(
        Script("lightning", schedule="linear", features=("swa",)), Fleet(False, "SIGTERM", share=0.8)
    ),
}
FOUND_SLOWLY = {
    "checkpoint that Lightning resumes and saves again is not overwritten": Example(
        Script("lightning", accumulate=2, schedule="cycle", evaluate=6, save=6, features=("resume",)), Fleet(False)
    ),
    "replacement joins after the end of a cycle": Example(
        Script("accelerate", schedule="cycle", save=6, features=("resume",), ranks=2), Fleet(False, share=0.8)
    ),
    "restarted machine and its partner don't wait for each other's average": Example(
        Script("lightning", epochs=4, save=6, features=("resume", "swa")), Fleet(signal="SIGTERM", share=0.2)
    ),
    "state of Accelerate from after unfreezing joins the others": Example(
        Script("accelerate", save=10, features=("resume", "unfreeze")), Fleet(signal="SIGTERM", share=0.5)
    ),
    "replacement evaluates on start": Example(
        Script(evaluate=10, save=6, features=("evaluate_first", "resume")), Fleet(False, "SIGTERM", share=0.5)
    ),
    "job that begins with a checkpoint evaluates on start": Example(
        Script(evaluate=10, save=10, features=("evaluate_first", "resume"), has_checkpoint=True), Fleet(signal=None)
    ),
    "replacement makes all evaluations": Example(Script("mlx", evaluate=5), Fleet(False, share=0.2)),
    "best checkpoint after unfreezing": Example(
        Script(evaluate=5, save=6, features=("stop", "unfreeze")), Fleet(False, share=0.5)
    ),
}


@pytest.mark.parametrize("name", [*FOUND, *(pytest.param(name, marks=pytest.mark.soak) for name in FOUND_SLOWLY)])
def test_fault_that_the_generator_found_stays_mended(name, tmp_path):
    assert (FOUND | FOUND_SLOWLY)[name].compare(tmp_path) == ("agreed", [])


@pytest.mark.soak
@pytest.mark.timeout(900)  # Hypothesis shrinks for up to five minutes
@pytest.mark.parametrize("seed", range(PINNED_SEEDS))
def test_generated_script_keeps_its_outcome(seed):
    assert_expected(seed)


@pytest.mark.parametrize(
    ("seed", "outcome", "code"),
    [(0, "agreed", 0), (0, "refused", 1), (0, "partly judged", 1), (26, "partly judged", 0), (99, "refused", 1)],
)
def test_generator_fails_for_an_unexpected_outcome(seed, outcome, code, monkeypatch):
    monkeypatch.setattr(Example, "run", lambda _: (outcome, []))
    monkeypatch.setattr(forked_python, "PRELOADED", [])
    monkeypatch.setattr("sys.argv", ["generated", "--seeds=1", f"--first={seed}"])
    assert main() == code


@pytest.mark.soak
@pytest.mark.parametrize("trainer", ["hf", "lightning"])
def test_checkpoint_on_one_machine_replacement_in_second_training_and_latecomer(trainer, tmp_path):
    script = Script(trainer, evaluate=10, save=10, features=("best", "resume"), trainings=2, has_checkpoint=True)
    fleet = Fleet(signal="SIGTERM", keeps_disk=False, training=1, has_latecomer=True)
    assert Example(script, fleet).compare(tmp_path) == ("agreed", [])


def test_seed_gives_one_example_that_can_be_repeated():
    drawn = []
    for seed in (1, 1, 2):
        check_seed(seed, drawn.append)
    first, again, other = drawn
    assert first == again == eval(repr(first)) != other


def test_fault_shrinks_to_its_cause():
    def check(example):
        if example.script.evaluate:
            raise ValueError(example)

    with pytest.raises(ValueError) as caught:
        check_seed(0, check)
    assert caught.value.args[0].script == Script(evaluate=10)


@pytest.mark.soak
def test_plateau_needs_no_metric_from_before_another_machines_checkpoint(tmp_path):
    script = Script("lightning", schedule="plateau", evaluate=7, save=10, features=("resume",), has_checkpoint=True)
    _, rows = Example(script, Fleet(signal="SIGTERM")).compare(tmp_path)
    assert {(row.name, row.verdict) for row in rows} <= {("gradients", "can't judge")}  # the rest of a resumed epoch
