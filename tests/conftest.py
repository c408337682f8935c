"""Fixtures for all tests: virtual time and object store servers. Tests may be coroutines."""

import asyncio
import atexit
import functools
import gc
import hashlib
import inspect
import logging
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from hypothesis import settings

from gradientmail_core.adapters import instances
from gradientmail_core.script_hosts.lead import LEAD_FILE
from gradientmail_core.session import leaving
from gradientmail_core.session.outputs.idle_start import IDLE_START
from gradientmail_core.session.trainings import command_history, earlier_trainings, evidence
from gradientmail_core.utils.launch_environment import ASSIGNED_MAILBOXES, LAUNCHED, START
from gradientmail_core.utils.loaded_files import LOADED_FILES
from tests.core.hosts.lab import SSHD, Lab, open_lab
from tests.core.mailbox.servers import MEMORY, WEED, AzureServer, S3Server, azurite, azurite_program, moto, seaweedfs
from tests.core.membership import parts
from tests.core.modes.gossip import parts as gossip_parts
from tests.simulator.virtual_time import VirtualClock, VirtualLoop, virtual_loop
from tests.sweeps import mark_other_cases
from tests.unfused_mlx import stop_fusing

pytest_plugins = ["tests.durations", "tests.forked_workers", "tests.watchdog"]

ROOM_BYTES = 8 << 30  # the folders of all tests need a small part of this
SOAK_SECONDS = 1800  # only ends a hang: the longest soak test takes about 500 s on two slow, busy cores

# Tests run in parallel with tiny models, for which more threads only cost time.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# A contributor's own AWS profile may name an endpoint.
os.environ.pop("AWS_PROFILE", None)
os.environ["AWS_CONFIG_FILE"] = os.devnull

# Otherwise each process that a test starts compiles our sources again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Imports and simulations make millions of objects. By default, the collector would search them after every 700.
gc.set_threshold(50_000)

# The tests freeze objects in order to hide them from this search.
instances.has_program_frozen = lambda: False

# Keys are derived from secrets slowly, and all nodes of a run derive the same.
hashlib.scrypt = functools.cache(hashlib.scrypt)  # type: ignore[assignment]  # it takes the same arguments

# Property tests must not fail because a machine is slow.
settings.register_profile("no deadline", deadline=None)
settings.load_profile("no deadline")

# Shells start background jobs with SIGINT ignored, but some tests send it to themselves.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Under nohup, the programs of the tests would ignore SIGHUP, too. They don't inherit a handler.
if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)


def pytest_configure() -> None:
    """Keep temporary folders in memory if there is room, because a directory's mailbox flushes each object."""
    if os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free > ROOM_BYTES:
        may_execute = not os.statvfs(MEMORY).f_flag & os.ST_NOEXEC
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", MEMORY if may_execute else "")


@pytest.fixture(autouse=True, scope="session")
def _no_arguments() -> Iterator[None]:
    """Give the tests the command line of a worker of ``pytest -n``. A training would take pytest's for its own."""
    with mock.patch.object(sys, "argv", ["-c"]):
        yield


def pytest_sessionstart() -> None:
    """Collecting imports the frameworks, which leaves hardly any garbage."""
    gc.disable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Give soak tests more time."""
    mark_other_cases(items)
    for item in items:
        if item.get_closest_marker("soak") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SOAK_SECONDS))


def pytest_collection_finish() -> None:
    """Keep the garbage collector from searching everything that the tests import, each time it runs."""
    gc.freeze()
    gc.enable()


@pytest.fixture(autouse=True, scope="module")
def _hide_leftovers() -> Iterator[None]:
    """Hide what a file has imported and cached from the searches for optimizers, which every session makes.

    Otherwise a session takes longer with each file, in the end seconds instead of milliseconds.
    """
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def _forget_accelerators() -> Iterator[None]:
    """Accelerate keeps one state for the process. After a training that was cut short, it skips optimizer steps."""
    yield
    if (state := sys.modules.get("accelerate.state")) is not None:
        state.AcceleratorState._reset_state(reset_partial_state=True)
        state.GradientState._reset_state()


@pytest.fixture(autouse=True)
def _end_idle_start() -> Iterator[None]:
    """A start that trains nothing watches files until its process ends."""
    LOADED_FILES.stop()  # otherwise it would keep the files that the test itself has overwritten
    yield
    IDLE_START.end()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> None:
    """Run ``async def`` tests: on virtual time if the test or one of its fixtures uses ``loop``, else in real time."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return
    loop: Any = pyfuncitem.funcargs.get("loop")

    @functools.wraps(test)
    def run(**arguments: Any) -> Any:
        coroutine = test(**arguments)
        return asyncio.run(coroutine) if loop is None else loop.run_until_complete(coroutine)

    pyfuncitem.obj = run


