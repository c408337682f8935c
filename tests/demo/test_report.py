"""Results as a table and as JSON."""

import json
from dataclasses import replace

import pytest

from demo.report import as_json, as_table
from tests.demo.outcomes import RESULTS, SETUP


def test_json_has_means_and_seeds() -> None:
    figures = json.loads(json.dumps(as_json(SETUP, RESULTS)))
    assert figures["single_loss"] == pytest.approx(2.6) and figures["merged_loss"] == pytest.approx(2.1)
    assert [row["merged_loss"] for row in figures["per_seed"]] == [2.0, 2.2]
    assert figures["kills"][0]["pid"] == 102 and figures["joins"][0]["node"] == "c"
    assert figures["time_ratio"] == pytest.approx(0.55) and figures["loss_ratio"] == pytest.approx(2.1 / 2.6)
    assert figures["outer"]["name"] == "Isotropic"


def test_table_shows_times_losses_and_events() -> None:
    table = as_table(SETUP, RESULTS)
    assert "2 nodes needed 0.55 of the time, with a loss 19.2 % below that of one node." in table
    assert "kill     b (pid 102) at step 60" in table
    assert max(map(len, table.splitlines())) <= 120


def test_churn_is_optional() -> None:
    results = replace(RESULTS, alone=RESULTS.merged, merged=RESULTS.alone, churn=None)
    assert "kill" not in as_table(SETUP, results) and "23.8 % above" in as_table(SETUP, results)
    assert as_json(SETUP, results)["churn_loss"] is None
