"""Simulated nodes whose small model stands for one of 24M parameters, on a link of one step per bit."""

from dataclasses import replace

import numpy as np

from gradientmail_core import DiLoCo
from gradientmail_core.protocol.upload_compression import PayloadUploader
from tests.simulator.node import SimulatedNode, ToyModel
from tests.simulator.store import NetworkConditions, SharedStore, SimulatedStore
from tests.simulator.tests.committed_parameters import read_committed_parameters
from tests.simulator.virtual_time import VirtualClock

PARAMETERS, TENSORS, ELEMENTS, STEP_SECONDS = 24 * 10**6, 64, 256, 0.5
SCALE, BANDWIDTH = PARAMETERS / (TENSORS * ELEMENTS), PARAMETERS / STEP_SECONDS / 8


def count_bytes(key, body):
    is_payload = key.startswith(("live/deltas/", "blobs/", "base/")) and len(body) > 8
    return round(SCALE * (len(body) - 8 - int.from_bytes(body[:8], "little"))) if is_payload else len(body)


class LargeRun:
    def __init__(self, loop, **settings):
        self.loop, self.shared, self.started = loop, SharedStore(), 0
        self.settings = replace(DiLoCo(fragments=4, in_flight=4, **settings).for_size(PARAMETERS), compression=None)

    def start(self, name, steps=40, differs=(), **options):
        """Start a node whose model ``differs`` from the pretrained one in the tensors with these numbers."""
        self.started += 1
        clock, model = VirtualClock(self.loop), ToyModel(TENSORS, ELEMENTS)
        model.spread()
        for number in differs:
            model.values[f"block.{number}.weight"] += self.started
        store = SimulatedStore(self.shared, clock, self.started, NetworkConditions(0.04, BANDWIDTH), count_bytes)
        uploader = PayloadUploader(BANDWIDTH, is_measured=True, simulated_size=count_bytes)
        options = {"scale": SCALE, "uploader": uploader} | options
        return SimulatedNode(
            name, store, self.settings, clock, self.started, steps, STEP_SECONDS, model=model, **options
        ).launch()

    async def exports(self, *nodes):
        """Return whether the store alone gives exactly the models of these nodes."""
        stored = await read_committed_parameters(self.shared)
        return all(np.array_equal(stored[name], values) for node in nodes for name, values in node.model.values.items())


def list_events(node, kind):
    return [event for _, event in node.events if isinstance(event, kind)]
