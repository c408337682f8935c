"""What a node of the toy training does in the same way with each trainer."""

import importlib
import json
import multiprocessing
import os
import random
import signal
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch

from gradientmail_core.events import JobSummary
from tests.toys.common_start import starting_together
from tests.toys.record import Record
from tests.toys.toy import Toy

TOYS_VARIABLE = "TEST_TOYS"
SLOW_BATCH_SECONDS = 0.5  # 30 such steps outlast the start of another node on a crowded machine


class Node:
    """Writes the events of its ``Record``, and gets into the toy's trouble."""

    def __init__(self, toy: Toy) -> None:
        self.toy = toy
        self.seed = os.getpid() if toy.seed is None else toy.seed
        self.batches = 0
        self.scores: dict[int, float] = {}
        self._batch_seconds = toy.batch_seconds

    def train(self) -> None:
        training = importlib.import_module(f"tests.toys.{self.toy.plugin}_training")  # imports draw random numbers
        torch.manual_seed(self.seed)
        np.random.seed(self.seed)
        random.seed(self.seed)
        while self.toy.joins_after and not self._has_recorded(*self.toy.joins_after):
            time.sleep(0.05)
        with starting_together(self.toy):
            training.train(self)

    def make_run_options(self) -> dict[str, Any]:
        toy = self.toy
        return {
            "mailbox": f"{toy.folder}/run",
            "split_work": toy.split_work,
            "node": toy.name,
            "min_nodes": toy.min_nodes,
            "lease_timeout": toy.lease,
            "callbacks": [self._note_summary],
            **({"tokens": lambda _: toy.tokens * toy.batch} if toy.tokens else {}),
            **toy.run_options,
        }

    def write(self, kind: str, **values: object) -> None:
        with Path(self.toy.folder, f"{self.toy.name}.jsonl").open("a") as file:
            file.write(json.dumps({"kind": kind, "at": time.time(), "rank": self.toy.rank, **values}) + "\n")

    def note_batch(self, samples: list[int], rate: float, step: int | None = None) -> None:
        if self.toy.trouble and self.batches == self.toy.trouble_after:
            self._get_into_trouble()
        self.batches += 1
        self.write("batch", samples=samples, rate=rate, step=step)
        print("batch", samples)  # among the run's messages
        time.sleep(self._batch_seconds)
        if self.toy.is_slow_without and not self._has_recorded(self.toy.is_slow_without, 1, "batch"):
            time.sleep(SLOW_BATCH_SECONDS)

    def evaluate(self, step: int, weights: Any) -> dict[str, float]:
        """The ``sum`` identifies a model. The ``score`` is lowest at ``best_step``, however the merges were timed."""
        self.write("evaluation", step=step)
        if self.toy.trouble == "crash in evaluation":
            os.kill(os.getpid(), signal.SIGKILL)
        if step > 0:
            time.sleep(self.toy.evaluation_seconds)
        return {"score": 1.0 + abs(step - self.toy.best_step) + self.toy.score_noise, "sum": weights.sum().item()}

    def note_result(self, step: int, score: Any, total: Any, weights: Any) -> None:
        """The script gets the metrics of an evaluation, while its model has these ``weights``."""
        self.scores[step] = float(score)
        self.write("result", step=step, score=float(score), sum=float(total), loaded_sum=weights.sum().item())

    def is_out_of_patience(self, scores: list[float]) -> bool:
        return 0 < self.toy.patience <= len(scores) - 1 - scores.index(min(scores))

    def note_end(self, step: int | None, rate: float, weights: Any, **more: object) -> None:
        """``best_files`` pairs the metric of each best checkpoint with the sum of the weights in it."""
        defaults = {"best_step": None, "best_name": "", "best_files": [], "logged": [], "switches": {}}
        self.write("end", step=step, rate=rate, weights=weights.tolist(), sum=weights.sum().item(), **defaults | more)

    def _note_summary(self, event: object) -> None:
        if type(event) is JobSummary:
            self.write("summary", text=str(event))

    def _has_recorded(self, name: str, count: int, kind: str) -> bool:
        return Record.read(self.toy.folder, name).count(kind) >= count

    def _get_into_trouble(self) -> None:
        self.write("trouble")
        match self.toy.trouble:
            case "sigterm":
                for worker in multiprocessing.active_children():
                    worker.terminate()
                os.kill(os.getpid(), signal.SIGTERM)
            case "crash":
                os.kill(os.getpid(), signal.SIGKILL)
            case "hang":
                time.sleep(self.toy.trouble_seconds)
            case "slow":
                self._batch_seconds *= 20


def train_toys() -> None:
    """The program of a node's own process."""
    for options in json.loads(os.environ[TOYS_VARIABLE]):
        Node(Toy(**options)).train()
