"""Scripts of other projects are edited only as expected, and judged by the margin of one machine."""

import pytest

from benchmarks.commands.case import Case
from benchmarks.commands.runs import find_margin


def test_our_lines_are_added_only_for_shared_runs(tmp_path):
    (script := tmp_path / "train.py").write_text("epochs = 20\n")
    case = Case("", "", "", url=script.as_uri(), edits={"20": "2"}, joining={r"\Z": "join()"})
    texts = [case.read_script(tmp_path / "copies", is_shared=is_shared) for is_shared in (False, True)]
    assert texts == ["epochs = 2\n", "epochs = 2\njoin()"]
    script.write_text("epochs = 10\n")
    with pytest.raises(ValueError, match="doesn't contain '20'"):
        case.read_script(tmp_path, is_shared=False)


@pytest.mark.parametrize(("loss", "margin"), [(9, 0), (11, 2), (13, 4), (99, 4)])
def test_margin_is_measured_as_far_as_the_verdict_needs(loss, margin):
    losses = {(42, 0): 10, (42, 180): 12, (43, 0): 7, (44, 0): 11}
    assert find_margin(loss, 200, lambda *run: losses[run]) == margin
