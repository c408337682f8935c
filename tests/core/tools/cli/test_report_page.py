import json
import os
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from gradientmail_core.inspect.job_outcome import EvaluationStatus, JobOutcome
from gradientmail_core.inspect.report import RunReport
from gradientmail_core.mailbox.prices import BY_NAME
from gradientmail_core.tools.cli.report_page import encode_report, render_page
from tests.core.tools.cli.reports import make_report

CHROMIUM = shutil.which("chromium")


def test_page_is_complete_and_names_no_bucket() -> None:
    page = render_page(make_report())
    data = re.search(r'type="application/json">(.*?)</script>', page, re.DOTALL)
    assert data is not None and json.loads(data[1]) == json.loads(encode_report(make_report()))
    assert json.loads(data[1])["name"] == "run-1" and "my-bucket" not in page
    assert not re.findall(r'(?:src|href)="(?!data:)', page), "the page must not need other files"


def open_in_browser(report: RunReport, folder: Path) -> str:
    """Return the page as the browser has built it. There must be no message on its console."""
    assert CHROMIUM is not None
    (folder / "run.html").write_text(render_page(report), encoding="utf-8")
    options = ["--disable-gpu", "--enable-logging=stderr", f"--user-data-dir={folder}"]
    options += ["--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"]
    options += ["--disable-dev-shm-usage", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND"]
    if os.geteuid() == 0:
        options.append("--no-sandbox")  # Chromium doesn't start as root otherwise
    command = [CHROMIUM, "--headless=new", "--window-size=1300,900", *options]
    command += ["--dump-dom", (folder / "run.html").as_uri()]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=True)
    assert "CONSOLE" not in result.stderr
    return result.stdout


@pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")
@pytest.mark.parametrize(
    ("report", "charts"),
    [(make_report(1000, 8), 5), (make_report(0), 0), (make_report(1), 5), (make_report(loss=False), 4)],
)
def test_page_in_a_browser(report: RunReport, charts: int, tmp_path: Path) -> None:
    page = open_in_browser(report, tmp_path)
    assert page.count('class="uplot') == charts
    assert "<td>node-1</td>" in page and "it contains &lt;script&gt;" in page


@pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")
@pytest.mark.parametrize(("store", "wide"), [("s3", [0]), ("own", [0, 3])])
def test_charts_fill_two_columns(store: str, wide: list[int], tmp_path: Path) -> None:
    page = open_in_browser(replace(make_report(), prices=BY_NAME[store]), tmp_path)
    widths = [int(width) for width in re.findall(r'class="u-wrap" style="width: (\d+)px', page)]
    assert [number for number, width in enumerate(widths) if width > 800] == wide


@pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")
def test_page_leads_with_the_job(tmp_path: Path) -> None:
    page = open_in_browser(replace(make_report(), job=(490, 2000), data_unit="tokens"), tmp_path)
    assert """<p id="summary">490 of the job's 2,000 steps are merged (24 %). 2 machines are training.""" in page
    assert 'max="2000" value="490"' in page and "<span>tokens merged</span>" in page and "<th>tokens/s</th>" in page


@pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")
def test_page_shows_the_reward_first(tmp_path: Path) -> None:
    outcome = JobOutcome(logged={"<b>": [(10, 1.0)], "reward": [(10, 0.25), (20, 0.625)]})
    page = open_in_browser(replace(make_report(0), outcome=outcome), tmp_path)
    assert '<div class="u-label">reward</div>' in page and "Reward: 0.625 at step 20." in page
    assert ">&lt;b&gt;</option>" in page


def test_name_of_the_run_stays_text() -> None:
    page = render_page(replace(make_report(), url=Path("/data/Ana's <!--<script> $data").as_uri()))
    data = re.search(r'type="application/json">(.*?)</script>', page, re.DOTALL)
    assert data is not None and "<" not in data[1]
    assert json.loads(data[1])["name"] == "Ana's <!--<script> $data"


def test_finished_job_shows_its_speed_up_and_all_metrics_of_the_model():
    metrics = {"eval_loss": 0.5, "eval_accuracy": 0.75, "eval_runtime": 2.0}
    evaluation = EvaluationStatus(8, 0.5, metrics, "a", 2.0)
    outcome = JobOutcome("eval_loss", (evaluation,), verdict="Twice as fast.")
    assert list(outcome.describe()) == ["Last evaluation: eval_loss 0.5, eval_accuracy 0.75 at step 8."]
    assert outcome.describe_job(8, 8, None).endswith("are merged. Twice as fast.")
