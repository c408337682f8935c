"""What a script observes and decides in a shared job is what it would on one machine."""

import json
import signal

import pytest

from gradientmail_core.errors import RunFinished
from tests.forked_python import ForkedPython
from tests.split_work.deciding import Deciding, train
from tests.split_work.test_plugins import AVAILABLE, ROOT, TORCH, read_lines, select

TRAINERS = ["hf", "lightning"]
TOGETHER = {"min_nodes": 2, "batch_seconds": 0.04}


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.fixture
def job(plugin, tmp_path):
    return Job(plugin, tmp_path)


class Job:
    def __init__(self, plugin, folder):
        self.plugin, self.folder = plugin, folder

    def run_here(self, name, **settings):
        train(Deciding(self.plugin, str(self.folder), name, has_run=name != "stock", **settings))
        return read_lines(self.folder, name)

    def run_nodes(self, common, **nodes):
        processes = {}
        for name, own in nodes.items():
            settings = {"plugin": self.plugin} | common | own
            ranks = settings.pop("ranks", None)
            with (self.folder / f"{name}.log").open("w") as log:
                command = ["-m", "tests.split_work.deciding", str(self.folder), name, json.dumps(settings)]
                processes[name] = ForkedPython(command, cwd=ROOT, stdout=log, stderr=log, ranks=ranks)
        for name, process in processes.items():
            expected = -signal.SIGKILL if nodes[name].get("dies_in_evaluation") else 0
            assert process.wait(120) == expected, (self.folder / f"{name}.log").read_text()
        return [read_lines(self.folder, name) for name in nodes]


def describe(lines, *ignored):
    seen = select(lines, "result") + select(lines, "end")[-1:]
    return [{name: value for name, value in line.items() if name not in ("at", "rank", *ignored)} for line in seen]


def count_evaluations(*nodes):
    return sum(len(select(lines, "evaluation")) for lines in nodes)


def assert_like_stock(nodes, stock, ends_with=24):
    """The nodes see and decide the same as the stock run, and end with the very model that was scored."""
    for lines in nodes:
        assert describe(lines, "sum") == describe(stock, "sum")
        assert describe(lines) == describe(nodes[0])
    scored = {line["step"]: line["sum"] for line in select(nodes[0], "result")}
    end = select(nodes[0], "end")[-1]
    assert end["sum"] == scored[ends_with if "best" in end else max(scored)]


@pytest.mark.parametrize(
    ("plugin", "settings"),
    [(plugin, {}) for plugin in AVAILABLE]
    + [(plugin, {"patience": 2, "loads_best": False, "by_epoch": False}) for plugin in TORCH],
    ids=str,
)
def test_one_node_decides_as_without_a_run(job, settings):
    stock, alone = (job.run_here(name, dropout=True, **settings) for name in ("stock", "alone"))

    assert describe(alone) == describe(stock)
    assert count_evaluations(alone) == count_evaluations(stock) >= 4


@pytest.mark.parametrize("plugin", AVAILABLE)
def test_each_evaluation_happens_once_and_all_end_with_the_best_model(job):
    stock, nodes = job.run_here("stock"), job.run_nodes(TOGETHER, a={}, b={})

    assert count_evaluations(*nodes) == count_evaluations(stock) == 6 + (job.plugin == "mlx")
    assert_like_stock(nodes, stock)
    assert select(stock, "end")[0].get("best", 24) == 24


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in AVAILABLE])
def test_results_that_overtake_each_other_arrive_in_order(job):
    common = TOGETHER | {"by_epoch": False, "min_nodes": 3}
    nodes = job.run_nodes(common, a={"evaluation_seconds": 2.0}, b={"evaluation_seconds": 1.0}, c={})

    assert_like_stock(nodes, job.run_here("stock", by_epoch=False))