@pytest.fixture
def loop() -> Iterator[VirtualLoop]:
    """An event loop on virtual time. Fixtures can call ``loop.run_until_complete``."""
    with virtual_loop() as loop:
        yield loop


@pytest.fixture
def clock(loop: VirtualLoop) -> VirtualClock:
    """A clock that shows virtual time."""
    return VirtualClock(loop)


@pytest.fixture
def place(loop: VirtualLoop) -> parts.Place:
    """A simulated mailbox for DiLoCo nodes."""
    return parts.Place(loop)


@pytest.fixture
def gossip(loop: VirtualLoop) -> gossip_parts.Place:
    """A simulated mailbox for gossip nodes."""
    return gossip_parts.Place(loop)


@pytest.fixture(autouse=True, scope="module")
def _unfused_mlx() -> None:
    stop_fusing()


@pytest.fixture(scope="session")
def seaweedfs_server() -> Iterator[S3Server]:
    with seaweedfs() as server:
        yield server


@pytest.fixture(scope="session")
def moto_server() -> Iterator[S3Server]:
    with moto() as server:
        yield server


@pytest.fixture(scope="session")
def s3_server(request: pytest.FixtureRequest) -> S3Server:
    """SeaweedFS if it is installed, and otherwise moto."""
    return request.getfixturevalue("seaweedfs_server" if WEED else "moto_server")


@pytest.fixture(scope="session")
def azure_server() -> Iterator[AzureServer]:
    if azurite_program() is None:
        pytest.skip("Azurite is not installed: install Node.js with npm and run make again, or set AZURITE_BLOB")
    with azurite() as server:
        yield server


@pytest.fixture
def lab(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    """Hosts that ``ssh`` reaches."""
    if SSHD is None:
        pytest.skip("OpenSSH's server is not installed: on Debian, install openssh-server")
    with open_lab(tmp_path_factory.mktemp("lab")) as opened:
        monkeypatch.setenv("PATH", opened.path)
        yield opened


@pytest.fixture
def as_host(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Let ``on=`` find itself on the leading host of the documents' bucket, so that it starts and awaits nothing."""
    private = tmp_path_factory.mktemp("host")
    (private / LEAD_FILE).write_text('{"is_own": true}')
    monkeypatch.setenv(LAUNCHED, "")
    monkeypatch.setenv(ASSIGNED_MAILBOXES, str(private / "mailboxes.json"))
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", "s3://my-bucket/run-1")


@pytest.fixture
def resumes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start all trainings of a test as with ``--resume``."""
    monkeypatch.setenv("GRADIENTMAIL_RESUME", "1")


@pytest.fixture(autouse=True)
def _process_state() -> Iterator[None]:
    """Forget the trainings of a test, and restore the level of the logger that the demo silences."""
    yield
    earlier_trainings.TRAININGS.clear()
    command_history._VISITS.clear()
    evidence._commands.clear()
    os.environ.pop(START, None)
    atexit.unregister(leaving._advise_resuming)
    if "transformers" in sys.modules and (logger := logging.getLogger("transformers")).level != logging.WARNING:
        logger.setLevel(logging.WARNING)  # this visits all loggers


@pytest.fixture(autouse=True)
def _signal_handlers() -> Iterator[None]:
    """Restore signal handlers, which an interrupted trainer may leave behind."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)
