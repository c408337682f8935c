"""A node of two processes that gets SIGTERM: ``python -m tests.lightning.terminated_node MAILBOX MOMENT``.

Only the first process gets it, after five steps: in a ``batch``, or in the ``session`` while the other one waits.
Its store is slow from then on, so that the other process ends first.
"""

import asyncio
import signal
import sys

from lightning.fabric.strategies.launchers.subprocess_script import _ChildProcessObserver

from gradientmail_core import DiLoCo
from gradientmail_core.mailbox import DirectoryMailbox
from gradientmail_core.session.participant import Participant
from tests.lightning.nodes import batches, namespace


def main(mailbox, moment):
    pl, stock_step, stock_put = namespace("lightning.pytorch"), Participant.step, DirectoryMailbox.put
    _ChildProcessObserver.__init__.__defaults__ = (0.1,)  # seconds between two looks at the other process

    async def put_slowly(self, key, body):
        await asyncio.sleep(2 * (key.startswith("live/deltas") and module.trainer.received_sigterm))
        await stock_put(self, key, body)

    def training_step(self, batch, batch_idx):
        if moment == "batch" and batch_idx == 5 and self.global_rank == 0:
            signal.raise_signal(signal.SIGTERM)
        return self.loss(batch[0])

    def step(self, samples):
        if moment == "session" and module.global_step == 5:
            signal.raise_signal(signal.SIGTERM)
        return stock_step(self, samples)

    Participant.step, DirectoryMailbox.put = step, put_slowly
    module = pl.Module(training_step=training_step)
    strategy = pl.gm.GradientMailDDPStrategy(
        mailbox, DiLoCo(sync_every=100, fragments=1), process_group_backend="gloo", split_work=False
    )
    pl.fit(module, strategy, batches(40), devices=2)


if __name__ == "__main__":
    main(*sys.argv[1:])
