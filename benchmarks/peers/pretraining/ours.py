"""Trains the job with this library's defaults, or without any library."""

import subprocess
from pathlib import Path
from unittest.mock import patch

from benchmarks.finetune.plain_loop import train_synchronously
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.virtual import train_virtually
from benchmarks.peers.pretraining.job import PARAMETERS, RECIPES, STEPS, make_trial
from benchmarks.peers.pretraining.rows import Case, Outcome
from tests.simulator.store import Traffic


def train(case: Case, folder: Path | None) -> Outcome:
    traffic: list[Traffic] = []
    with patch.dict(TASKS, RECIPES):  # a trial finds its task by name
        if case.package == "none":
            result = train_synchronously(make_trial(case, "alone"), folder)
        else:
            result = train_virtually(make_trial(case, "split_work"), folder, traffic)
    return Outcome(
        result.loss,
        result.seconds,
        samples=sum(result.node_steps or [STEPS]) * RECIPES[case.recipe].batch,
        merges=result.merges,
        up=[round(node.bytes_up / PARAMETERS, 1) for node in traffic],
        down=[round(node.bytes_down / PARAMETERS, 1) for node in traffic],
        version=subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], text=True).strip(),
    )
