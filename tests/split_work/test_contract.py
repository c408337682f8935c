"""Points 1 to 4 of docs/contract.md, with each trainer. ``test_own_objects.py`` has the fifth."""

from itertools import product

import pytest

from gradientmail_core.plugin import Training
from tests.split_work.hooked import Hooked, train
from tests.split_work.test_decisions import TOGETHER, TRAINERS, count_evaluations, soak
from tests.split_work.test_plugins import AVAILABLE, read_lines, run_nodes, select

pytestmark = pytest.mark.slow

ALL = [plugin for plugin in AVAILABLE if plugin != "plain"]


@pytest.fixture
def alone(plugin, tmp_path):
    def run(name, **settings):
        train(Hooked(plugin, str(tmp_path), name, has_run=name != "stock", **settings))
        return read_lines(tmp_path, name)

    return run


@pytest.fixture
def together(plugin, tmp_path):
    def run(settings, **nodes):
        common = TOGETHER | {"plugin": plugin} | settings
        return list(run_nodes(tmp_path, common, program="hooked", **(nodes or {"a": {}, "b": {}})).values())

    return run


def list_hooks(lines):
    return {kind: [line["step"] for line in select(lines, kind)] for kind in ("begin", "step", "epoch", "result")}


def describe_end(lines, *ignored):
    return {name: value for name, value in select(lines, "end")[-1].items() if name not in ("at", "rank", *ignored)}


def assert_scores_have_their_weights(lines):
    pairs = [(line["score"], line["sum"]) for line in select(lines, "result")] + describe_end(lines)["files"]
    assert [score for score, _ in pairs] == [total for _, total in pairs]


@pytest.mark.parametrize("plugin", ALL)
def test_joining_is_like_resuming(alone, plugin):
    stock, first = alone("stock", unfreezes_at=9), alone("first", unfreezes_at=9, leaves_at=20)
    late = alone("late", unfreezes_at=9)

    for kind in ("begin", "step", "result"):
        assert list_hooks(first)[kind] + list_hooks(late)[kind] == list_hooks(stock)[kind]
    assert describe_end(late, "files") == describe_end(stock, "files")
    assert describe_end(late)["files"][:1] == describe_end(stock)["files"][:1]
    assert_scores_have_their_weights(late)


@pytest.mark.parametrize(
    ("plugin", "settings"),
    [(plugin, {}) for plugin in ALL]
    + [soak(plugin, {"accumulate": 3, "samples": 124}) for plugin in TRAINERS]
    + [soak(plugin, {"unfreezes_at": 21}) for plugin in TRAINERS]
    + [soak(plugin, {"samples": 8, "epochs": 16}) for plugin in TRAINERS]
    + [
        soak("hf", {"moves_evaluation": True}),
        soak("lightning", {"is_manual": True}),
        soak("lightning", {"has_backbone": True}),
    ],
    ids=str,
)
def test_own_hooks_see_every_step_and_each_scored_model(alone, together, settings, tmp_path):
    stock, nodes = alone("stock", **settings), together(settings, a={}, b={"batch_seconds": 0.1})

    for lines in nodes:
        assert list_hooks(lines) == list_hooks(stock)
        assert count_evaluations(lines) == count_evaluations(stock)
        assert describe_end(lines, "sum", "files") == describe_end(stock, "sum", "files")
        assert describe_end(lines) == describe_end(nodes[0])
        assert_scores_have_their_weights(lines)
    [notice] = [line for line in (tmp_path / "a.log").read_text().splitlines() if "evaluate='once'" in line]
    assert "Watcher" in notice


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in ALL])
def test_hooks_see_no_step_twice_after_another_node_dies(alone, together):
    survivor, _ = together({"lease": 3.0}, a={}, b={"dies_after": 14})

    assert list_hooks(survivor) == list_hooks(alone("stock"))


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in ALL])
def test_resting_nodes_see_every_step(alone, together):
    stock, nodes = alone("stock"), together({"min_nodes": 5}, **{name: {} for name in "abcde"})

    assert [list_hooks(lines) for lines in nodes] == [list_hooks(stock)] * 5


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in TRAINERS])
def test_all_processes_of_a_node_see_every_step(alone, together):
    stock, (a, b) = alone("stock"), together({}, ranks={"a": 2}, a={"batch": 2}, b={})

    for lines in (*([line for line in a if line["rank"] == rank] for rank in (0, 1)), b):
        assert list_hooks(lines) == list_hooks(stock)
        assert_scores_have_their_weights(lines)


@pytest.mark.parametrize("plugin", ALL)
def test_known_code_evaluates_once(alone, together):
    stock, nodes = alone("stock", has_hooks=False), together({"has_hooks": False})

    assert count_evaluations(*nodes) == count_evaluations(stock)
    assert describe_end(nodes[0]) == describe_end(nodes[1])
    assert len(describe_end(nodes[0])["files"]) == len(describe_end(stock)["files"])
    assert_scores_have_their_weights(nodes[0])


