"""A job without a framework that starts its hosts itself. It sets no seed. The first argument has its trainings."""

import json
import os
import random
import sys
import time
from pathlib import Path

os.environ.setdefault("SET_BY_THE_SCRIPT", "1")

import numpy as np

import gradientmail_core as gm
from tests.simulator.node import ToyModel

with open("starts.txt", "a") as starts:
    starts.write("started\n")
data = [int(sample) for sample in np.random.permutation(random.sample(range(1000), 40))]
results = []
for options in json.loads(sys.argv[1]):
    if "mailbox" in options:
        options["mailbox"] = options["mailbox"].format(random=os.urandom(4).hex())
    model, trained = ToyModel(), []
    try:
        with gm.Session(model, **options) as session:
            for sample in session.split(data, epochs=1):
                time.sleep(1 if os.path.exists("slow") else 0.01)
                if os.path.exists("fail"):
                    raise ZeroDivisionError
                for values in model.values.values():
                    values += np.random.default_rng(sample).normal(0, 1e-3, values.shape)
                trained.append(sample)
                session.step()
                print("trained", sample, flush=True)
    except KeyboardInterrupt:
        while os.path.exists("linger"):
            print("lingering", flush=True)
            time.sleep(0.2)
        raise
    weights = [values.tolist() for values in model.values.values()]
    results.append({"data": data, "trained": trained, "weights": weights, "named": os.environ.get("NAMED")})
os.makedirs("out", exist_ok=True)
Path("out/result.json").write_text(json.dumps(results))
