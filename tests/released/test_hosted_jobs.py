"""``--resume`` finishes the jobs that ``gradientmail run --on`` and ``on=`` of released commits began."""

import json
import os
import shutil

import pytest
from safetensors.numpy import load_file

from tests.released import hosted_jobs
from tests.released.stored_runs import HOSTED_JOBS, export, unpack

SLOWER_STEPS = """
import os, sys, time
usual_sleep = time.sleep
def sleep(seconds):
    usual_sleep(seconds)
    for _ in range(40 * (sys._getframe(1).f_code.co_name == "forward")):
        usual_sleep(0.1 * os.path.exists("slow"))
time.sleep = sleep
"""
"""A job that continues waits for no host, and the stored script alone would end it before a busy host has started."""


@pytest.mark.parametrize(("commit", "case"), HOSTED_JOBS)
def test_stored_job_is_finished_with_a_host(commit, case, lab, tmp_path):
    packed = unpack(commit, case, tmp_path)
    stored = packed / "run" if case == "scripted" else packed
    assert export(stored, with_metadata=False) == HOSTED_JOBS[commit, case]
    (weights,) = load_file(stored.with_suffix(".safetensors")).values()
    merged = set(weights.nonzero()[0].tolist())
    user = hosted_jobs.make_user(lab, case)
    shutil.copytree(packed, user.project / hosted_jobs.PACKED[case])

    (startup := tmp_path / "startup").mkdir()
    (startup / "sitecustomize.py").write_text(SLOWER_STEPS)
    path = os.pathsep.join(filter(None, [str(startup), os.environ.get("PYTHONPATH")]))

    command = hosted_jobs.start(user, case, GRADIENTMAIL_RESUME="1", PYTHONPATH=path)
    command.wait_for("gpu: has joined")
    user.let_go(None, "gpu")
    output = command.finish()

    here, there = (json.loads((user.find_copy(name) / "result.json").read_text()) for name in (None, "gpu"))
    trained = here["trained"] + there["trained"]
    assert merged and merged < set(here["chosen"]), "the split without a seed is the stored job's"
    assert trained and len(trained) == len(set(trained)) and merged.isdisjoint(trained)
    assert here["in_model"] == there["in_model"] == sorted(here["chosen"])
    assert "All 60 steps are merged" in output and not lab.find_leftovers()