@pytest.mark.parametrize(
    ("plugin", "settings"),
    [(plugin, {}) for plugin in TORCH]
    + [soak(plugin, {"by_epoch": False}) for plugin in TRAINERS]
    + [soak("hf", {"own_callback": True})],
    ids=str,
)
def test_early_stop_ends_the_job_for_all_and_for_good(job, settings):
    settings = settings | {"patience": 2, "epochs": 20, "loads_best": False}
    stock, nodes = job.run_here("stock", **settings), job.run_nodes(TOGETHER | settings, a={}, b={})
    if job.plugin == "plain":
        with pytest.raises(RunFinished, match="stopped early, at step 48"):
            job.run_here("after", **settings)
    else:
        nodes.append(job.run_here("after", **settings))
        assert not select(nodes[-1], "batch")

    assert select(stock, "end")[0]["step"] == 48
    assert_like_stock(nodes, stock, ends_with=48)
    assert sum(len(select(lines, "batch")) for lines in nodes) < 160


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("settings", [{"own_callback": True}, {}, {"by_epoch": False}], ids=str)
@pytest.mark.parametrize("plugin", TRAINERS[::-1])
def test_early_stop_holds_if_every_node_evaluates(job, settings):
    settings = settings | {"patience": 2, "epochs": 20, "loads_best": False, "evaluate": "auto"}
    stock, nodes = job.run_here("stock", **settings), job.run_nodes(TOGETHER | settings, a={}, b={})
    after = job.run_here("after", **settings)

    assert_like_stock(nodes, stock, ends_with=48)
    assert describe(after) == describe(nodes[0])[-1:]
    assert not select(after, "batch")


@pytest.mark.parametrize("plugin", TORCH)
def test_time_limit_ends_one_node_and_its_replacement_has_the_rate_and_the_best_model(job):
    stock = job.run_here("stock", dropout=True)
    job.run_here("first", leaves_at=48, dropout=True)
    late = job.run_here("late", dropout=True)

    assert_like_stock([late], stock)
    assert [line["rate"] for line in select(late, "batch")] == [0.125] * 12 + [0.0625] * 12
    assert [line["rate"] for line in select(stock, "batch")][48:] == [0.125] * 12 + [0.0625] * 12


@pytest.mark.parametrize("plugin", TRAINERS)
def test_checkpoint_gets_no_result_twice(job):
    job.run_here("first", leaves_at=24, by_epoch=False)
    job.run_here("second", leaves_at=48, by_epoch=False)
    resumed = job.run_here("first", resumes=True, by_epoch=False)

    assert describe(resumed, "logged") == describe(job.run_here("stock", by_epoch=False), "logged")


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in AVAILABLE])
def test_node_that_joins_a_running_job_has_its_rate(job):
    first, late = job.run_nodes({"batch_seconds": 0.1, "epochs": 10}, a={}, late={"joins_after": "a", "joins_at": 3})

    assert_like_stock([first, late], job.run_here("stock", epochs=10))
    assert max(line["rate"] for line in select(late, "batch")) <= 0.25


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in AVAILABLE])
def test_another_node_makes_the_evaluation_of_one_that_dies(job):
    common = {"lease": 3.0, "batch_seconds": 0.03}
    job.run_nodes(common, killed={"dies_in_evaluation": True})

    assert_like_stock(job.run_nodes(common, survivor={}), job.run_here("stock"))


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in AVAILABLE if plugin != "plain"])
def test_explicit_mode_evaluates_on_each_node(job):
    nodes = job.run_nodes(TOGETHER | {"decides": False}, a={"evaluate": "local"}, b={"evaluate": "global"})

    assert all(count_evaluations(lines) == len(select(lines, "result")) >= 3 for lines in nodes)


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in TORCH])
def test_all_processes_of_a_node_decide_alike(job):
    settings = {"patience": 2, "epochs": 12}
    a, b = job.run_nodes(TOGETHER | settings, a={"ranks": 2, "batch": 2}, b={"evaluation_seconds": 1.0})

    ranks = [[line for line in a if line["rank"] == rank] for rank in (0, 1)]
    assert_like_stock([*ranks, b], job.run_here("stock", **settings))


@pytest.mark.parametrize(
    ("plugin", "settings"),
    [soak(plugin, {"unfreezes_at": 42}) for plugin in TRAINERS]
    + [soak(plugin, {"by_epoch": False, "accumulate": 2, "samples": 236, "epochs": 2}) for plugin in TRAINERS]
    + [soak("lightning", {"is_manual": True})],
    ids=str,
)
@pytest.mark.parametrize("evaluate", ["once", "auto"])
def test_other_loops_decide_as_on_one_machine(job, settings, evaluate):
    settings = settings | {"evaluate": evaluate}
    assert_like_stock(job.run_nodes(TOGETHER | settings, a={}, b={}), job.run_here("stock", **settings))
