"""The notebook for Colab and Kaggle trains only through a private bucket."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import nbformat
import pytest

NOTEBOOK = Path(__file__).parents[2] / "examples" / "colab.ipynb"


@pytest.mark.parametrize("is_private", [True, False])
def test_public_bucket_gets_no_mailbox(is_private, monkeypatch):
    nbformat.validate(notebook := nbformat.read(NOTEBOOK, 4))
    (cell,), names = (cell.source for cell in notebook.cells if "create_bucket" in cell.source), {}
    for name in ("HF_TOKEN", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "dummy")
    with patch("huggingface_hub.HfApi", autospec=True) as api:
        hub = api.return_value
        hub.whoami.return_value, hub.bucket_info.return_value.private = {"name": "me"}, is_private
        with nullcontext() if is_private else pytest.raises(RuntimeError, match="is public"):
            exec(cell, names)
    assert hub.create_bucket.call_args.kwargs["private"]
    assert names.get("mailbox") == ("hf://buckets/me/gradientmail/run-1" if is_private else None)
