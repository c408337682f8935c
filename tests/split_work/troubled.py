"""The trainings of ``trainings.py`` on a node that gets into trouble after some batches."""

import json
import multiprocessing
import os
import signal
import sys
import time
from dataclasses import dataclass

import torch

from gradientmail_core import DiLoCo, Session
from tests.split_work.trainings import Table, Training, train


@dataclass
class Troubled(Training):
    trouble: str = ""
    after: int = 0  # batches
    seconds: float = 0.0

    def record(self, samples, rate):
        if self.batches == self.after:
            self.write("trouble")
            if self.trouble == "sigterm":
                for pid in (*(child.pid for child in multiprocessing.active_children()), os.getpid()):
                    os.kill(pid, signal.SIGTERM)
            if self.trouble == "crash":
                os.kill(os.getpid(), signal.SIGKILL)
            time.sleep(self.seconds * (self.trouble == "hang"))
            self.batch_seconds *= 20 if self.trouble == "slow" else 1
        super().record(samples, rate)


def train_with_pause(training):
    """Merges are rare, so all steps are unpublished at the pause. With "swap", it evaluates other weights."""
    model = Table(training)
    optimizer, _ = model.make_optimizer()
    session = Session(model, algorithm=DiLoCo(sync_every=500), progress_timeout=6, **training.options).attach(optimizer)
    for batch in session.split(training.loader(), epochs=training.epochs):
        model(batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        if training.batches == training.after:
            model.weights.data -= (shift := 1.0 if training.trouble == "swap" else 0.0)
            with session.pause():
                time.sleep(training.seconds)
            model.weights.data += shift
    model.write_end(training.steps)
    session.close()


if __name__ == "__main__":
    torch.multiprocessing.set_start_method("fork", force=True)
    troubled = Troubled(folder=sys.argv[1], name=sys.argv[2], **json.loads(sys.argv[3]))
    (train_with_pause if troubled.plugin == "pausing" else train)(troubled)
