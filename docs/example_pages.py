"""Turns example scripts into pages and notebooks.

A script consists of cells, as in VS Code and Spyder: ``# %% [markdown]`` starts a text, ``# %%`` starts code.
"""

import json
import re
from dataclasses import dataclass
from pathlib import Path

EXAMPLES = Path(__file__).resolve().parent.parent / "examples"
TUTORIALS = ("plain_loop", "lightning_text", "hf_text", "hf_sft_lora", "mlx_text")
IN_NOTEBOOKS = {
    "on=sys.argv[1:] or None": 'mailbox="/tmp/my-run"',
    "sys.argv[1] if len(sys.argv) > 1 else None": '"/tmp/my-run"',
}
"""A notebook has no command line, and no script that ``on=`` could send. So two notebooks share a directory."""
NOTEBOOK_NOTE = (
    "`on=` needs a script, so this notebook names a directory instead. Run two copies of it at the same time. "
    "On several machines, replace `/tmp/my-run` by a bucket, such as `s3://my-bucket/run-1`."
)
_CELL = re.compile(r"^# %%(?P<markdown> \[markdown\])?\n", re.MULTILINE)
_RELATIVE_LINK = re.compile(r"\[([^\]]+)\]\((?!https?:)[^)]*\)")


@dataclass(frozen=True, slots=True)
class Cell:
    """A part of a script: Markdown or Python."""

    is_markdown: bool
    text: str


def read_cells(name: str) -> list[Cell]:
    """The cells of an example."""
    source = (EXAMPLES / f"{name}.py").read_text(encoding="utf-8")
    starts = [*_CELL.finditer(source)]
    ends = [*(start.start() for start in starts[1:]), len(source)]
    cells = []
    for start, end in zip(starts, ends, strict=True):
        text = source[start.end() : end].strip()
        if not text:
            continue
        if start["markdown"]:
            cells.append(Cell(is_markdown=True, text=re.sub(r"^# ?", "", text, flags=re.MULTILINE)))
        else:
            cells.append(Cell(is_markdown=False, text=text))
    return cells


def render_page(name: str) -> str:
    """The example as Markdown, with links to the script and the notebook."""
    parts = [cell.text if cell.is_markdown else f"```python\n{cell.text}\n```" for cell in read_cells(name)]
    downloads = f'Download it as a [script]({name}.py){{ download="" }} or a [notebook]({name}.ipynb){{ download="" }}.'
    return "\n\n".join([parts[0], downloads, *parts[1:]]) + "\n"


def render_notebook(name: str) -> str:
    """The example as a notebook, which trains through a local directory unless the reader changes it."""
    cells: list[dict[str, object]] = []
    introduction, *rest = read_cells(name)
    for number, cell in enumerate([introduction, Cell(is_markdown=True, text=NOTEBOOK_NOTE), *rest]):
        common = {"id": f"cell-{number}", "metadata": {}}
        if cell.is_markdown:
            cells.append({**common, "cell_type": "markdown", "source": _RELATIVE_LINK.sub(r"\1", cell.text)})
        else:
            source = cell.text
            for in_script, in_notebook in IN_NOTEBOOKS.items():
                source = source.replace(in_script, in_notebook)
            cells.append({**common, "cell_type": "code", "source": source, "execution_count": None, "outputs": []})
    metadata = {"language_info": {"name": "python"}}
    return json.dumps({"nbformat": 4, "nbformat_minor": 5, "metadata": metadata, "cells": cells}, indent=1) + "\n"
