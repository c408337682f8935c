"""A disk that fails under mapped files. Truncating the files causes the same signal."""

import asyncio
import itertools
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import numpy as np
import pytest

from gradientmail_core import Carry, DiLoCo, DirectoryMailbox, MemoryMailbox, Session
from gradientmail_core.diloco.learner.aligner import Aligner, AlignmentPolicy
from gradientmail_core.errors import DiskFailed
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.tensors.kernels import sum_blocks
from gradientmail_core.tensors.model_formats import ModelArray
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils import large_arrays, mapped_files
from gradientmail_core.utils.clock import SystemClock
from tests.core.engine.parts import Place
from tests.simulator.node import ToyModel, wait_until_done
from tests.simulator.stored_run import read_commit_log
from tests.simulator.tests.committed_parameters import read_committed_parameters
from tests.simulator.virtual_time import VirtualClock

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has arrays in files")


@pytest.fixture
def fail_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], None]]:
    """Puts even small arrays into files, and gives a function that destroys them all."""
    monkeypatch.setattr(large_arrays, "find_disk_directory", lambda: str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(large_arrays, "MIN_LARGE_BYTES", 1)
    monkeypatch.setattr(large_arrays, "_shared_pool", large_arrays.ArrayPool())
    monkeypatch.setattr(mapped_files, "_lost", [])

    def fail() -> None:
        for link in list(Path("/proc/self/fd").iterdir()):
            if link.resolve().parent == tmp_path:
                os.truncate(link, 0)

    yield fail
    large_arrays._warn_of_disk.cache_clear()


def test_threads_survive_and_later_arrays_avoid_the_disk(
    fail_disk: Callable[[], None], caplog: pytest.LogCaptureFixture
) -> None:
    array = large_arrays.copy(np.ones(2**22, np.float32))
    fail_disk()
    with mapped_files.surviving():
        assert sum_blocks(array.size, lambda i, j, lost=array: np.abs(lost[i:j]).sum()) == 0.0
    assert mapped_files.count_faults() and not large_arrays.is_readable(array)
    del array
    assert not large_arrays.is_in_file(large_arrays.empty(2**22))
    assert "the disk has failed" in caplog.text


def test_work_that_cannot_be_repeated_raises(fail_disk: Callable[[], None]) -> None:
    array = large_arrays.empty(10)

    @large_arrays.raising_on_disk_failure(array)
    def read() -> None:
        fail_disk()
        array.sum()

    for _ in ("during the work", "before it"):
        with pytest.raises(DiskFailed, match="TMPDIR"):
            read()


def test_upload_of_lost_payload_ends(fail_disk: Callable[[], None], tmp_path: Path) -> None:
    """Readers refuse it by its digest."""
    body, mailbox = large_arrays.empty_bytes(100).data, DirectoryMailbox(tmp_path / "run")
    fail_disk()
    with mapped_files.surviving():
        asyncio.run(asyncio.wait_for(RetryingMailbox(mailbox, SystemClock(), Random(0)).put("payload", body), 30))
    asyncio.run(mailbox.close())
    assert (tmp_path / "run" / "payload").read_bytes() == bytes(100)


@pytest.mark.parametrize(
    "action", ["with surviving(): foreign[0]", "with surviving(): signal.raise_signal(signal.SIGBUS)", "own[0]"]
)
def test_other_signals_still_kill(action: str, tmp_path: Path) -> None:
    program = f"""
import mmap, signal
from gradientmail_core.utils.mapped_files import MappedFile, surviving
file = open("file", "w+b")
file.truncate(10)
own, foreign = MappedFile(file.fileno(), 10), mmap.mmap(file.fileno(), 10)
file.truncate(0)
{action}
"""
    ended = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, timeout=60, check=False)
    assert ended.returncode == -signal.SIGBUS


@pytest.mark.parametrize(
    "steps",
    ["own = map_file(); reset(); enter()", "map_file(); reset(); enter(); own = map_file()"],
    ids=["earlier file", "later file"],
)
def test_handler_returns_after_all_signals_were_reset(steps: str, tmp_path: Path) -> None:
    """Lightning does that after each ``fit`` or ``validate``."""
    program = f"""
import contextlib, signal
from gradientmail_core.utils.mapped_files import MappedFile, count_faults, surviving
file, contexts = open("file", "w+b"), contextlib.ExitStack()
file.truncate(10)
map_file = lambda: MappedFile(file.fileno(), 10)
reset = lambda: signal.signal(signal.SIGBUS, signal.getsignal(signal.SIGBUS))
enter = lambda: contexts.enter_context(surviving())
{steps}
file.truncate(0)
print(own[0], count_faults())
"""
    assert subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, timeout=60).split() == [b"0", b"1"]


