"""A job without a framework, which starts in a second. It saves what it was given, beside its weights."""

import json
import os
import sys
import time
from pathlib import Path

import numpy as np
from parts import data

import gradientmail_core as gm
from gradientmail_core.tensors.schema import Schema, TensorSpec


class ToyModel:
    """Defined here, because a host has only the library and the project."""

    schema = Schema.of(TensorSpec(f"block.{index}.weight", (16,), "vector") for index in range(8))
    frozen_fingerprint = None

    def __init__(self):
        self.values = {name: np.zeros(16, np.float32) for name in self.schema.names}

    def read(self, layout, out):
        out[:] = np.concatenate([self.values[piece.name] for piece in layout.pieces])

    def write(self, layout, values):
        for piece in layout.pieces:
            self.values[piece.name][:] = values[piece.offset : piece.offset + piece.elements]

    def reset_optimizer(self):
        pass


if os.environ.get("FAILS"):
    raise FileNotFoundError("weights.bin")
model, samples = ToyModel(), []
with gm.Session(model, mailbox=os.environ["GRADIENTMAIL_MAILBOX"]) as session:
    for sample in session.split(range(data.count())):
        time.sleep(2 if os.path.exists("slow") else 0.01)
        for values in model.values.values():
            values += np.random.default_rng(sample).normal(0, 1e-3, values.shape)
        samples.append(sample)
        session.step()
        print("trained", sample, flush=True)
result = {
    "weights": [one.tolist() for one in model.values.values()],
    "samples": samples,
    "arguments": sys.argv[1:],
    "variables": dict(os.environ),
    "library": gm.__file__,
    "prefix": sys.prefix,
}
os.makedirs("out", exist_ok=True)
Path(f"out/result{os.environ.get('CUDA_VISIBLE_DEVICES', '')}.json").write_text(json.dumps(result))
