"""What a script observes and decides in a shared job is what it would on one machine."""

import pytest

from tests.toys.plugins import PLUGINS, TORCH, TORCH_TRAINERS, TRAINERS, soak
from tests.toys.record import count_events

pytestmark = pytest.mark.slow

EPOCH = 6  # steps
BEST = 2 * EPOCH
STOP = 4 * EPOCH
BY_STEPS = {"by_epoch": False, "evaluates_first": True}
STOPPING = {"patience": 2, "epochs": 40, "loads_best": False}
OWN_STOPPING = {"hooks": ["Results", "OwnStopping"]}


@pytest.fixture
def job(job):
    """A script that lowers its rate on a plateau, and ends with its best model. Its hooks read only metrics."""
    job.configure(samples=4 * EPOCH, epochs=5, every=EPOCH, save_every=EPOCH, by_epoch=True, seed=1, hooks=["Results"])
    job.configure(rate=0.5, schedule="plateau", monitor="score", best_step=BEST, loads_best=True)
    if job.plugin == "plain":
        job.configure(loop="deciding")
    else:
        job.configure(run_options={"evaluate": "once"})
    if job.plugin == "hf":
        job.configure(has_second_held_out=True, kept_checkpoints=2)
    if job.plugin == "lightning":
        job.configure(saves_newest=True, kept_checkpoints=1)
    return job


def list_decisions(node):
    end = node.get("end", "step", "rate", "best_step", "best_name")[-1]
    return [*node.get("result", "step", "score"), end]


def list_models(node):
    return [*node.get("result", "sum"), node.end["sum"]]


def assert_like_stock(nodes, job, ends_with=BEST):
    """The nodes see and decide the same as the stock run, and end with the very model that was scored."""
    stock = job.run_stock()
    for node in nodes:
        assert list_decisions(node) == list_decisions(stock)
        assert node.end["logged"] == stock.end["logged"]
        assert list_models(node) == list_models(nodes[0])
    scored = dict(nodes[0].get("result", "step", "sum"))
    assert nodes[0].end["sum"] == scored[max(scored) if job.plugin == "mlx" else ends_with]


@pytest.mark.parametrize(
    ("plugin", "options"),
    [(plugin, {}) for plugin in PLUGINS] + [(plugin, BY_STEPS | STOPPING) for plugin in TORCH],
    ids=str,
)
def test_one_node_decides_as_without_a_run(job, options):
    job.configure(dropout=True, **options)
    stock = job.run_stock()
    alone = job.run_here("alone")

    assert list_decisions(alone) == list_decisions(stock)
    assert list_models(alone) == list_models(stock)
    assert alone.end["logged"] == stock.end["logged"]
    assert alone.count("evaluation") == stock.count("evaluation") >= 4


@pytest.mark.parametrize("plugin", PLUGINS)
@pytest.mark.essential
def test_each_evaluation_happens_once_and_all_end_with_the_best_model(job):
    job.configure(dropout=True)
    stock = job.run_stock()
    nodes = job.run_fleet(a={}, b={})

    assert count_events("evaluation", *nodes) == stock.count("evaluation") == (6 if job.plugin == "mlx" else 5)
    assert_like_stock(nodes, job)
    assert stock.end["best_step"] == (None if job.plugin == "mlx" else BEST)


@pytest.mark.soak
@pytest.mark.parametrize("plugin", PLUGINS)
def test_results_that_overtake_each_other_arrive_in_order(job):
    job.configure(epochs=6, **BY_STEPS)

    assert_like_stock(job.run_fleet(a={"evaluation_seconds": 2.0}, b={"evaluation_seconds": 1.0}, c={}), job)


@pytest.mark.parametrize(
    ("plugin", "options"),
    [(plugin, {}) for plugin in TORCH]
    + [soak(plugin, BY_STEPS) for plugin in TORCH_TRAINERS]
    + [soak("hf", OWN_STOPPING)],
    ids=str,
)
@pytest.mark.usefixtures("resumes")
def test_early_stop_ends_the_job_for_all_and_for_good(job, options):
    job.configure(**STOPPING, **options)
    nodes = job.run_fleet(a={}, b={})
    after = job.run_here("after")
    assert after.count("batch") == 0
    nodes += [after] * (job.plugin != "plain")

    assert job.run_stock().end["step"] == STOP
    assert_like_stock(nodes, job, ends_with=STOP)
    assert count_events("batch", *nodes) < 22 * EPOCH


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("options", [OWN_STOPPING, {}, BY_STEPS], ids=str)
@pytest.mark.parametrize("plugin", TORCH_TRAINERS[::-1])
def test_early_stop_holds_if_every_node_evaluates(job, options):
    job.configure(run_options={"evaluate": "auto"}, **STOPPING, **options)
    a, b = job.run_fleet(a={}, b={})
    after = job.run_here("after")

    assert_like_stock([a, b], job, ends_with=STOP)
    assert list_decisions(after) == list_decisions(a)[-1:]
    assert after.get("end", "sum", "logged") == a.get("end", "sum", "logged")
    assert after.count("batch") == 0


