"""Notices if the loops of two nodes read the same batches, although each node should have its own order.

That happens if a loop shuffles before its first step, when the order can't be told from a split of the data. Equal
deltas would show it too, but not with dropout, and not if the nodes train at different speeds.
"""

import hashlib
import logging
from typing import TYPE_CHECKING, Final

from gradientmail_core.adapters import framework_of
from gradientmail_core.events import join_names
from gradientmail_core.membership.learner_interface import LearnerInterface
from gradientmail_core.node.node_base import NodeBase
from gradientmail_core.protocol.pattern_records import barrier_arrival_key, parse_arrival
from gradientmail_core.session.runtime.background_thread import BackgroundLoop
from gradientmail_core.tensors.model import Model

if TYPE_CHECKING:
    from gradientmail_core.adapters.data.torch_batches import InputDigest

logger = logging.getLogger("gradientmail")

COMPARED_STEPS: Final = range(3, 6)
"""Nodes get their own random numbers after the first step, and a loop may have drawn one batch ahead by then."""


class SameBatches:
    """Warns if another node trains on the same batches as this one.

    It hashes the inputs of a PyTorch ``model`` in a few early steps, and compares the hash through the mailbox once
    another node trains. With other frameworks it does nothing.
    """

    def __init__(self, model: Model, engine: NodeBase[LearnerInterface], loop: BackgroundLoop) -> None:
        self._module = getattr(model, "module", None) if framework_of(model) == "torch" else None
        self._engine = engine
        self._loop = loop
        self._inputs: InputDigest | None = None
        self._steps = 0
        self._digests: list[bytes] = []

    def note_step(self) -> None:
        """Count an optimizer step, and hash its inputs if it is one of the compared steps.

        After the last of these steps, the comparison with the other nodes starts in the background.
        """
        if self._module is None:
            return
        self._steps += 1
        if self._steps + 1 == COMPARED_STEPS.start:
            # The core has to work without PyTorch.
            from gradientmail_core.adapters.data import torch_batches

            self._inputs = torch_batches.InputDigest(self._module)
        elif self._inputs is not None:
            self._digests.append(self._inputs.take())
            if self._steps + 1 == COMPARED_STEPS.stop:
                self.close()
                if len(set(self._digests)) > 1:  # else the data reaches the model in another way
                    self._loop.call_soon(lambda: self._engine.add_background_task(self._compare()))

    def close(self) -> None:
        """Stop reading the model's inputs."""
        if self._inputs is not None:
            self._inputs.close()
        self._module = None
        self._inputs = None

    async def _compare(self) -> None:
        """Wait for a second node, publish the hash of the early batches, and warn if another node has the same hash.

        The hash is the name of a barrier, so nodes with equal batches arrive at the same one.
        """
        host = self._engine.run_view.host
        nodes = self._engine.run_view.nodes
        name = f"batches-{hashlib.sha256(b''.join(self._digests)).hexdigest():.32}"
        while len(nodes.live_trainers()) < 2:
            await host.clock.sleep(host.timeouts.heartbeat_interval)
        await host.mailbox.put(barrier_arrival_key(name, host.node), b"{}")
        for pause in (0.0, host.timeouts.heartbeat_interval):  # the second look finds slower nodes
            await host.clock.sleep(pause)
            arrived = {parse_arrival(entry.key) async for entry in host.mailbox.list(f"barriers/{name}/")}
            others = [node for node in nodes.live_trainers() if node in arrived and node != host.node]
            if others:
                logger.warning(
                    "This node trains on the same batches as %s, so one of them would be enough. Shuffle with a "
                    "DataLoader, or with a seed from session.data_seed(0), as in torch.randperm(n, generator="
                    "torch.Generator().manual_seed(session.data_seed(0))).",
                    join_names(others),
                )
                return
