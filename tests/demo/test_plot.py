"""The demo's plot."""

import struct
from pathlib import Path

import pytest

from demo.plot import draw, interpolate_loss
from demo.results import ChurnEvent, Point
from tests.demo.outcomes import RESULTS, SETUP


def test_plot_is_a_png(tmp_path: Path) -> None:
    draw(SETUP, RESULTS, tmp_path / "demo.png")
    content = (tmp_path / "demo.png").read_bytes()
    assert content.startswith(b"\x89PNG")
    assert struct.unpack(">II", content[16:24]) == (1800, 840)


def test_events_are_drawn_on_the_curve() -> None:
    curve = (Point(0, 0.0, 3.0), Point(10, 4.0, 1.0))
    event = ChurnEvent("kill", "b", 7, step=5, seconds=1.0)
    assert interpolate_loss(curve, event) == pytest.approx(2.5)
    assert interpolate_loss(curve, ChurnEvent("kill", "b", 7, step=99, seconds=99.0)) == 1.0
