"""Metrics recorded with the real OpenTelemetry SDK."""

import importlib
from typing import Any

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import FragmentAligned, RoundCommitted, SnapshotRefused
from gradientmail_core.sinks import OpenTelemetry
from gradientmail_core.sinks.exported_metrics import METRICS


def collect(reader: Any) -> dict[str, Any]:
    """Return the SDK's metrics by name."""
    data = reader.get_metrics_data()
    return {
        metric.name: metric
        for resource in data.resource_metrics
        for scope in resource.scope_metrics
        for metric in scope.metrics
    }


def test_metrics_reach_the_sdk() -> None:
    pytest.importorskip("opentelemetry.sdk")
    sdk = importlib.import_module("opentelemetry.sdk.metrics")
    reader = importlib.import_module("opentelemetry.sdk.metrics.export").InMemoryMetricReader()
    provider = sdk.MeterProvider(metric_readers=[reader])
    sink = OpenTelemetry(provider.get_meter("test"), node="a")
    for round in (8, 10):
        sink(FragmentAligned(0, round, 5 * round, 2, 160, True, 0.5))
        sink(RoundCommitted(0, round, ("a", "b"), (), 0.5, 0.25))
        sink(SnapshotRefused("a", 0, round, "stale"))
    metrics = collect(reader)
    assert {"gradientmail.step", "gradientmail.tokens.run"} <= metrics.keys()
    assert metrics.keys() <= {f"gradientmail.{metric.name}" for metric in METRICS}
    (tokens,) = metrics["gradientmail.tokens.run"].data.data_points
    assert tokens.value == 320 and dict(tokens.attributes) == {"node": "a"}
    (step,) = metrics["gradientmail.step"].data.data_points
    assert step.value == 50 and metrics["gradientmail.step"].unit == "{step}"
    (commit_time,) = metrics["gradientmail.rounds.commit_time"].data.data_points
    assert commit_time.count == 2 and commit_time.sum == 0.5
    (refused,) = metrics["gradientmail.snapshots.refused"].data.data_points
    assert refused.value == 2 and dict(refused.attributes) == {"node": "a", "reason": "stale"}
    provider.shutdown()


def test_default_is_the_global_meter(monkeypatch: pytest.MonkeyPatch) -> None:
    sdk = pytest.importorskip("opentelemetry.sdk.metrics")
    reader = importlib.import_module("opentelemetry.sdk.metrics.export").InMemoryMetricReader()
    provider = sdk.MeterProvider(metric_readers=[reader])
    # set_meter_provider() can't be undone.
    monkeypatch.setattr("opentelemetry.metrics._internal._METER_PROVIDER", provider)
    OpenTelemetry()(RoundCommitted(0, 8, ("a",), (), None, 0.1))
    (commit_time,) = collect(reader)["gradientmail.rounds.commit_time"].data.data_points
    assert commit_time.sum == 0.1
    provider.shutdown()


def test_missing_library_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(name: str) -> None:
        raise ImportError(name)

    monkeypatch.setattr(importlib, "import_module", missing)
    with pytest.raises(ConfigurationError, match="Install opentelemetry-api"):
        OpenTelemetry()
