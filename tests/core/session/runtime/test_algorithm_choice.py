"""A node that names no algorithm takes the run's, and a stored run keeps the settings with which it began."""

import json
import pickle
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

import gradientmail_core as gm
from gradientmail_core import events
from gradientmail_core.algorithms.choices import ALGORITHMS
from gradientmail_core.algorithms.preset import NODE_FIELDS
from gradientmail_core.node import node_base
from gradientmail_core.session.admin.download import download_model
from tests.released import job_program
from tests.simulator.node import ToyModel

EARLIER = {
    "standard": {"outer": gm.Nesterov(), "merge": gm.WeightedMean(), "delta_codec": "BF16"},
    "streaming": {"outer": gm.Nesterov(lr=0.4), "merge": gm.WeightedMean()},
    "decoupled": {"outer": gm.Nesterov(), "merge": gm.Rda(), "delta_codec": "auto"},
    "eager": {"outer": gm.Nesterov(lr=0.4), "merge": gm.WeightedMean()},
    "sparse": {"merge": gm.WeightedMean(clip=1.0), "residual_dtype": "BF16"},
    "local-sgd": {"merge": gm.WeightedMean(), "momentum_dtype": "BF16"},
    "global-m1": {"outer": gm.HeavyBall(1.0, 0.9), "delta_codec": "BF16", "mean_codec": "BF16"},
    "global-m1-local-m2": {"outer": gm.Nesterov(), "delta_codec": "BF16", "mean_codec": "BF16"},
    "local-m1-local-m2": {"outer": gm.Nesterov(momentum=0.5, warmup=10.0), "delta_codec": "BF16"},
    "noloco": {"delta_codec": "BF16", "mean_codec": "BF16"},
}
"""Where the presets of earlier releases differ."""


def train(mailbox, steps=3, **options):
    """Return the settings with which a node has trained, and its events."""
    model, seen = ToyModel(), []
    with gm.Session(model, mailbox=mailbox, callbacks=[seen.append], **options) as session:
        for _ in range(steps):
            model._flat -= 1e-3
            session.step(8)
        return session.participant._engine.settings, seen


@pytest.mark.parametrize("name", ALGORITHMS)
def test_joiner_takes_the_algorithm_of_the_run(tmp_path, name):
    first, _ = train(tmp_path, algorithm=ALGORITHMS[name](sync_every=8))
    joiner, seen = train(tmp_path)
    assert joiner == first
    assert any(isinstance(event, events.SettingsAdopted) for event in seen)


def test_joiner_takes_overridden_settings_of_a_preset_unless_it_names_its_own(tmp_path):
    train(tmp_path, algorithm=gm.DiLoCo.streaming(mixing=0.25, overlap_steps=3))
    joiner, _ = train(tmp_path, algorithm=gm.DiLoCo(overlap_steps=7))
    assert (joiner.alignment, joiner.overlap_steps) == (gm.Blend(0.25), 7)


def test_joiner_that_loses_the_race_to_create_the_run_takes_gossip(tmp_path, monkeypatch):
    train(tmp_path, algorithm=gm.FactoredGossip())
    answers, find_run = [None], node_base.find_run

    async def find_run_late(host):
        return answers.pop() if answers else await find_run(host)

    monkeypatch.setattr(node_base, "find_run", find_run_late)
    monkeypatch.setattr("gradientmail_core.membership.run_creation._is_from_earlier_process", lambda *_: False)
    assert train(tmp_path)[0] == gm.FactoredGossip()


def test_joiner_averages_with_the_nodes_of_a_gossip_run(tmp_path):
    algorithm = gm.FactoredGossip(sync_every=2, mix2=gm.All(), follow=False)
    gm.Session(ToyModel(), mailbox=tmp_path, algorithm=algorithm).join().abort()
    for key in [*(tmp_path / "live").rglob("roster")]:
        key.unlink()
    with ThreadPoolExecutor() as threads:
        nodes = [threads.submit(train, tmp_path, 8, min_nodes=2, algorithm=choice) for choice in (algorithm, None)]
        summaries = [node.result()[1][-1] for node in nodes]
    assert not any(summary.trained_alone for summary in summaries)


def test_joiner_resumes_from_its_checkpoint_of_a_gossip_run(tmp_path):
    train(tmp_path, algorithm=gm.FactoredGossip(sync_every=2))
    with gm.Session(ToyModel(), mailbox=tmp_path) as session:
        state = session.state_dict()
    session = gm.Session(ToyModel(), mailbox=tmp_path)
    session.load_state_dict(state)
    with session:
        assert session.participant._engine.settings.sync_every == 2


@pytest.mark.parametrize(
    ("stored", "options", "message"),
    [
        (gm.FactoredGossip(), {"algorithm": gm.DiLoCo()}, "names no algorithm takes the run's"),
        (gm.DiLoCo(), {"algorithm": gm.FactoredGossip()}, "names no algorithm takes the run's"),
        (gm.FactoredGossip(), {"split_work": True}, "uses gossip, which can't share the steps"),
        (gm.FactoredGossip(), {"max_cost": "3/day"}, "has no setting max_cost"),
        (gm.DiLoCo.local_sgd(), {"algorithm": gm.DiLoCo.standard(sync_every=100)}, "preset: 'standard' here"),
        (gm.DiLoCo(), {"algorithm": gm.DiLoCo.standard()}, "sync_every: 500 here"),
        (gm.DiLoCo.standard(), {"algorithm": gm.DiLoCo.standard(delta_dtype="BF16")}, "delta_codec: 'BF16' here"),
    ],
)
def test_node_that_asks_for_something_else_is_refused(tmp_path, stored, options, message):
    train(tmp_path, algorithm=stored)
    with pytest.raises(gm.GradientMailError, match=message) as refusal:
        train(tmp_path, **options)
    assert message in str(pickle.loads(pickle.dumps(refusal.value)))  # as other ranks get it


