"""Every measurement has a declared metric, and every metric has a source."""

from typing import Any, get_args

import pytest

from gradientmail_core.events import (
    Event,
    FragmentAligned,
    NodeGone,
    SnapshotRefused,
    TokensAccounted,
)
from gradientmail_core.sinks.exported_metrics import METRICS, METRICS_BY_NAME, Measurement, measure_event

VALUES: dict[str, Any] = {
    "int": 3, "float": 0.5, "str": "a", "bool": True, "float | None": 0.25, "int | None": 3,
    "tuple[str, str]": ("a", "b"), "tuple[float, float]": (8.0, 8192.0),
    "tuple[str, ...]": ("a", "b"), "tuple[tuple[str, int], ...]": (("late", 7),),
}  # fmt: skip


def make_event(kind: type) -> Any:
    """Create an event of that class with a value in every field."""
    hints = kind.__annotations__
    return kind(
        **{name: VALUES[hint.__name__ if isinstance(hint, type) else str(hint)] for name, hint in hints.items()}
    )


@pytest.mark.parametrize("kind", get_args(Event), ids=lambda kind: kind.__name__)
def test_every_event_can_be_measured(kind: type) -> None:
    for measurement in measure_event(make_event(kind)):
        assert measurement.metric is METRICS_BY_NAME[measurement.name]


def test_every_metric_has_a_source() -> None:
    measured = {measurement.name for kind in get_args(Event) for measurement in measure_event(make_event(kind))}
    assert measured == METRICS_BY_NAME.keys()
    assert len(METRICS_BY_NAME) == len(METRICS)


def test_causes_and_reasons_are_labels() -> None:
    measured = list(measure_event(TokensAccounted(1, 9, 80, 16, (("late", 7), ("overlap", 2)))))
    assert Measurement("tokens.dropped", 7.0, {"cause": "late"}) in measured
    assert Measurement("tokens.carried", 16.0, {"fragment": "1"}) in measured
    refused = list(measure_event(SnapshotRefused("a", 0, 9, "stale")))
    assert refused == [Measurement("snapshots.refused", 1.0, {"reason": "stale"})]


def test_unknown_values_are_not_measured() -> None:
    measured = measure_event(FragmentAligned(0, 9, 40, 1, 80, True, None))
    assert "rounds.cosine" not in {measurement.name for measurement in measured}
    assert list(measure_event(NodeGone("b", left=True))) == [Measurement("nodes.gone", 1.0)]
