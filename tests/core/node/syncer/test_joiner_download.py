"""A job makes its full copies so often that a reader downloads at most three times the model."""

from dataclasses import replace

import pytest

from benchmarks.joiner_download import JOBS, measure
from gradientmail_core import DiLoCo
from gradientmail_core.node.aggregator.full_copy_upload import FullCopies


@pytest.mark.parametrize("has_copies", [True, False], ids=["copies arrive", "no copy arrives"])
def test_joiner_downloads_at_most_three_models(has_copies, monkeypatch):
    if not has_copies:
        monkeypatch.setattr(FullCopies, "_is_due", lambda copies: False)
    found = measure(replace(JOBS["fast-link"], nodes=2, steps=100), DiLoCo(fragments=2))
    assert 1.5 < found.worst <= 3 and 1 <= found.joiner <= 1.5 and found.merges > 20
