"""The code of released commits stays out of upgraded and new jobs. It comes from the history of the repository."""

import signal
import subprocess
import sys
import time

import pytest
import torch
from torch.utils.data import DataLoader

import gradientmail_core as gm

pytestmark = [pytest.mark.soak, pytest.mark.timeout(300)]
STEPS = 200
OPTIONS = {"secret": "the secret of an old job", "encrypt": True, "lease_timeout": 6}


def train(mailbox, node, kind, on_step=lambda: None):
    """Return how often the model was trained on each sample."""
    torch.manual_seed(len(node))
    if kind == "stream":
        from datasets import Dataset

        data = DataLoader(Dataset.from_dict({"index": range(STEPS)}).to_iterable_dataset(4))
    else:
        data = DataLoader([{"index": index} for index in range(STEPS + 50)], shuffle=True)
    model = torch.nn.ParameterList([torch.zeros(STEPS + 50)])
    with gm.Session(model, mailbox=mailbox, node=node, split_work=True, **OPTIONS) as session:
        for batch in session.split(data, steps=STEPS):
            model[0].data[batch["index"]] += 1
            session.step(1)
            on_step()
    return model[0].detach()


@pytest.mark.parametrize(
    ("commit", "kind"),
    [
        ("387cbfd", "list"),
        ("387cbfd", "stream"),
        ("be0e48f", "list"),
        ("c0d830a7", "list"),
        ("ca2b53d0", "list"),
        pytest.param("e51214f", "list", marks=pytest.mark.soak),
    ],
)
def test_old_node_is_kept_out(commit, kind, tmp_path):
    from scripts.store_runs import check_out  # the old nodes import this module, too

    try:
        environment = check_out(commit, tmp_path / "commit")
    except subprocess.CalledProcessError:
        pytest.skip("this clone doesn't have the commit")
    mailbox, steps = tmp_path / "run", []
    options = {"env": environment, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen([sys.executable, __file__, mailbox, "old", kind], **options) as old:

        def wake_old_node():
            steps.append(None)
            if len(steps) == 5:
                old.send_signal(signal.SIGCONT)
                assert "Another node has changed the job" in old.communicate(timeout=60)[0] and old.returncode

        try:
            for _ in range(20):
                assert "trained\n" in old.stdout
            with pytest.raises(gm.RunMismatch, match="an earlier version still runs on old"):
                train(mailbox, "early", kind)
            old.send_signal(signal.SIGSTOP)
            counts = train(mailbox, "newer", kind, wake_old_node)
        finally:
            old.kill()
    assert counts.count_nonzero() == STEPS and counts.max() < 1.5 and 5 < len(steps) < STEPS

    gm.Session(torch.nn.Linear(1, 1), mailbox=tmp_path / "new", split_work=True, **OPTIONS).join().close()
    for run in (mailbox, tmp_path / "new"):
        again = subprocess.run([sys.executable, __file__, run, "old", kind], check=False, **options)
        assert again.returncode and "has format 13" in again.stdout and "0.11.0 or newer" in again.stdout


if __name__ == "__main__":
    train(*sys.argv[1:], lambda: (time.sleep(0.2), print("trained", flush=True)))
