"""A job without a framework, which starts in a second. It saves what it was given, beside its weights."""

import json
import os
import sys
import time
from pathlib import Path

import numpy as np
from parts import data

import gradientmail_core as gm
from tests.simulator.node import ToyModel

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
