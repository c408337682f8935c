"""What ``split_work`` promises, with real processes and each plugin. The tests of a class read one fleet's records."""

import json
from statistics import mean

import pytest

from gradientmail_core.errors import RunMismatch
from gradientmail_core.protocol.records import parse_round
from tests.toys.job import Job
from tests.toys.plugins import PLUGINS, TORCH, TORCH_TRAINERS, TRAINERS, soak_except
from tests.toys.record import assert_common_end, count_samples
from tests.toys.table import LOSS

pytestmark = pytest.mark.slow


@pytest.fixture(scope="class")
def shared_job(plugin, tmp_path_factory):
    with Job(plugin, tmp_path_factory.mktemp(plugin)) as job:
        yield job


@pytest.mark.parametrize("plugin", PLUGINS, scope="class")
@pytest.mark.essential
class TestThreeSpeeds:
    @pytest.fixture(scope="class")
    @staticmethod
    def nodes(shared_job):
        shared_job.configure(samples=48, every=9, log_every=9, save_every=12)
        # Nodes may wait 5 s for the merges of so small a model. At the slowest one's pace, the job must outlast that.
        return shared_job.run_fleet(
            a={"batch_seconds": 0.06}, b={"batch_seconds": 0.12, "workers": 2}, c={"batch_seconds": 0.9}
        )

    def test_each_sample_is_trained_once_in_each_epoch(self, nodes):
        assert count_samples(*nodes) == dict.fromkeys(range(48), 3)

    def test_all_end_with_one_model(self, nodes):
        assert_common_end(nodes, 36)

    def test_faster_node_trains_more(self, nodes):
        assert nodes[0].count("batch") > nodes[2].count("batch") > 0

    def test_rates_follow_the_schedule_to_its_end(self, nodes):
        for node in nodes:
            rates = node.get("batch", "rate")
            assert rates == sorted(rates, reverse=True)
            assert rates[-1] == pytest.approx(0.1 / 36)

    def test_summary_counts_the_nodes_own_steps(self, nodes):
        for node in nodes:
            assert f"trained {node.count('batch')} of the " in node.get("summary", "text")[0]

    def test_epochs_evaluations_logs_and_checkpoints_are_the_jobs(self, nodes, shared_job, plugin):
        if plugin != "mlx":
            assert nodes[0].count("epoch") == 3
        if plugin != "plain":
            assert {step for node in nodes for step in node.get("report", "step")} >= {9, 18, 27, 36}
            assert set(nodes[0].get("log", "loss")) <= {LOSS}
            saved = " ".join(path.name for path in (shared_job.folder / "a").iterdir())
            assert all(str(step) in saved for step in (12, 24, 36))


@pytest.mark.parametrize("plugin", [pytest.param("plain", marks=pytest.mark.essential), *TRAINERS], scope="class")
class TestSigkillAndLateJoin:
    @pytest.fixture(scope="class")
    @staticmethod
    def nodes(shared_job):
        # A node that stands still for half of so short a lease counts as silent, and its steps may be trained twice.
        shared_job.configure(epochs=1, samples=160, lease=6.0)
        return shared_job.run_fleet(
            killed={"trouble": "crash", "trouble_after": 8, "batch_seconds": 0.2},
            a={"is_slow_without": "late"},
            late={"joins_after": ("killed", 7, "batch")},
        )

    def test_only_unmerged_samples_are_repeated(self, nodes, shared_job):
        killed, *others = nodes
        run = json.loads((shared_job.mailbox / "manifest.json").read_text())["run"]
        paths = shared_job.mailbox.glob("commits/*/*")
        rounds = [parse_round(path.read_bytes(), run, int(path.name[:10])) for path in paths]
        merged = sum(one.steps for commit in rounds for one in commit.participants if one.node == "killed")

        assert count_samples(killed.select_batches(stop=merged), *others) == dict.fromkeys(range(160), 1)

    def test_survivors_end_with_one_model(self, nodes):
        assert_common_end(nodes[1:], 40)

    def test_late_node_trains(self, nodes):
        assert nodes[2].count("batch") > 0


