"""The length of the demo's job."""

import itertools
from dataclasses import replace
from types import SimpleNamespace

import pytest

from demo import sizing
from demo.settings import BUILT_IN_SETTINGS


@pytest.mark.parametrize(("step_seconds", "steps"), [(0.25, 600), (0.75, 200), (1000.0, 20)])
def test_slower_processor_gets_fewer_steps(step_seconds, steps, monkeypatch) -> None:
    monkeypatch.setattr(sizing, "time", SimpleNamespace(monotonic=itertools.count(0.0, step_seconds).__next__))
    settings = replace(BUILT_IN_SETTINGS, width=32, layers=1)
    assert sizing.choose_steps(settings, settings.make_model()) == steps
