"""The launcher makes the guide's edits, and only in loops of that shape."""

import ast
import re

import pytest

from gradientmail_core.cli.run.startup.gradientmail_loops.loop_shape import OtherShape, edit_loops
from tests.launcher.commands import ROOT

DIFF = re.search(r"```diff\n(.*?)```", (ROOT / "docs" / "accelerate.md").read_text(), re.S)[1]
BEFORE, AFTER = ("".join(line[1:] for line in DIFF.splitlines(True) if line[0] != sign) for sign in "+-")


def test_edits_are_those_of_the_guide():
    edit_loops(tree := ast.parse(BEFORE), "gradientmail_hf.accelerate")
    assert ast.unparse(tree) == ast.unparse(ast.parse(AFTER))
    assert [one.lineno for one in ast.walk(tree) if isinstance(one, ast.For | ast.Break)] == [1, 2, 3, 11]


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("range(first_epoch, args.epochs)", "count()", "aren't a range"),
        ("enumerate(loader)", "enumerate(loader, 1)", "isn't a loader"),
        ("    for index", "    loader = make_loader()\n    for index", "isn't a loader"),
        ("enumerate(loader)", "enumerate(loader or other)", "several loaders"),
        ("        with", "        if not batch: continue\n        with", "`continue`"),
        ("optimizer.zero_grad()", "continue", "`continue`"),
        ("optimizer.zero_grad()", "ema_unet.step(model)", "moving average"),
        ("optimizer.zero_grad()", "more = next(other)", "isn't shared"),
        ("    optimizer.zero_grad()", "scheduler.step()", "outside of accumulate"),
        ("    optimizer.zero_grad()", "del loss", "`del`"),
        ("accelerator.sync_gradients", "index % 2", "no single counter"),
        (">=", ">", "`break`"),
        ("break", "break\n    if score > best: break", "`break`"),
    ],
)
def test_other_shape_is_not_edited(old, new, reason):
    with pytest.raises(OtherShape, match=reason):
        edit_loops(ast.parse(BEFORE.replace(old, new)), "module")
