import json
from dataclasses import replace

import pytest

from gradientmail_core.algorithms.gossip import (
    SENSITIVE_TENSORS,
    FactoredGossip,
    parse_gossip,
    select_pieces,
    select_tensors,
)
from gradientmail_core.algorithms.gossip_partners import All, Nothing, Peers
from gradientmail_core.algorithms.outer_optimizers import SGD, HeavyBall, Nesterov
from gradientmail_core.algorithms.partition import ByBytes
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.schema import FragmentLayout, Piece, Schema, TensorSpec

SCHEMA = Schema.of(
    [
        TensorSpec("embed.weight", (10, 4), "embedding"),
        TensorSpec("head.weight", (10, 4), "head"),
        *(TensorSpec(f"blocks.{number}.weight", (4, 4)) for number in (3, 5, 7, 9)),
    ]
)


@pytest.mark.parametrize(
    "settings",
    [
        FactoredGossip(),
        FactoredGossip.global_m1(50),
        FactoredGossip.global_m1_local_m2(50, fragments=2),
        FactoredGossip.local_m1_local_m2(mixes_per_round=3),
        FactoredGossip.noloco(),
        FactoredGossip(mix1=Peers(3), mix2=All(), outer=SGD(0.5), timeout=1.5),
    ],
)
def test_settings_survive_the_manifest(settings):
    assert parse_gossip(json.loads(json.dumps(settings.shared_settings()))) == settings


@pytest.mark.parametrize(
    "change",
    [
        {"sync_every": 0},
        {"sync_every": True},
        {"fragments": 1000},
        {"mixes_per_round": 10},
        {"mix1": "All"},
        {"mix2": All},
        {"mix2_on": (1,)},
        {"timeout": 0.0},
        {"timeout": float("inf")},
        {"pull": "both"},
        {"delta_codec": "F3"},
        {"global_batch_size": 0},
    ],
)
def test_invalid_settings_are_refused(change):
    with pytest.raises(ConfigurationError):
        replace(FactoredGossip(), **change)


@pytest.mark.parametrize(
    "change",
    [{"name": "diloco"}, {"mix1": None}, {"outer": {"name": "Newton"}}, {"colour": 1}, {"sync_every": "9"}],
)
def test_invalid_manifest_is_refused(change):
    with pytest.raises(ConfigurationError):
        parse_gossip({**FactoredGossip().shared_settings(), **change})


def test_presets_follow_their_papers():
    global_m1, local_m2, noloco = (
        FactoredGossip.global_m1(), FactoredGossip.global_m1_local_m2(), FactoredGossip.noloco()
    )  # fmt: skip
    assert (global_m1.mix1, global_m1.mix2, global_m1.is_blocking) == (All(), Nothing(), False)
    assert (local_m2.mix1, local_m2.mix2, local_m2.mix2_on) == (All(), Peers(3), SENSITIVE_TENSORS)
    assert global_m1.outer == local_m2.outer == Nesterov(0.7, 0.9, warmup=0.0, inner_memory=0.0)
    assert FactoredGossip().outer == HeavyBall(1.0, 0.9, 3.0)
    assert (noloco.sync_every, noloco.outer, noloco.pull) == (50, HeavyBall(0.7, 0.5, 0.0), "gradient")


def test_patterns_select_tensors():
    first_blocks = {"blocks.3.weight", "blocks.5.weight"}
    assert select_tensors(SCHEMA, SENSITIVE_TENSORS) == {"embed.weight", "head.weight", *first_blocks}
    assert select_tensors(SCHEMA, ()) == {tensor.name for tensor in SCHEMA.tensors}
    assert select_tensors(SCHEMA, ("blocks.*", "@head")) >= {"blocks.9.weight", "head.weight"}


@pytest.mark.parametrize("pattern", ["decoder.*", "@blocks:two"])
def test_pattern_without_a_match_is_refused(pattern):
    with pytest.raises(ConfigurationError, match="mix2_on"):
        select_tensors(SCHEMA, (pattern,))


def test_selections_cover_their_tensors_once():
    names, elements = select_tensors(SCHEMA, SENSITIVE_TENSORS), 0
    for layout in ByBytes().layouts(SCHEMA, 3):
        selection = select_pieces(layout, names)
        if selection is not None:
            assert selection.layout.size == sum(stop - start for start, stop in selection.spans)
            assert selection.layout.pieces[0].offset == 0
            elements += selection.layout.size
    assert elements == 40 + 40 + 16 + 16


def test_fragment_without_selected_tensors_has_no_selection():
    assert select_pieces(FragmentLayout(0, (Piece("a", (3,), 0),)), frozenset({"b"})) is None
