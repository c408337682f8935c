"""A plan scales the reference times of merging by a copy in this computer's memory."""

from itertools import accumulate
from types import SimpleNamespace

import pytest

from gradientmail_core.tools.plan import processor
from gradientmail_core.tools.plan.processor import COPIED_VALUES, COPY_SECONDS, measure_slowdown


@pytest.mark.parametrize(("copies", "slowdown"), [((9, 4, 20, 5, 6), 4.0), ((0.5, 0.3, 0.4, 2, 0.3), 1.0)])
def test_fastest_copy_counts_but_promises_no_faster_merges(copies, slowdown, monkeypatch):
    times = accumulate(seconds for copy in copies for seconds in (1.0, copy * COPY_SECONDS * COPIED_VALUES))
    monkeypatch.setattr(processor, "time", SimpleNamespace(perf_counter=times.__next__))
    assert measure_slowdown() == pytest.approx(slowdown)
