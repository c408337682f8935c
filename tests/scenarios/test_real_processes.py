"""Real processes that share only a directory."""

import asyncio
import json
import os
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gradientmail_core.mailbox import DirectoryMailbox
from gradientmail_core.node.rounds.commit_reader import VersionSource, load_parameters
from gradientmail_core.protocol.fragment_plan import manifest_layouts
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.utils.clock import SystemClock
from tests.forked_python import ForkedPython
from tests.scenarios.plain_node import LEASE_SECONDS, make_model, parameters_digest
from tests.simulator.stored_run import find_broken_links, read_commit_log, read_manifest

SCRIPT = Path(__file__).with_name("plain_node.py")
MAX_WAIT_SECONDS = 60.0


class Fleet:
    """Node processes around one directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.mailbox = DirectoryMailbox(directory)
        self.processes: dict[str, ForkedPython] = {}

    def start(self, name: str, steps: int, *options: str) -> ForkedPython:
        command = [str(SCRIPT), name, str(self.directory), str(steps), *options]
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        self.processes[name] = ForkedPython(command, stdout=subprocess.PIPE, env=environment)
        return self.processes[name]

    def kill(self, name: str) -> None:
        self.processes[name].send_signal(signal.SIGKILL)
        self.processes[name].wait()

    def records(self) -> list[RoundRecord]:
        if not (self.directory / "manifest.json").exists():
            return []
        return asyncio.run(read_commit_log(self.mailbox))

    def wait_for_rounds(self, count: int) -> list[RoundRecord]:
        return self.wait_until(lambda records: len(records) >= count)

    def wait_until(self, holds: Any) -> list[RoundRecord]:
        deadline = time.monotonic() + MAX_WAIT_SECONDS
        while time.monotonic() < deadline:
            records = self.records()
            if holds(records):
                return records
            time.sleep(0.1)
        raise AssertionError(f"nothing happened for {MAX_WAIT_SECONDS} s; {len(self.records())} rounds")

    def result(self, name: str) -> dict[str, Any]:
        output, _ = self.processes[name].communicate(timeout=MAX_WAIT_SECONDS)
        assert self.processes[name].returncode == 0, output
        return json.loads(output.strip().splitlines()[-1])  # type: ignore[no-any-return]  # as the program printed it

    def committed_digest(self, versions: list[int]) -> str | None:
        """Return the digest of a model with the parameters of these versions, or None if one is deleted already."""
        return asyncio.run(self._committed_digest(versions))

    async def _committed_digest(self, versions: list[int]) -> str | None:
        from gradientmail_core.adapters import adapt_model

        manifest, _ = await read_manifest(self.mailbox)
        layouts = manifest_layouts(manifest)
        assert isinstance(layouts, tuple)
        records = {record.round: record for record in await read_commit_log(self.mailbox)}
        module = make_model()
        adapter = adapt_model(module)
        loop = SystemClock()
        for layout, version in zip(layouts, versions, strict=True):
            record = records[version * len(layouts) + layout.fragment]
            values = await load_parameters(
                VersionSource(self.mailbox, loop, manifest, layout), version, record.sections
            )
            if isinstance(values, Rejected):
                return None
            adapter.write(layout, values)
        return parameters_digest(module)

    def check_final_parameters(self, name: str) -> None:
        result = self.result(name)
        assert self.committed_digest(result["versions"]) in (result["digest"], None), name

    def close(self) -> None:
        for process in self.processes.values():
            if process.poll() is None:
                process.kill()
            process.communicate()


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    fleet = Fleet(tmp_path / "run")
    yield fleet
    fleet.close()


def test_two_processes_train_one_model(fleet: Fleet) -> None:
    for name in ("a", "b"):
        fleet.start(name, 200, "--min-nodes", "2")
    for name in ("a", "b"):
        fleet.check_final_parameters(name)
    records = fleet.records()
    assert len(records) >= 30
    assert sum(len(record.participants) == 2 for record in records) >= 0.8 * len(records)
    assert asyncio.run(find_broken_links(fleet.mailbox)) == []


def test_run_continues_after_kills_and_late_join(fleet: Fleet) -> None:
    forever, end = 10**6, fleet.directory.with_name("end")  # a slow machine may take long to start the late node
    for name in ("a", "b", "c"):
        fleet.start(name, forever, "--min-nodes", "3", "--until", str(end))
    records = fleet.wait_for_rounds(12)
    aggregator = Counter(record.aggregator for record in records[-4:]).most_common(1)[0][0]
    fleet.kill(aggregator)
    orphaned = [record.round % 4 for record in fleet.records()[-4:] if record.aggregator == aggregator]
    assert orphaned, "the killed node was the aggregator of a fragment"
    before, killed_at = len(fleet.records()), time.monotonic()
    fleet.wait_until(lambda records: any(record.node != aggregator for record in records[before:]))
    assert time.monotonic() - killed_at <= LEASE_SECONDS
    fleet.wait_until(
        lambda records: {record.round % 4 for record in records[before:] if record.node != aggregator} >= set(orphaned)
    )
    assert time.monotonic() - killed_at <= LEASE_SECONDS + 5.0
    survivors = sorted({"a", "b", "c"} - {aggregator})
    fleet.start("d", forever, "--until", str(end))
    fleet.wait_until(lambda records: any(part.node == "d" for record in records for part in record.participants))
    fleet.kill(survivors[0])
    before, killed_at = len(fleet.records()), time.monotonic()
    fleet.wait_until(lambda records: len(records) > before)
    assert time.monotonic() - killed_at <= LEASE_SECONDS
    end.touch()
    for name in ("d", survivors[1]):
        fleet.check_final_parameters(name)
    assert asyncio.run(find_broken_links(fleet.mailbox)) == []
