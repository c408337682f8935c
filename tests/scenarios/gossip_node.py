"""Runs one gossip node: ``gossip_node.py NAME DIRECTORY STEPS``. Prints its results as a line of JSON."""

import json
import sys
import time

import numpy as np

import gradientmail_core as gm
from gradientmail_core.events import GossipRoundFinished
from tests.simulator.gossip_node import NoisyQuadratic

SETTINGS = gm.FactoredGossip(sync_every=10, fragments=2, mix2=gm.Pair(), timeout=2.0)
LEASE_SECONDS = 3.0


def main(name: str, directory: str, steps: int) -> None:
    model, rng, partners = NoisyQuadratic(), np.random.default_rng(sum(name.encode())), set[str]()

    def record_partners(event: gm.Event) -> None:
        if isinstance(event, GossipRoundFinished):
            partners.update(event.partners)

    with gm.Session(
        model,
        mailbox=directory,
        algorithm=SETTINGS,
        node=name,
        lease_timeout=LEASE_SECONDS,
        callbacks=[record_partners],
    ) as session:
        for _ in range(steps):
            model.train(rng)
            session.step(8)
            time.sleep(0.02)
        rounds = session.rounds_seen
    distance = float(np.abs(model.flatten() - model.minimum).max())
    print(json.dumps({"rounds": rounds, "partners": sorted(partners), "distance": distance}), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
