"""Algorithms can be converted to JSON and back; invalid settings raise a ConfigurationError."""

import json
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from gradientmail_core.algorithms.alignment import Adaptive, Blend
from gradientmail_core.algorithms.merge import Median, Rda, TrimmedMean, WeightedMean, parse_merge
from gradientmail_core.algorithms.outer_optimizers import SGD, Adam, HeavyBall, Nesterov, parse_outer_optimizer
from gradientmail_core.algorithms.partition import ByBytes, Strided, parse_partition
from gradientmail_core.errors import ConfigurationError

ALGORITHMS: list[tuple[Any, Callable[[Mapping[str, object]], Any]]] = [
    *((merge, parse_merge) for merge in (WeightedMean(clip=3.0), Median(), TrimmedMean(0.1), Rda())),
    (Rda(("embedding",), cancel="zero", floor=0.5, clip=2), parse_merge),
    *(
        (outer, parse_outer_optimizer)
        for outer in (Nesterov(0.4, 0.5, 3.0, 0.3), HeavyBall(), SGD(0.5), Adam(beta2=0.95))
    ),
    *((partition, parse_partition) for partition in (ByBytes(), Strided())),
]


@pytest.mark.parametrize(
    ("algorithm", "read"), ALGORITHMS, ids=lambda value: getattr(value, "__name__", repr(value)[:40])
)
def test_settings_round_trip_through_json(algorithm: Any, read: Callable[[Mapping[str, object]], Any]) -> None:
    assert read(json.loads(json.dumps(algorithm.settings()))) == algorithm


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"name": None},
        {"name": ["Nesterov"]},
        {"name": "Krum"},
        {"name": "Nesterov", "speed": 1.0},
        {"name": "Nesterov", "lr": "0.7"},
        {"name": "Nesterov", "lr": float("nan")},
        {"name": "Nesterov", "lr": -1.0},
        {"name": "Nesterov", "lr": True},
        {"name": "Nesterov", "lr": 10**400},
        {"name": "Nesterov", "momentum": 1.0},
        {"name": "Nesterov", "warmup": None},
        {"name": "Adam", "eps": 0.0},
    ],
    ids=str,
)
def test_invalid_outer_settings_are_rejected(settings: Mapping[str, object]) -> None:
    with pytest.raises(ConfigurationError):
        parse_outer_optimizer(settings)


@pytest.mark.parametrize(
    "settings",
    [
        {"name": "Rda", "cancel": "random"},
        {"name": "Rda", "mean_roles": ["matrix", "secret"]},
        {"name": "Rda", "mean_roles": 7},
        {"name": "Rda", "floor": -1e-6},
        {"name": "TrimmedMean", "share": 0.5},
        {"name": "WeightedMean", "clip": 0.5},
        {"name": "Median", "clip": [1]},
    ],
    ids=str,
)
def test_invalid_merge_settings_are_rejected(settings: Mapping[str, object]) -> None:
    with pytest.raises(ConfigurationError):
        parse_merge(settings)


@pytest.mark.parametrize(
    ("make", "settings"), [(Blend, {"mixing": 1.5}), (Adaptive, {"high": 0.1}), (Adaptive, {"hysteresis": 0})]
)
def test_invalid_alignment_settings_are_rejected(make, settings):
    with pytest.raises(ConfigurationError):
        make(**settings)


def test_error_lists_valid_names() -> None:
    with pytest.raises(ConfigurationError, match=r"ByBytes, Strided"):
        parse_partition({"name": "Random"})
