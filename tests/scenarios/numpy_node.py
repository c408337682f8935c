"""Runs a node without a training framework, which waits for all others at each merge, so results are repeatable.

python numpy_node.py NAME MAILBOX STEPS NODES

Prints events, and the digest of its final parameters in the last line.
"""

import hashlib
import sys
import time
import zlib

import numpy as np

import gradientmail_core as gm
from tests.simulator.node import ToyModel

LEASE_SECONDS = 6.0


def main(name: str, mailbox: str, steps: str, nodes: str) -> None:
    model, noise = ToyModel(), np.random.default_rng(zlib.crc32(name.encode()))
    with gm.Session(
        model,
        mailbox=mailbox,
        algorithm=gm.DiLoCo.standard(sync_every=10),
        node=name,
        min_nodes=int(nodes),
        lease_timeout=LEASE_SECONDS,
        callbacks=[lambda event: print(event, flush=True)],
    ) as session:
        for _ in range(int(steps)):
            model.train(noise)
            time.sleep(0.01)
            session.step()
    values = [model.values[name].tobytes() for name in sorted(model.values)]
    print(hashlib.sha256(b"".join(values)).hexdigest(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