@pytest.mark.parametrize(
    ("plugin", "average"),
    [("hf", "swapped"), ("lightning", "swa"), soak("lightning", "swapped"), *(soak(one, "inside") for one in TRAINERS)],
)
def test_file_with_an_average_has_its_score(alone, together, average, tmp_path):
    settings = {"has_hooks": False, "average": average}
    stock, nodes = alone("stock", **settings), together(settings)

    for lines in nodes:
        assert describe_end(lines)["sum"] == describe_end(nodes[0])["sum"]
        assert count_evaluations(lines) == count_evaluations(stock)
        assert describe_end(lines, "sum", "files") == describe_end(stock, "sum", "files")
        assert_scores_have_their_weights(lines)
        assert " of the 48 steps" in select(lines, "summary")[0]["text"]
    assert ("reaches further back" in (tmp_path / "a.log").read_text()) == (average == "inside")


@pytest.mark.parametrize("plugin", TRAINERS)
def test_late_node_saves_no_file_for_an_average_that_the_store_has_lost(alone, tmp_path):
    alone("first", average="swapped", leaves_at=32)
    for part in tmp_path.glob("**/job/weights/*/*-000000"):
        part.write_bytes(part.read_bytes()[::-1])
    files = describe_end(alone("late", average="swapped"))["files"]

    assert [score == total for score, total in files] == [True]


@pytest.mark.parametrize("plugin", TRAINERS)
def test_late_node_gets_the_best_average(alone):
    settings = {"average": "swapped", "is_first_best": True}
    stock, _ = alone("stock", **settings), alone("first", leaves_at=40, **settings)

    assert describe_end(alone("late", **settings))["files"] == describe_end(stock)["files"]


@pytest.mark.parametrize(("plugin", "average"), [*product(TRAINERS, ["swapped", "inside"]), ("lightning", "swa")])
def test_machine_after_the_end_gets_the_final_average(alone, average, monkeypatch, tmp_path):
    settings = {"average": average, "has_hooks": False}
    stock, _ = alone("stock", **settings), alone("first", **settings)
    monkeypatch.setattr(Training, "_check_steps_left", lambda *_: None)  # as under `gradientmail run`

    assert describe_end(alone("late", **settings))["sum"] == pytest.approx(describe_end(stock)["sum"])
    assert len([*tmp_path.glob("**/job/weights/scored-*/record")]) <= len(describe_end(stock)["files"])


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in TRAINERS])
def test_all_processes_end_with_one_average(together):
    nodes = together({"average": "swapped"}, ranks={"a": 2, "b": 2}, a={"batch": 2}, b={"batch": 2})
    first, *others = [end["sum"] for lines in nodes for end in select(lines, "end")]

    assert others == [first] * 3


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in TRAINERS])
def test_unfreezing_waits_for_the_step_of_a_slow_node(alone, together):
    stock, nodes = alone("stock", unfreezes_at=9), together({"unfreezes_at": 9}, a={}, b={"batch_seconds": 1.5})

    assert sum(len(select(lines, "batch")) for lines in nodes) == len(select(stock, "batch")) == 48


@pytest.mark.parametrize("plugin", [soak("lightning")])
def test_state_of_the_validation_step_is_on_every_node(alone, together):
    settings = {"has_hooks": False, "keeps_state": True}

    for lines in (alone("stock", **settings), *together(settings)):
        assert select(lines, "state")[0]["steps"] == [0, 16, 32, 48]


@pytest.mark.parametrize("plugin", ALL)
def test_endless_job_evaluates(alone):
    stock, lone = (alone(name, endless=True, leaves_at=16) for name in ("stock", "lone"))

    assert list_hooks(lone) == list_hooks(stock)


@pytest.mark.parametrize("plugin", ["lightning"])
def test_late_node_trains_a_backbone_that_was_added_to_the_optimizer(alone):
    stock, _ = alone("stock", has_backbone=True), alone("first", has_backbone=True, leaves_at=40)

    assert select(alone("late", has_backbone=True), "state")[0]["groups"] == select(stock, "state")[0]["groups"] == 2


@pytest.mark.parametrize("plugin", [soak(plugin) for plugin in TRAINERS])
def test_change_to_the_scored_model_is_kept(alone, together):
    for lines in (alone("stock", prunes=True), *together({"prunes": True})):
        assert [line["pruned"] for line in select(lines, "begin")][15:17] == [1.0, 0.0]


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("plugin", [plugin for plugin in ALL if plugin != "lightning"])
def test_variable_allows_the_shortcut(alone, monkeypatch, caplog):
    monkeypatch.setenv("GRADIENTMAIL_EVALUATE", "Once")
    stock, _, late = alone("stock"), alone("first", leaves_at=20), alone("late")

    assert list_hooks(late)["result"] == list_hooks(stock)["result"]
    assert "no effect" not in caplog.text
