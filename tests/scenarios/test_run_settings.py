"""A run keeps its settings: only what a script names can conflict."""

import copy
import pickle
from dataclasses import dataclass, replace

import pytest
import torch

import gradientmail_core as gm
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.events import SettingsAdopted
from tests.released.stored_runs import edit_json
from tests.simulator.node import ToyModel

RUN = gm.DiLoCo(
    sync_every=6, fragments=3, quorum_size=2, outer=gm.Nesterov(lr=0.5, warmup=7), merge=gm.Rda(), delta_codec="INT8",
    max_cost=24, global_batch_size=10,
)  # fmt: skip
GOSSIP = gm.FactoredGossip(sync_every=6, fragments=2, mix2=gm.Peers(3), mix2_on=("@head",), timeout=5)


def join(mailbox, algorithm, model=None, **options):
    """Join and leave. Return the batch size, and the settings that came from the run."""
    seen = []
    with gm.Session(
        model or ToyModel(), mailbox=mailbox, algorithm=algorithm, callbacks=[seen.append], **options
    ) as one:
        assert (one.batch_part and one.batch_part.size) == one.batch_size
        one.abort()
    return one.batch_size, [setting for e in seen if isinstance(e, SettingsAdopted) for setting in e.settings]


@pytest.mark.parametrize(
    "script",
    [
        gm.DiLoCo(),
        gm.DiLoCo(sync_every=6, delta_codec="auto", fragments=0, overlap_steps=3),
        gm.DiLoCo(outer_lr=0.5, delta_dtype="INT8", max_cost="1/hour"),
        gm.DiLoCo(outer=gm.Nesterov(0.5)),
        replace(gm.DiLoCo(), quorum_size=2),
        pickle.loads(pickle.dumps(copy.deepcopy(gm.DiLoCo(outer=gm.Nesterov(warmup=7))))),
    ],
    ids=repr,
)
def test_defaults_give_way(script, tmp_path):
    assert join(tmp_path, RUN) == (10, [])
    batch_size, adopted = join(tmp_path, script)
    assert batch_size == 10 and {"fragments=3", f"outer={RUN.outer!r}"} <= set(adopted)


@pytest.mark.parametrize(
    ("run", "script", "name"),
    [
        (RUN, gm.DiLoCo(quorum_size=1), "quorum_size"),
        (RUN, gm.DiLoCo(sync_every=2), "sync_every"),
        (RUN, gm.DiLoCo(outer=gm.Isotropic()), "outer"),
        (RUN, gm.DiLoCo(outer_momentum=0.8), "outer"),
        (RUN, pickle.loads(pickle.dumps(gm.DiLoCo(outer=gm.Nesterov(warmup=3.0)))), "outer"),
        (RUN, gm.DiLoCo(delta_dtype="BF16"), "delta_codec"),
        (RUN, gm.DiLoCo(global_batch_size=None), "global_batch_size"),
        (RUN, replace(gm.DiLoCo(), joiner_ramp=2), "joiner_ramp"),
        (RUN, gm.FactoredGossip(), "name"),
        (GOSSIP, gm.DiLoCo(), "name"),
        (GOSSIP, gm.FactoredGossip(timeout=30.0), "timeout"),
        (GOSSIP, gm.FactoredGossip(mix2=gm.Peers(2)), "mix2"),
    ],
)
def test_named_values_conflict_even_if_they_are_the_defaults(run, script, name, tmp_path):
    join(tmp_path, run)
    with pytest.raises(
        gm.RunMismatch, match=rf"differ from those of the run at \S+\n  {name}: [^\n]*\n Leave them out"
    ):
        join(tmp_path, script)


def test_budget_argument_names_only_the_budget(tmp_path):
    join(tmp_path, RUN)
    assert "sync_every=6" in join(tmp_path, None, max_cost="1/hour")[1]
    with pytest.raises(gm.RunMismatch, match=r"max_cost: 5\.0 here"):
        join(tmp_path, None, max_cost=5)


def test_gossip_defaults_give_way(tmp_path):
    join(tmp_path, GOSSIP)
    assert {"sync_every=6", "mix2=Peers(k=3)", "mix2_on=('@head',)"} < set(join(tmp_path, gm.FactoredGossip())[1])


@dataclass(frozen=True)
class OwnSGD(gm.SGD):
    pass


def test_classes_of_the_script_need_no_parser(tmp_path):
    join(tmp_path, gm.DiLoCo(outer=OwnSGD(lr=0.5)))
    assert join(tmp_path, gm.DiLoCo(outer=OwnSGD()))[1] == [f"outer={OwnSGD(lr=0.5)!r}"]
    with pytest.raises(gm.RunMismatch, match="no outer optimizer 'OwnSGD'"):
        join(tmp_path, gm.DiLoCo())


@pytest.mark.parametrize(
    "change",
    [{"fragments": 2}, {"sync_every": "6"}, {"outer": 3}, {"delta_codec": 3}, {"grace_seconds": "x"}, {"later": 1}],
    ids=str,
)
def test_invalid_stored_settings_are_refused(change, tmp_path):
    join(tmp_path, RUN)
    edit_json(tmp_path / "manifest.json", algorithm=RUN.for_size(10).shared_settings() | change)
    with pytest.raises(gm.RunMismatch, match="can't use the settings"):
        join(tmp_path, gm.DiLoCo())


def test_run_keeps_its_statistics_local(tmp_path):
    model = torch.nn.BatchNorm1d(2)
    join(tmp_path, None, TorchModel(model, buffers="local"))
    assert join(tmp_path, None, model)[1] == ["buffers='local'"]
    model.register_buffer("other", torch.zeros(2))
    with pytest.raises(gm.SchemaMismatch):
        join(tmp_path, None, TorchModel(model, buffers="mean"))
