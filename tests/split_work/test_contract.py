"""Points 1 to 4 of docs/contract.md, with each trainer. ``test_own_objects.py`` has the fifth."""

from itertools import product

import pytest

from gradientmail_core.plugin import Training
from tests.toys.plugins import TORCH_TRAINERS, TRAINERS, soak
from tests.toys.record import count_events

pytestmark = pytest.mark.slow

EPOCH = 8  # steps
STEPS = 3 * EPOCH
STATE = ("step", "rate", "switches")
MODELS = ("sum", "best_files")


@pytest.fixture
def job(job):
    """A script with hooks of its own. It monitors the sum of the weights, so a score identifies a model."""
    job.configure(samples=4 * EPOCH, every=EPOCH, save_every=EPOCH, monitor="sum", rate=0.5, schedule="constant")
    job.configure(seed=1, hooks=["Switch", "Watcher"])
    if job.plugin == "lightning":
        job.configure(by_epoch=True, kept_checkpoints=2, has_buffers=True)
    if job.plugin == "mlx":
        job.configure(hooks=["Watcher"], log_every=1)
    return job


def list_hooks(node):
    return {kind: node.get(kind, "step") for kind in ("begin", "step", "epoch", "result")}


def assert_scores_have_their_weights(node):
    pairs = node.get("result", "sum", "loaded_sum") + node.end["best_files"]
    assert [score for score, _ in pairs] == [total for _, total in pairs]


@pytest.mark.parametrize("plugin", TRAINERS)
@pytest.mark.essential
def test_joining_is_like_resuming(job):
    job.configure(unfreezes_at=5)
    stock = job.run_stock()
    first = job.run_here("first", leaves_at=EPOCH + 2)
    late = job.run_here("late")

    for kind in ("begin", "step", "result"):
        assert first.get(kind, "step") + late.get(kind, "step") == stock.get(kind, "step")
    assert late.get("end", *STATE, "sum") == stock.get("end", *STATE, "sum")
    assert late.end["best_files"][:1] == stock.end["best_files"][:1]
    assert_scores_have_their_weights(late)


@pytest.mark.essential
@pytest.mark.parametrize("leaves_at", [2 * EPOCH, 2 * EPOCH + 2])
@pytest.mark.parametrize("plugin", ["lightning"])
def test_late_node_has_the_rate_and_the_switches_of_its_epoch(job, leaves_at):
    job.configure(hooks=["EpochSwitch"], schedule="linear", schedule_interval="epoch")
    stock = job.run_stock()
    job.run_here("first", leaves_at=leaves_at)
    late = job.run_here("late")

    assert late.get("batch", "rate") == stock.get("batch", "rate")[leaves_at:]
    assert late.get("end", *STATE) == stock.get("end", *STATE)


