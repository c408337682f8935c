"""The unchanged script finishes the jobs that earlier commits began, with or without their checkpoints."""

import json

import pytest
from safetensors.torch import load_file

import gradientmail_core as gm
from gradientmail_core import events
from gradientmail_core.protocol.decision_log import decision_key
from gradientmail_core.protocol.records import digest
from gradientmail_core.tools.cli.main import run_command
from tests.released import evaluating_program, job_program
from tests.released.stored_runs import EVALUATING_JOBS, JOBS, export, unpack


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
    old, new = json.loads(manifest), json.loads((mailbox / "manifest.json").read_text())
    changed = {
        "format": 13,
        "readable_since": "0.11.0",
        "conventions": {
            "first_digest": digest(manifest),
            "has_result_checksums": old["format"] >= 4,
            "has_payload_checksums": old["format"] >= 12,
            "has_older_seeds": old["format"] < 11,
            "has_pulse": True,
            "allows_compaction": True,
        },
    }
    assert new == {"base": [], "splits_work": True} | old | changed


def read_scores(mailbox):
    entries = [json.loads(path.read_text()) for path in sorted((mailbox / decision_key(0)).parent.iterdir())]
    results = [(entry["step"], json.loads(entry["metrics"])) for entry in entries if entry["kind"] == "result"]
    return [(step, metrics.get("eval_loss", metrics.get("loss"))) for step, metrics in results]


def score_best_model(mailbox):
    target = mailbox.with_name("best.safetensors")
    assert run_command(["export", str(mailbox), str(target), "--best"]) == 0
    return sum(weights.count_nonzero() for weights in load_file(target).values())


@pytest.mark.parametrize(("commit", "trainer"), EVALUATING_JOBS)
def test_stored_job_keeps_its_evaluations_and_best_model(commit, trainer, tmp_path):
    mailbox = unpack(commit, f"evaluating-{trainer}", tmp_path)
    assert export(mailbox, with_metadata=False) == EVALUATING_JOBS[commit, trainer]
    before = read_scores(mailbox)
    best = min(score for _, score in before)
    assert len(before) >= 2 and find_missing_samples(mailbox) and score_best_model(mailbox) == best

    model = evaluating_program.train(trainer, mailbox, "new")

    after, steps, every = read_scores(mailbox), evaluating_program.STEPS, evaluating_program.EVERY
    assert after[: len(before)] == before and after[-1] == (steps, 2 * steps)
    assert sorted(step for step, _ in after) == list(range(every, steps + 1, every))
    assert model.score() == score_best_model(mailbox) == best


@pytest.mark.parametrize("is_upgraded", [False, True])
@pytest.mark.parametrize("commit", [commit for commit, trainer in JOBS if trainer == "plain"])
def test_commands_work_before_and_after_the_upgrade(commit, is_upgraded, tmp_path, capsys):
    mailbox, fork = unpack(commit, "job-plain", tmp_path) / "run", tmp_path / "fork"
    if is_upgraded:
        gm.Session(job_program.Table(None), mailbox=mailbox, split_work=True).join().abort()
    assert run_command(["status", str(mailbox)]) == run_command(["gc", str(mailbox), "--older-than", "1s"]) == 0
    assert f"of the job's {job_program.STEPS} steps are merged" in capsys.readouterr().out
    export(mailbox)
    missing, trained = find_missing_samples(mailbox), []
    step = job_program.STEPS - len(missing) // job_program.BATCH
    assert run_command(["fork", str(mailbox), str(fork), "--step", str(step)]) == 0
    formats = [json.loads((run / "manifest.json").read_text())["format"] for run in (mailbox, fork)]
    assert (formats[0] == 13, formats[1]) == (is_upgraded, 13)
    job_program.train("plain", fork, "new", lambda samples, *_: trained.extend(samples), seed=1)
    assert sorted(trained) == missing
