"""A node with two processes."""

# what follows the skip needs mlx

import pytest

pytest.importorskip("mlx.core", reason="mlx has no wheel for this platform")
pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

from gradientmail_core import Session
from gradientmail_core.session.admin.download import download_model
from tests.mlx.nodes import tiny_llama
from tests.mlx.ring import on_two_ranks


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    home = tmp_path_factory.mktemp("ranks")
    results = on_two_ranks(home, kind="train", mailbox=(home / "run").as_uri())
    assert list((home / "run" / "commits").rglob("*-0")), "rounds were committed"
    return results


def test_both_ranks_follow_the_stored_run_that_the_first_sees(tmp_path):
    Session(tiny_llama(), mailbox=tmp_path / "run", split_work=False, callbacks=()).join().close()
    first, second = on_two_ranks(tmp_path, kind="stored", mailboxes=[str(tmp_path / "run"), str(tmp_path / "empty")])
    stored = download_model(tmp_path / "run")
    assert first == second and (stored.step, stored.job_steps) == (8, None)


def test_two_ranks_train_as_one_node(ranks):
    results = [rank["good"] for rank in ranks]
    assert [rank["error"] for rank in results] == ["", ""]
    assert [rank["steps"] for rank in results] == [8, 0], "only rank 0 was in the run"
    assert results[0]["parameters"] == results[1]["parameters"]
    assert results[0]["validated"] == results[1]["validated"]
    assert len(results[0]["validated"]) == 2
    assert [rank["rows"] for rank in results] == [[3] * 8, [3] * 8], "half of the share each"


def test_session_failure_ends_both_ranks(ranks):
    errors = [rank["bad"]["error"] for rank in ranks]
    assert errors[0].startswith("ZeroDivisionError")
    assert errors[1].startswith("SessionFailed: The node's leading process failed")