@pytest.mark.parametrize("plugin", soak_except("plain", PLUGINS), scope="class")
class TestEqualNodesWithOneSeed:
    @pytest.fixture(scope="class")
    @staticmethod
    def nodes(shared_job):
        shared_job.configure(samples=120, epochs=1, seed=1, data="augmented", draws_noise=True, adam=True)
        return shared_job.run_fleet(a={}, b={})

    def test_augmented_data_is_shared_without_a_warning(self, nodes):
        assert count_samples(*nodes) == dict.fromkeys(range(120), 1)
        assert all(node.count("batch") for node in nodes)
        assert not any(word in node.output for node in nodes for word in ("differs", "same data"))

    def test_each_step_has_its_own_noise(self, nodes):
        draws = [draws for node in nodes for draws in node.get("noise", "draws")]
        assert {len(set(of_generator)) for of_generator in zip(*draws, strict=True)} == {30}

    def test_momentum_fades_with_the_steps_of_both_nodes(self, nodes, plugin):
        if plugin not in TORCH:
            pytest.skip("the toy has Adam only with PyTorch")
        for node in nodes:
            assert 0.9**2 in node.get("momentum", "beta")
            assert node.end["betas"][0] == 0.9


@pytest.mark.parametrize("plugin", ["hf"])
def test_slow_first_step_leaves_the_learning_rate_on_its_schedule(job):
    job.configure(samples=80, batch_seconds=0.03, trouble="hang")
    a, b = job.run_fleet(a={"trouble_seconds": 6.0}, b={"trouble_seconds": 5.5})

    assert count_samples(a, b) == dict.fromkeys(range(80), 3)
    assert mean(a.get("batch", "rate") + b.get("batch", "rate")) == pytest.approx(0.1 / 2, rel=0.15)


@pytest.mark.parametrize(
    ("plugin", "options"),
    [(plugin, {}) for plugin in PLUGINS]
    + [(plugin, {"accumulate": 4, "samples": 38}) for plugin in TORCH_TRAINERS]
    + [(plugin, {"accumulate": 2}) for plugin in PLUGINS if plugin not in TORCH_TRAINERS]
    + [(plugin, {name: True}) for plugin in TORCH for name in ("stream", "adam")],
    ids=str,
)
def test_one_node_trains_as_without_a_run(job, options):
    job.configure(samples=24, every=4, log_every=4, save_every=12, seed=1, dropout=True)
    job.configure(**options)
    kinds = ["report", "log", "end"]
    if job.plugin != "mlx":
        kinds += ["batch", "evaluation"]
    if "stream" not in options:
        kinds += ["epoch"]

    assert job.run_here("alone").describe(*kinds) == job.run_stock().describe(*kinds)


@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_short_last_steps_and_workers(job):
    job.configure(samples=54, accumulate=4, every=4, log_every=4, save_every=12, batch_seconds=0.01)
    nodes = job.run_fleet(a={"workers": 1}, b={})

    assert count_samples(*nodes) == dict.fromkeys(range(54), 3)
    assert_common_end(nodes, 12)


@pytest.mark.parametrize("plugin", soak_except("plain", TORCH))
def test_streams_are_shared(job):
    job.configure(stream=True, batch_seconds=0.01)
    nodes = job.run_fleet(a={"is_slow_without": "b"}, b={"is_slow_without": "a"})

    assert count_samples(*nodes) == dict.fromkeys(range(40), 3)
    assert all(node.count("batch") for node in nodes)
    assert_common_end(nodes, 30)


@pytest.mark.parametrize("plugin", soak_except("plain", TORCH))
def test_node_with_two_processes_and_one_that_accumulates(job):
    job.configure(samples=56, batch_seconds=0.02, seed=1, save_every=20)
    nodes = job.run_fleet(a={"ranks": 2}, b={"accumulate": 2, "is_slow_without": "a"})

    assert count_samples(*nodes) == dict.fromkeys(range(56), 3)
    assert all(node.count("batch") for node in nodes)
    assert_common_end(nodes, 21)


@pytest.mark.parametrize("plugin", PLUGINS)
def test_finished_job_is_extended_only_if_the_user_asks(job, monkeypatch):
    job.configure(epochs=1, samples=16, every=4)
    job.run_here("first")
    with pytest.raises(RunMismatch, match="split_work is False here, and True in the run"):
        job.run_here("whole", split_work=False)
    monkeypatch.setenv("GRADIENTMAIL_CONTINUE_PREVIOUS", "1")
    if job.plugin != "mlx":
        with pytest.raises(RunMismatch, match=r"this job has 4 samples .* this machine's has 2 samples"):
            job.run_here("other", batch=2)
    longer = job.run_here("longer", epochs=2)

    assert count_samples(longer) == dict.fromkeys(range(16), 1)
    assert longer.end["step"] == 8
