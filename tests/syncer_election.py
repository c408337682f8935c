"""A run whose syncer leaves, so that a node with ``role="either"`` replaces it; for the tests of the plugins.

Two other nodes take part: a syncer, which leaves after its first round, and a learner, which leaves after the tested
node has aggregated two rounds.
"""

import asyncio
import threading
import time
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import numpy as np

import gradientmail_core as gm
from gradientmail_core.events import RoundCommitted, RunCreated, RunJoined, SyncerRoleChanged
from gradientmail_core.mailbox import DirectoryMailbox
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.session.admin.lone_syncer import run_syncer
from tests.simulator.node import ToyModel
from tests.simulator.stored_run import read_manifest

SETTINGS = gm.DiLoCo(sync_every=4, fragments=1, quorum_size=1, grace_seconds=0.05, follow=False)
LEASE_SECONDS = 1.5
TIMEOUT = 60.0


class ZeroModel(ToyModel):
    """Zeros in the shapes of a run's tensors."""

    def __init__(self, folder: Path) -> None:
        manifest, _ = asyncio.run(read_manifest(DirectoryMailbox(folder)))
        self.schema = manifest_schema(manifest)
        self.frozen_fingerprint = manifest.frozen_fingerprint
        self.values = {tensor.name: np.zeros(tensor.shape, np.float32) for tensor in self.schema.tensors}


class SyncerElection:
    """Runs the two other nodes in this context.

    Pass :meth:`on_event` to the callbacks of the tested node, and call :meth:`wait` after each of its steps.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.elections: list[bool] = []
        self.aggregated_rounds = 0
        self._is_created, self._has_syncer, self._has_synced, self._is_elected = (threading.Event() for _ in range(4))
        self._threads = [threading.Thread(target=self._sync), threading.Thread(target=self._learn)]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            for event in (self._is_created, self._has_syncer, self._has_synced, self._is_elected):
                event.set()
        for thread in self._threads:
            thread.join(TIMEOUT)

    def on_event(self, event: gm.Event) -> None:
        match event:
            case RunCreated():
                self._is_created.set()
            case SyncerRoleChanged(is_syncer=is_syncer):
                self.elections.append(is_syncer)
                self._is_elected.set()
            case RoundCommitted() if self.elections:
                self.aggregated_rounds += 1
            case _:
                pass

    def wait(self, step: int) -> None:
        """From the second step on, stop the training until the node is elected."""
        if step >= 2:
            self._is_elected.wait(TIMEOUT)

    def _sync(self) -> None:
        async def main() -> None:
            stopping = asyncio.Event()

            def on_event(event: gm.Event) -> None:
                if isinstance(event, RunJoined):
                    self._has_syncer.set()
                if isinstance(event, RoundCommitted):
                    self._has_synced.set()
                    stopping.set()

            timeouts = Timeouts(lease=LEASE_SECONDS)
            store = DirectoryMailbox(self.folder)
            await run_syncer(store, node="s", stopping=stopping, timeouts=timeouts, callbacks=[on_event])

        self._is_created.wait(TIMEOUT)
        asyncio.run(main())

    def _learn(self) -> None:
        self._has_syncer.wait(TIMEOUT)
        options: dict[str, Any] = {"node": "l", "role": "learner", "lease_timeout": LEASE_SECONDS, "callbacks": []}
        with gm.Session(ZeroModel(self.folder), mailbox=self.folder, algorithm=SETTINGS, **options) as session:
            self._train(session, self._has_synced.is_set)
            self._train(session, self._is_elected.is_set)
            rounds = session.rounds_seen
            self._train(session, lambda: session.rounds_seen > rounds + 1)

    def _train(self, session: gm.Session, until: Any) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not until() and time.monotonic() < deadline:
            session.step()
            time.sleep(0.01)
