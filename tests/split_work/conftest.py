from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.toys.job import Job


@pytest.fixture
def job(plugin: str, tmp_path: Path) -> Iterator[Job]:
    with Job(plugin, tmp_path) as job:
        yield job
