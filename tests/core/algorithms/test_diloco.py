"""DiLoCo's settings: defaults, presets, validation, and what all nodes must share."""

import dataclasses
import json
from typing import Any

import pytest

from gradientmail_core.algorithms.alignment import Blend, Carry, Eager, Overwrite
from gradientmail_core.algorithms.diloco import DiLoCo, parse_diloco
from gradientmail_core.algorithms.merge import Rda, WeightedMean, parse_merge
from gradientmail_core.algorithms.outer_optimizers import DEFAULT_OUTER, SGD, Nesterov, parse_outer_optimizer
from gradientmail_core.algorithms.partition import ByBytes, Strided, parse_partition
from gradientmail_core.algorithms.setting_conflicts import NODE_SETTINGS, settings_difference
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.schema import Schema, TensorSpec

NODE_VALUES: dict[str, Any] = {
    "prefer": "speed",
    "in_flight": 1,
    "overlap_steps": 3,
    "follow": False,
    "alignment": Overwrite(),
    "stale": "reject",
    "error_feedback": True,
    "compression": None,
    "merge_memory": 0,
}
SHARED_VALUES: dict[str, Any] = {
    "sync_every": 50,
    "fragments": 2,
    "quorum_size": 2,
    "grace_seconds": 1.5,
    "outer": SGD(0.5),
    "merge": Rda(),
    "partition": Strided(),
    "delta_codec": "F32",
    "commit_codec": "INT8",
    "full_every": 4,
    "master_dtype": "BF16",
    "momentum_dtype": "F16",
    "residual_dtype": "BF16",
    "tokens_per_step_max": 1000,
    "global_batch_size": 64,
    "share": "speed",
    "joiner_ramp": 2,
}


def test_defaults_merge_often_and_never_block() -> None:
    settings = DiLoCo()
    assert (settings.outer, settings.merge, settings.partition) == (DEFAULT_OUTER, WeightedMean(), ByBytes())
    assert settings.overlap_limit is None and settings.in_flight == 2
    assert [settings.for_size(size).overlap_steps for size in (10**6, 10**7)] == ["auto", None]