@pytest.mark.parametrize("plugin", TORCH)
@pytest.mark.essential
def test_time_limit_ends_one_node_and_its_replacement_has_the_rate_and_the_best_model(job):
    job.configure(dropout=True, epochs=6)
    job.run_here("first", leaves_at=4 * EPOCH)
    late = job.run_here("late")

    assert_like_stock([late], job)
    stock_rates = job.run_stock().get("batch", "rate")
    assert late.get("batch", "rate") == stock_rates[4 * EPOCH :] == [0.125] * EPOCH + [0.0625] * EPOCH


@pytest.mark.essential
@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_machine_without_the_checkpoint_gets_its_patience_rate_and_best_step(job):
    job.configure(**STOPPING | {"patience": 3})
    if job.plugin == "hf":
        job.configure(trainer_options={"restore_callback_states_from_checkpoint": True})
    for name in ("stock", "owner"):
        job.run_here(name, has_run=False, leaves_at=3 * EPOCH)
    stock = job.run_here("stock", has_run=False, resumes=True)
    job.run_here("owner", resumes=True, leaves_at=4 * EPOCH)

    decisions = ("step", "rate", "best_name")
    assert job.run_here("added").get("end", *decisions) == stock.get("end", *decisions)[-1:]


@pytest.mark.essential
@pytest.mark.parametrize("least", [{"min_epochs": 5}, {"min_steps": 5 * EPOCH}], ids=str)
@pytest.mark.parametrize("plugin", ["lightning"])
def test_early_stop_waits_for_the_least_length(job, least):
    job.configure(trainer_options=least, **STOPPING)

    assert job.run_stock().end["step"] == 5 * EPOCH
    assert_like_stock(job.run_fleet(a={}, b={}), job, ends_with=5 * EPOCH)


@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_checkpoint_gets_no_result_twice(job):
    job.configure(**BY_STEPS)
    job.run_here("first", leaves_at=2 * EPOCH)
    job.run_here("second", leaves_at=4 * EPOCH)
    resumed = job.run_here("first", resumes=True, evaluates_first=False)

    assert list_decisions(resumed) == list_decisions(job.run_stock())
    assert list_models(resumed) == list_models(job.run_stock())


@pytest.mark.soak
@pytest.mark.parametrize("plugin", PLUGINS)
def test_node_that_joins_a_running_job_has_its_rate(job):
    job.configure(batch_seconds=0.1, epochs=10)
    first, late = job.run_fleet(a={"is_slow_without": "late"}, late={"joins_after": ("a", 3, "result")})

    assert_like_stock([first, late], job)
    assert max(late.get("batch", "rate")) <= 0.25


@pytest.mark.soak
@pytest.mark.parametrize("plugin", PLUGINS)
def test_another_node_makes_the_evaluation_of_one_that_dies(job):
    job.configure(lease=3.0)
    job.run_fleet(killed={"trouble": "crash in evaluation"})

    assert_like_stock(job.run_fleet(survivor={}), job)


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TRAINERS)
def test_explicit_mode_evaluates_on_each_node(job):
    job.configure(monitor="", schedule="constant", loads_best=False, epochs=6)
    nodes = job.run_fleet(a={"run_options": {"evaluate": "local"}}, b={"run_options": {"evaluate": "global"}})

    assert all(node.count("evaluation") == node.count("result") >= 3 for node in nodes)


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH)
def test_all_processes_of_a_node_decide_alike(job, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")  # the toy's loss is a sum, so smaller batches change it
    job.configure(patience=2, epochs=24)
    a, b = job.run_fleet(a={"ranks": 2, "batch": 2}, b={"evaluation_seconds": 1.0})

    assert_like_stock([a.select_rank(0), a.select_rank(1), b], job)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("plugin", "options"),
    [(plugin, {"unfreezes_at": 3 * EPOCH + 3}) for plugin in TORCH_TRAINERS]
    + [(plugin, BY_STEPS | {"accumulate": 2, "samples": 116, "epochs": 2}) for plugin in TORCH_TRAINERS]
    + [("lightning", {"manual_optimizers": 1})],
    ids=str,
)
@pytest.mark.parametrize("evaluate", ["once", "auto"])
def test_other_loops_decide_as_on_one_machine(job, options, evaluate):
    job.configure(run_options={"evaluate": evaluate}, **options)

    assert_like_stock(job.run_fleet(a={}, b={}), job)
