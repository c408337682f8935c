"""The unchanged script finishes the jobs that earlier commits began, with or without their checkpoints."""

import json

import pytest
from safetensors.torch import load_file

from gradientmail_core import events
from tests.released import job_program
from tests.released.stored_runs import JOBS, export, unpack


def find_missing_samples(mailbox):
    """Return the samples that some fragment of the exported model lacks."""
    first, second = load_file(mailbox.with_suffix(".safetensors")).values()
    return ((first == 0) | (second == 0)).nonzero().flatten().tolist()


@pytest.mark.parametrize("checkpoint", ["none", "local", "remote"])
@pytest.mark.parametrize(("commit", "trainer"), JOBS)
def test_stored_job_is_finished(commit, trainer, checkpoint, tmp_path):
    if trainer == "mlx":
        pytest.importorskip("mlx_lm")
    mailbox = unpack(commit, f"job-{trainer}", tmp_path) / "run"
    manifest = (mailbox / "manifest.json").read_text()
    assert json.loads(manifest)["algorithm"]["fragments"] == 2
    assert export(mailbox, with_metadata=False) == JOBS[commit, trainer]
    missing, batches, seen = find_missing_samples(mailbox), [], []
    assert 0 < len(missing) < job_program.SAMPLES

    node = "new" if checkpoint == "none" else "a"
    options = {"resumes": checkpoint == "local", "seed": 1, "callbacks": [seen.append]}
    job_program.train(trainer, mailbox, node, lambda *batch: batches.append(batch), **options)

    samples, rates, has_state = zip(*batches, strict=True)
    trained = [sample for batch in samples for sample in batch]
    # The other missing samples are in the snapshots that the interrupted nodes have left.
    assert len(trained) == len(set(trained)) and set(trained) <= set(missing)
    merged_steps = job_program.STEPS - len(missing) // job_program.BATCH
    # A plain loop's first step shows how it moves its schedule.
    assert job_program.schedule(job_program.STEPS / 2 + 3) < rates[1] < job_program.schedule(merged_steps)
    assert rates[-1] == pytest.approx(job_program.schedule(job_program.STEPS - 1))
    # mlx-lm's own files have only the weights.
    assert has_state[0] == (checkpoint == "remote" or (checkpoint == "local" and trainer != "mlx"))
    unwanted = events.RunCreated | events.ObjectIgnored | events.CommitSkipped | events.RemoteCheckpointSkipped
    assert [event for event in seen if isinstance(event, unwanted)] == []
    export(mailbox)
    assert find_missing_samples(mailbox) == []
    assert (mailbox / "manifest.json").read_text() == manifest
