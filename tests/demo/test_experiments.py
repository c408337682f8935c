"""Parts of an experiment; test___main__.py runs whole ones."""

from pathlib import Path

import pytest

from demo.experiments import NodeReports, add_message, check_unused, join_url, node_names
from demo.messages import Ended, Notice, Started, Stepped
from gradientmail_core.errors import RunMismatch


def test_reports_collect_messages() -> None:
    reports = NodeReports()
    for message in (Started(4), Stepped(5, 2.0), Notice("x"), Ended(8)):
        reports = add_message(reports, "a", message)
    assert reports.step("a") == 5 and reports.step("b") == 0
    assert reports.first_steps["a"] == 4 and reports.ended["a"].steps == 8


def test_join_url_keeps_the_query() -> None:
    assert join_url("s3://bucket/run?endpoint_url=http://x", "seed-0") == "s3://bucket/run/seed-0?endpoint_url=http://x"
    assert join_url("file:///tmp/run/", "churn") == "file:///tmp/run/churn"


def test_node_names_are_letters() -> None:
    assert node_names(3) == ["a", "b", "c"]


async def test_mailbox_with_a_run_is_refused(tmp_path: Path) -> None:
    await check_unused((tmp_path / "new").as_uri())
    (tmp_path / "manifest.json").write_text("{}")
    with pytest.raises(RunMismatch, match="already a run"):
        await check_unused(tmp_path.as_uri())