@pytest.mark.parametrize(
    ("setting", "value", "message"),
    [
        ("sync_every", -5, "sync_every=-5 is too small"),
        ("fragments", -1, "fragments=-1 is too small"),
        ("in_flight", 0, "in_flight=0 is too small"),
        ("quorum_size", 0, "quorum_size=0 is too small"),
        ("overlap_steps", -1, "overlap_steps=-1 is not supported"),
        ("grace_seconds", -0.5, "grace_seconds=-0.5 is not a duration"),
        ("grace_seconds", float("nan"), "grace_seconds"),
        ("follow", True, "follow=True"),
        ("follow", 0, "follow=0"),
        ("follow", "2", "follow='2'"),
        ("tokens_per_step_max", 0, "tokens_per_step_max=0 is too small"),
        ("global_batch_size", 0, "global_batch_size=0 is too small"),
        ("share", "fair", "share='fair'"),
        ("joiner_ramp", -1, "joiner_ramp=-1"),
        ("delta_codec", "FP7", "FP7"),
        ("commit_codec", "FP7", "FP7"),
        ("full_every", 1001, "full_every"),
        ("master_dtype", "INT8", "master_dtype='INT8'"),
        ("momentum_dtype", "F8_E4M3", "momentum_dtype='F8_E4M3'"),
        ("residual_dtype", "F16", "residual_dtype='F16'"),
        ("error_feedback", 1.5, "error_feedback=1.5"),
        ("error_feedback", 0.0, "error_feedback=0.0"),
        ("stale", "keep", "stale='keep'"),
        ("alignment", "carry", "alignment='carry'"),
        ("compression", "lz4", "compression='lz4'"),
        ("merge_memory", -1, "merge_memory=-1 is not a number of bytes"),
    ],
)
def test_invalid_settings_are_rejected_with_remedy(setting: str, value: Any, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message) as raised:
        DiLoCo(**{setting: value})
    assert raised.value.remedy


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"sync_every": 20, "fragments": 21}, "fragments=21 is more than sync_every=20"),
        ({"commit_codec": None, "full_every": 4}, "full_every=4 needs commit_codec"),
    ],
)
def test_contradictory_settings_are_rejected(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        DiLoCo(**settings)


def test_formats_stay_open_for_the_link_to_decide() -> None:
    small, large = DiLoCo(full_every=4).for_size(10**6), DiLoCo(full_every=4).for_size(10**9)
    assert (small.delta_codec, small.commit_codec, small.full_every) == ("auto", "auto", 4)
    assert (large.delta_codec, large.commit_codec, large.full_every) == ("auto", "auto", 4)
    assert DiLoCo(delta_codec="F32", commit_codec=None).for_size(10**9).commit_codec is None
    assert DiLoCo().for_size(10**9).for_size(10**9) == DiLoCo().for_size(10**9)


def test_at_most_999_fragments() -> None:
    assert DiLoCo(sync_every=2000, fragments=999).fragments == 999
    with pytest.raises(ConfigurationError, match="at most 999"):
        DiLoCo(sync_every=2000, fragments=1000)


@pytest.mark.parametrize(
    "fields", [{}, {"sync_every": 1, "fragments": 1}, {"overlap_steps": 0}, {"grace_seconds": 0.0}, SHARED_VALUES]
)
def test_extreme_settings_are_accepted(fields: dict[str, Any]) -> None:
    DiLoCo(**fields)


def test_shared_settings_are_plain_json() -> None:
    shared = DiLoCo(**SHARED_VALUES).shared_settings()
    assert json.loads(json.dumps(shared, allow_nan=False)) == shared
    assert parse_outer_optimizer(shared["outer"]) == SGD(0.5)  # type: ignore[arg-type]  # settings, as JSON
    assert parse_merge(shared["merge"]) == Rda()  # type: ignore[arg-type]  # settings, as JSON
    assert parse_partition(shared["partition"]) == Strided()  # type: ignore[arg-type]  # settings, as JSON


def test_every_setting_is_shared_or_per_node() -> None:
    fields = {field.name for field in dataclasses.fields(DiLoCo)}
    assert set(DiLoCo().shared_settings()) - {"name"} == fields - set(NODE_VALUES)
    assert set(NODE_VALUES) == NODE_SETTINGS


def test_node_settings_may_differ() -> None:
    assert settings_difference(DiLoCo().shared_settings(), DiLoCo(**NODE_VALUES).shared_settings()) == []


@pytest.mark.parametrize("setting", SHARED_VALUES)
def test_difference_in_shared_setting_is_reported(setting: str) -> None:
    changed = {setting: SHARED_VALUES[setting]}
    plain = DiLoCo(commit_codec="F32" if setting == "full_every" else None)
    difference = settings_difference(dataclasses.replace(plain, **changed).shared_settings(), plain.shared_settings())
    assert len(difference) == 1 and difference[0].startswith(f"{setting}: ")
    assert difference[0].endswith("in the run")


def test_codec_names_ignore_case_in_comparison() -> None:
    assert settings_difference(
        DiLoCo(delta_codec="bf16").shared_settings(), DiLoCo(delta_codec="BF16").shared_settings()
    ) == []  # fmt: skip


def test_settings_missing_on_one_side_are_reported() -> None:
    assert settings_difference({"a": 1, "b": None}, {"a": 1}) == ["b: None here, nothing in the run"]
    assert settings_difference({"a": 1}, {"a": 1, "c": "new"}) == ["c: nothing here, 'new' in the run"]


def test_run_keeps_its_settings_when_defaults_change() -> None:
    original = DiLoCo(outer=Nesterov(warmup=10.0))
    stored = json.loads(json.dumps(original.shared_settings()))
    assert parse_diloco(stored) == original
    assert settings_difference(DiLoCo(outer=Nesterov(warmup=10.0)).shared_settings(), stored) == []
    (line,) = settings_difference(DiLoCo().shared_settings(), stored)
    assert "Isotropic" in line.split(" here, ")[0] and "'warmup': 10.0" in line.split(" here, ")[1]


def test_settings_round_trip_through_manifest() -> None:
    settings = DiLoCo(**SHARED_VALUES)
    assert parse_diloco(json.loads(json.dumps(settings.shared_settings()))) == settings
    assert parse_diloco(DiLoCo(**NODE_VALUES).shared_settings()) == DiLoCo()


@pytest.mark.parametrize(
    "changes",
    [
        {"name": "gossip"},
        {"more": 1},
        {"outer": {"name": "Lion"}},
        {"outer": 3},
        {"sync_every": "x"},
        {"fragments": -1},
    ],
)
def test_invalid_manifest_settings_are_rejected(changes: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError):
        parse_diloco(DiLoCo().shared_settings() | changes)


def test_common_names_of_settings_are_accepted() -> None:
    settings = DiLoCo(delta_dtype="F4", commit_dtype="BF16", mixing=0.25, outer_lr=0.4, outer_momentum=0.8)
    assert (settings.delta_codec, settings.commit_codec, settings.alignment) == ("F4", "BF16", Blend(0.25))
    outer = Nesterov(lr=0.4, momentum=0.8)
    assert settings.outer == outer
    assert DiLoCo(mixing=0.0).alignment == Overwrite()
    assert dataclasses.replace(settings, fragments=2) == DiLoCo(
        fragments=2, delta_codec="F4", commit_codec="BF16", alignment=Blend(0.25), outer=outer
    )


@pytest.mark.parametrize(
    ("fields", "word"),
    [
        ({"delta_codec": "F4", "delta_dtype": "F8_E4M3"}, "delta_dtype"),
        ({"alignment": Overwrite(), "mixing": 0.5}, "mixing"),
        ({"outer": SGD(), "outer_momentum": 0.5}, "SGD has no momentum"),
    ],
)
def test_contradicting_settings_are_rejected(fields: dict[str, Any], word: str) -> None:
    with pytest.raises(ConfigurationError, match=word):
        DiLoCo(**fields)


@pytest.mark.parametrize("preset", ["standard", "streaming", "decoupled", "eager", "sparse", "local_sgd"])
def test_presets_can_be_overridden(preset: str) -> None:
    settings: DiLoCo = getattr(DiLoCo, preset)(sync_every=48, delta_dtype="INT8", mixing=0.3)
    assert (settings.sync_every, settings.delta_codec, settings.alignment) == (48, "INT8", Blend(0.3))
    plain: DiLoCo = getattr(DiLoCo, preset)()
    assert parse_diloco(plain.shared_settings()).shared_settings() == plain.shared_settings()


def test_presets_match_their_papers() -> None:
    decoupled = DiLoCo.decoupled()
    assert (decoupled.merge, decoupled.alignment, decoupled.stale) == (Rda(("embedding",)), Overwrite(), "reject")
    assert (DiLoCo().alignment, DiLoCo().stale) == (Carry(), "rebase"), "nothing that was trained is dropped"
    assert (DiLoCo.standard().sync_every, DiLoCo.standard().overlap_steps) == (500, 0)
    assert DiLoCo.streaming().alignment == Blend(0.5) and DiLoCo.streaming().outer == Nesterov(0.4, 0.9, 0.0, 0.0, 0.0)
    assert DiLoCo.eager().alignment == Eager()
    assert (DiLoCo.sparse().delta_codec, DiLoCo.sparse().feedback_decay) == ("TOPK(64/4096,INT2)", 0.95)
    assert DiLoCo.local_sgd().outer == SGD(1.0)


def test_fragments_follow_model_size() -> None:
    def schema(elements: int) -> Schema:
        return Schema((TensorSpec("weight", (elements // 1024, 1024), "matrix"),))

    assert [DiLoCo().for_model(schema(size)).fragments for size in (2**20, 2**30, 2**36)] == [1, 16, 100]
    assert DiLoCo(fragments=3).for_model(schema(2**20)).fragments == 3


@pytest.mark.parametrize("choice", [{"commit_codec": "INT4"}, {"master_dtype": "BF16"}])
def test_errors_of_commits_are_stored_only_with_fixed_formats(choice: dict[str, Any]) -> None:
    assert DiLoCo(**choice).for_size(10**9).keeps_residual
    assert not DiLoCo(error_feedback=True).for_size(10**9).keeps_residual


def test_only_changed_settings_are_printed_and_all_are_documented() -> None:
    assert repr(DiLoCo(sync_every=50)) == "DiLoCo(sync_every=50)"
    assert [name for name in DiLoCo.__dataclass_fields__ if f"``{name}" not in str(DiLoCo.__doc__)] == []
