"""The mlx-lm programs in the documentation work. Their mailbox is replaced by a local directory."""

# what follows the skip needs mlx

import re
from pathlib import Path

import pytest

pytest.importorskip("mlx.core", reason="mlx has no wheel for this platform")
pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

from gradientmail_core.session.runtime import borrowed_mailbox
from tests.mlx.nodes import Node, counting

PAGE = Path(__file__).parents[2] / "docs" / "mlx.md"


def programs():
    """The Python programs in the documentation that use this plugin."""
    for number, text in enumerate(re.findall(r"```python\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)):
        if "gradientmail_mlx" in text:
            yield pytest.param(text, id=f"{PAGE.name}-{number}")


@pytest.mark.parametrize("text", list(programs()))
def test_documented_program_trains(text, tmp_path, monkeypatch, as_host):
    node, opened, stock = Node(tmp_path), [], borrowed_mailbox.open_mailbox

    def elsewhere(url, **options):
        opened.append(str(url))
        return stock((tmp_path / "run").as_uri(), **options)

    monkeypatch.setattr(borrowed_mailbox, "open_mailbox", elsewhere)
    exec(
        compile(text, "a document", "exec"),
        {"model": node.model, "optimizer": node.optimizer, "data": counting(), "args": node.args},
    )
    assert {*opened} == {"s3://my-bucket/run-1"}
    assert node.optimizer.state["step"].item() == 6
    assert (tmp_path / "run" / "manifest.json").exists()
    assert node.file.keys() == node.tensors.keys()


def test_guide_shows_the_function_and_the_callback():
    assert len(list(programs())) == 2