@pytest.mark.parametrize("name", EARLIER)
def test_run_of_an_earlier_preset_keeps_its_settings(tmp_path, name):
    earlier = replace(ALGORITHMS[name](sync_every=8), **EARLIER[name])
    train(tmp_path, algorithm=earlier)
    assert "preset" not in (stored := json.loads((tmp_path / "manifest.json").read_text())["algorithm"])
    settings, _ = train(tmp_path, algorithm=ALGORITHMS[name](sync_every=8))
    assert settings.shared_settings() == stored


@pytest.mark.parametrize("damage", [5, {}, {"name": "standard", **dict.fromkeys(NODE_FIELDS, "x")}])
def test_damaged_preset_is_refused(damage):
    stored = gm.DiLoCo.standard().shared_settings() | {"preset": damage}
    with pytest.raises(gm.ConfigurationError, match="preset"):
        gm.DiLoCo().for_run(stored)


def test_run_holds_exactly_what_a_gossip_node_has_trained_alone(tmp_path):
    model, alone = ToyModel(), ToyModel()
    with gm.Session(model, mailbox=tmp_path, algorithm=gm.FactoredGossip(sync_every=4)) as session:
        for step in range(14):
            model._flat -= 0.1 / (step + 1)
            alone._flat -= 0.1 / (step + 1)
            session.step()
    assert (model._flat == alone._flat).all()
    assert all((values == alone.values[name]).all() for name, values in download_model(tmp_path).tensors.items())


def test_variable_chooses_the_algorithm_unless_the_script_does(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("GRADIENTMAIL_ALGORITHM", "local_sgd")
    monkeypatch.setenv("GRADIENTMAIL_SYNC_EVERY", "7")
    settings, _ = train(tmp_path / "a")
    assert (settings.outer, settings.sync_every) == (gm.SGD(1.0), 7) and "no effect" not in caplog.text
    assert train(tmp_path / "b", algorithm=gm.FactoredGossip(sync_every=7))[0].mix1 == gm.All()
    assert "GRADIENTMAIL_ALGORITHM=local_sgd has no effect" in caplog.text


@pytest.mark.parametrize("name", ["gossip", "streaming"])
@pytest.mark.parametrize("trainer", ["hf", "lightning", "mlx"])
def test_plugin_takes_the_algorithm_of_the_run(tmp_path, monkeypatch, trainer, name):
    if trainer == "mlx":
        pytest.importorskip("mlx_lm")

    def train_for(steps, mailbox, **options):
        monkeypatch.setattr(job_program, "SAMPLES", 16)
        monkeypatch.setattr(job_program, "STEPS", 8)
        seen, batches = [], []

        def on_batch(*batch):
            batches.append(batch)
            if len(batches) > steps:
                raise InterruptedError

        folder = tmp_path / str(steps)
        folder.mkdir()
        options |= {"mailbox": tmp_path / mailbox, "callbacks": [seen.append]}
        with pytest.raises(InterruptedError):
            getattr(job_program, f"train_{trainer}")(options, folder, False, on_batch)
        return seen

    train_for(3, "first", algorithm=ALGORITHMS[name](sync_every=2, fragments=2))
    (tmp_path / "first").rename(tmp_path / "run")  # in the same mailbox, this process would begin another training
    seen = train_for(4, "run")
    adopted = " ".join(str(event) for event in seen if isinstance(event, events.SettingsAdopted))
    assert ("FactoredGossip()" if name == "gossip" else "DiLoCo.streaming()") in adopted and "sync_every=2" in adopted
    assert any(isinstance(event, events.GossipRoundFinished) for event in seen) == (name == "gossip")


@pytest.mark.parametrize("name", ["noloco", "standard"])
def test_plugin_begins_its_next_stage_with_the_algorithm_that_it_has_taken(tmp_path, name):
    from gradientmail_core import Session
    from gradientmail_core.session.processes import SingleProcess
    from gradientmail_hf import GradientMailCallback

    first, _ = train(tmp_path, algorithm=ALGORITHMS[name]())
    options, model = GradientMailCallback(tmp_path, split_work=False), ToyModel()
    node = Session.for_trainer(SingleProcess(model), lambda model: options.make_participant(model, "b", None))
    node.join()
    options.stages.adopted_algorithm = node.participant.find_adopted_algorithm(options.algorithm)
    node.close()
    options.stages.advance(0)
    with Session.for_trainer(SingleProcess(model), lambda model: options.make_participant(model, "b", None)) as session:
        assert session.mailbox_url != tmp_path.as_uri()
        assert session.participant._engine.settings.shared_settings() == first.shared_settings()


RECIPE = {"fragments": 1, "in_flight": 1, "overlap_steps": 0, "merge": gm.WeightedMean(), "quorum_size": 2}


@pytest.mark.parametrize(
    ("algorithm", "notices"),
    [
        (gm.DiLoCo(**RECIPE), 1),
        (gm.DiLoCo(**RECIPE, outer=gm.SGD()), 0),
        (gm.DiLoCo.standard(merge=gm.WeightedMean()), 0),
        (gm.DiLoCo(fragments=1, overlap_steps=0), 0),
    ],
)
def test_recipe_for_standard_diloco_names_the_preset(tmp_path, caplog, algorithm, notices):
    train(tmp_path, algorithm=algorithm)
    assert caplog.text.count("algorithm=DiLoCo.standard(") == notices