class AddingModel(ToyModel):
    """Gets prepared changes, like the models of PyTorch."""

    def add(self, layout: FragmentLayout, change: ModelArray) -> None:
        self._flat += change


@pytest.mark.sweep
@pytest.mark.parametrize("moment", range(20, 60, 3))
@pytest.mark.parametrize("model", [ToyModel, AddingModel])
@pytest.mark.parametrize("names", ["a", "ab"])
async def test_run_survives_disk_that_fails_at_any_moment_of_a_round(
    place: Place,
    fail_disk: Callable[[], None],
    monkeypatch: pytest.MonkeyPatch,
    moment: int,
    model: type[ToyModel],
    names: str,
) -> None:
    moments = itertools.count()

    def pass_moment() -> None:
        if next(moments) == moment + 20 * len(names):
            fail_disk()

    async def compute(clock: VirtualClock, work: Callable[[], object]) -> object:
        pass_moment()
        result = work()
        pass_moment()
        return result

    monkeypatch.setattr(VirtualClock, "compute", compute)
    settings = DiLoCo(sync_every=10, fragments=1, full_every=2, merge_memory=0).for_size(10**7)
    options = {"settings": settings, "steps": 60, "min_nodes": len(names), "scale": 10**5}
    nodes = [place.launch(name, model=model(fill=100.0), **options) for name in names]
    await wait_until_done(nodes)
    assert next(moments) > moment + 20 * len(names), "the disk has failed"
    assert len(await read_commit_log(place.mailbox)) >= 6
    for name, values in (await read_committed_parameters(place.mailbox)).items():
        assert np.abs(values - 99.9).max() < 0.099, "trained, and never mixed with zeros"
        assert all(np.array_equal(node.model.values[name], values) for node in nodes)


async def test_job_keeps_further_snapshots_in_files_and_merges_no_lost_one(
    place: Place, fail_disk: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gradientmail_core.algorithms.fragment_count.MAX_HELD_ELEMENTS", 1)
    in_files = []

    def note(snapshot):
        in_files.append(large_arrays.is_in_file(snapshot.values))
        if len(in_files) == 4:
            fail_disk()

    node = place.launch("a", settings=DiLoCo(fragments=4), job=Job(20), model=ToyModel(fill=100.0), on_snapshot=note)
    with pytest.raises(DiskFailed):
        await wait_until_done([node])
    assert in_files[:4] == [False, False, True, True]
    assert all(values.min() > 99 for values in (await read_committed_parameters(place.mailbox)).values())


def test_change_from_lost_commit_is_not_applied(fail_disk: Callable[[], None], monkeypatch: pytest.MonkeyPatch) -> None:
    model = AddingModel(fill=100.0)
    (layout,) = DiLoCo().partition.layouts(model.schema, 1)
    base = np.full(layout.size, 100.0, np.float32)
    aligner, commit = Aligner(model, layout, base, AlignmentPolicy(Carry())), large_arrays.copy(base)
    aligner.record_snapshot(base.copy(), 0)
    fail_disk()
    with monkeypatch.context() as patch, mapped_files.surviving():
        patch.setattr(large_arrays, "is_readable", lambda array: True)  # the disk fails right after this check
        change = aligner.prepare_change(commit, merged=True)
    aligner.apply_commit(base, merged=True, cosine=None, change=change)
    assert all((values == 100.0).all() for values in model.values.values())


async def test_lost_commit_reaches_the_model_later(place: Place, fail_disk: Callable[[], None]) -> None:
    settings = DiLoCo(sync_every=2, overlap_steps=None)
    nodes = [place.launch(name, settings=settings, steps=100, min_nodes=2, step_seconds=1.0) for name in "ab"]
    await asyncio.sleep(10.0)
    node, learner = nodes[0], nodes[0].learner
    assert learner is not None
    while not learner.pending_commits():
        await asyncio.sleep(0.01)
    (version,), node.paused = learner.versions, True
    fail_disk()
    assert not learner.align() and learner.versions == (version,)
    await asyncio.sleep(0.5)
    assert learner.align() and learner.versions == (version + 1,)
    await asyncio.gather(*(node.kill() for node in nodes))


def test_merged_model_can_be_evaluated_after_disk_has_failed(fail_disk: Callable[[], None]) -> None:
    model = ToyModel(fill=100.0)
    with Session(model, mailbox=MemoryMailbox(), algorithm=DiLoCo(sync_every=1, overlap_steps=0)) as session:
        session.step()
        fail_disk()
        with session.global_model():
            assert all((values == 100.0).all() for values in model.values.values())
