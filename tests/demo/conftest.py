"""Fixtures for the tests of the demo."""

import subprocess
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from demo import node_processes
from tests.forked_python import ForkedPython


@pytest.fixture
def forked_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start the demo's nodes without the time that imports take."""

    def start(command: Sequence[str], *, text: bool, encoding: str, start_new_session: bool, **options: Any) -> Any:
        if "--on" in command:  # it has to know how it was started
            return subprocess.Popen(command, text=text, start_new_session=start_new_session, **options)
        return ForkedPython(command[1:], **options)

    monkeypatch.setattr(node_processes, "subprocess", SimpleNamespace(**{**vars(subprocess), "Popen": start}))