@pytest.mark.parametrize(
    ("plugin", "options"),
    [(plugin, {}) for plugin in TRAINERS]
    + [soak(plugin, {"accumulate": 3, "samples": 76}) for plugin in TORCH_TRAINERS]
    + [soak(plugin, {"unfreezes_at": EPOCH + 3}) for plugin in TORCH_TRAINERS]
    + [soak(plugin, {"samples": 8, "epochs": 16}) for plugin in TORCH_TRAINERS]
    + [
        soak("hf", {"moves_evaluation": True}),
        soak("lightning", {"manual_optimizers": 2}),
        soak("lightning", {"has_backbone": True}),
    ],
    ids=str,
)
@pytest.mark.essential
def test_own_hooks_see_every_step_and_each_scored_model(job, options):
    job.configure(**options)
    stock = job.run_stock()
    a, b = job.run_fleet(a={}, b={"batch_seconds": 0.1})

    for node in (a, b):
        assert list_hooks(node) == list_hooks(stock)
        assert node.count("evaluation") == stock.count("evaluation")
        assert node.get("end", *STATE) == stock.get("end", *STATE)
        assert_scores_have_their_weights(node)
    assert a.get("end", *MODELS) == b.get("end", *MODELS)
    [notice] = [line for line in a.output.splitlines() if "evaluate='once'" in line]
    assert "Watcher" in notice


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TRAINERS)
def test_hooks_see_no_step_twice_after_another_node_dies(job):
    job.configure(lease=3.0, epochs=5)
    survivor, _ = job.run_fleet(a={}, b={"trouble": "crash", "trouble_after": 7})

    assert list_hooks(survivor) == list_hooks(job.run_stock())


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TRAINERS)
def test_resting_nodes_see_every_step(job):
    job.configure(samples=64, every=16, save_every=16)
    nodes = job.run_fleet(a={}, b={}, c={}, d={}, e={})

    assert [list_hooks(node) for node in nodes] == [list_hooks(job.run_stock())] * 5


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_all_processes_of_a_node_see_every_step(job, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")  # the toy's loss is a sum, so smaller batches change it
    a, b = job.run_fleet(a={"ranks": 2, "batch": 2}, b={})

    for process in (a.select_rank(0), a.select_rank(1), b):
        assert list_hooks(process) == list_hooks(job.run_stock())
        assert_scores_have_their_weights(process)


@pytest.mark.parametrize("plugin", TRAINERS)
def test_known_code_evaluates_once(job):
    job.configure(hooks=[])
    stock = job.run_stock()
    a, b = job.run_fleet(a={}, b={})

    assert count_events("evaluation", a, b) == stock.count("evaluation")
    assert a.get("end", *STATE, *MODELS) == b.get("end", *STATE, *MODELS)
    assert len(a.end["best_files"]) == len(stock.end["best_files"])
    assert_scores_have_their_weights(a)


@pytest.mark.parametrize(
    ("plugin", "average"),
    [("hf", "swapped"), ("lightning", "swa"), soak("lightning", "swapped")],
)
def test_file_with_an_average_has_its_score(job, average):
    job.configure(hooks=[], average=average, mode="max")
    stock = job.run_stock()
    a, b = job.run_fleet(a={}, b={})

    for node in (a, b):
        assert node.count("evaluation") == stock.count("evaluation")
        assert node.get("end", *STATE) == stock.get("end", *STATE)
        assert_scores_have_their_weights(node)
        assert f" of the {STEPS} steps" in node.get("summary", "text")[0]
    assert a.end["sum"] == b.end["sum"]


@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_late_node_saves_no_file_for_an_average_that_the_store_has_lost(job):
    job.configure(average="swapped", mode="max")
    job.run_here("first", leaves_at=2 * EPOCH)
    for part in job.folder.glob("**/job/weights/*/*-000000"):
        part.write_bytes(part.read_bytes()[::-1])

    assert [score == total for score, total in job.run_here("late").end["best_files"]] == [True]


@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_late_node_gets_the_best_average(job):
    job.configure(average="swapped")
    job.run_here("first", leaves_at=STEPS - 4)

    assert job.run_here("late").end["best_files"] == job.run_stock().end["best_files"] != []


@pytest.mark.parametrize(("plugin", "average"), [*product(TORCH_TRAINERS, ["swapped", "inside"]), ("lightning", "swa")])
def test_machine_after_the_end_gets_the_final_average(job, average, monkeypatch):
    job.configure(hooks=[], average=average, mode="max")
    stock = job.run_stock()
    job.run_here("first")
    monkeypatch.setenv("GRADIENTMAIL_RESUME", "1")

    assert job.run_here("late").end["sum"] == pytest.approx(stock.end["sum"])
    assert len([*job.folder.glob("**/job/weights/scored-*/record")]) <= len(stock.end["best_files"])


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_all_processes_end_with_one_average(job):
    job.configure(average="swapped", mode="max", ranks=2, batch=2)
    a, b = job.run_fleet(a={}, b={})

    assert a.get("end", "sum") == b.get("end", "sum") == [a.end["sum"]] * 2


@pytest.mark.parametrize("plugin", ["hf"])
def test_machine_that_joins_as_the_others_unfreeze_follows_at_its_next_step(job, monkeypatch):
    job.configure(hooks=["Watcher"], unfreezes_at=99)
    job.run_here("first", leaves_at=5)
    catch_up, change_stage, changes = Training._catch_up, Training._change_stage, []

    def join(training, *args):
        catch_up(training, *args)
        training.job.driver.data.agree("unfrozen", "extra")  # as another machine does

    def change(training, names):
        changes.append(training.job.driver.position)
        return change_stage(training, names)

    monkeypatch.setattr(Training, "_catch_up", join)
    monkeypatch.setattr(Training, "_change_stage", change)
    assert job.run_here("late").end["step"] == STEPS
    assert changes in ([5], [6])


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_unfreezing_waits_for_the_step_of_a_slow_node(job):
    job.configure(unfreezes_at=5)
    nodes = job.run_fleet(a={}, b={"batch_seconds": 1.5})

    assert count_events("batch", *nodes) == job.run_stock().count("batch") == STEPS


@pytest.mark.soak
@pytest.mark.parametrize("plugin", ["lightning"])
def test_state_of_the_validation_step_is_on_every_node(job):
    job.configure(hooks=[], keeps_state=True)

    for node in (job.run_stock(), *job.run_fleet(a={}, b={})):
        assert node.end["validated_steps"] == [0, EPOCH, 2 * EPOCH, STEPS]


@pytest.mark.parametrize("plugin", TRAINERS)
def test_endless_job_evaluates(job):
    job.configure(max_steps=10**12, leaves_at=EPOCH)

    assert list_hooks(job.run_here("lone")) == list_hooks(job.run_stock())


@pytest.mark.parametrize("plugin", ["lightning"])
def test_late_node_trains_a_backbone_that_was_added_to_the_optimizer(job):
    job.configure(has_backbone=True)
    job.run_here("first", leaves_at=STEPS - 4)

    assert job.run_here("late").end["groups"] == job.run_stock().end["groups"] == 2


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_change_to_the_scored_model_is_kept(job):
    job.configure(prunes=True)

    for node in (job.run_stock(), *job.run_fleet(a={}, b={})):
        assert node.get("begin", "pruned")[EPOCH - 1 : EPOCH + 1] == [1.0, 0.0]


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("plugin", [plugin for plugin in TRAINERS if plugin != "lightning"])
def test_variable_allows_the_shortcut(job, monkeypatch, caplog):
    stock = job.run_stock()
    monkeypatch.setenv("GRADIENTMAIL_EVALUATE", "Once")
    job.run_here("first", leaves_at=EPOCH + 2)

    assert job.run_here("late").get("result", "step") == stock.get("result", "step")
    assert "no effect" not in caplog.text
