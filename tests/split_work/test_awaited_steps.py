"""Each machine acts at the steps at which one machine would, and what leaves the run happens once."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.toys.plugins import TORCH_TRAINERS

pytestmark = pytest.mark.slow

KINDS = ("before", "inside", "after")


@pytest.fixture
def job(job):
    """Its 24 steps have no evaluation, and all nodes have the same output folder."""
    job.configure(samples=96, epochs=1, every=0, save_every=12, schedule="constant", output_name="output")
    return job


@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_nodes_in_one_directory_act_and_unfreeze_at_the_stock_steps(job, monkeypatch):
    # A third node that rests may get its first step only after the unfreezing, and then counts as a late one.
    monkeypatch.setenv("GRADIENTMAIL_PREFER", "speed")
    job.configure(hooks=["Awaiting"], unfreezes_inside_at=10, kept_checkpoints=1)
    a, b, c = job.run_fleet(a={}, b={}, c={})

    for node in (job.run_stock(), a, b, c):
        assert [node.get(kind, "step") for kind in KINDS] == [[0, 7, 8, 22], [10], [7, 14, 21]]
    assert a.end["extra"] == b.end["extra"] == c.end["extra"] != [1.0, 1.0]
    output = job.folder / "output"
    folders = [path.parent for path in output.rglob("checkpoint-*")]
    assert len(folders) == len(set(folders)) == 3
    assert output in folders
    assert not list(output.rglob("*.lock"))


@pytest.mark.parametrize("plugin", ["plain"])
def test_plain_loops_stop_at_their_interval_and_one_is_first(job):
    job.configure(loop="awaiting", run_options={"secret": "a secret of this run", "encrypt": True})
    a, b = job.run_fleet(a={}, b={})

    assert a.get("after", "step") == b.get("after", "step") == [7, 14, 21]
    assert sorted(a.get("upload", "is_first") + b.get("upload", "is_first")) == [False, True]


class Hub(BaseHTTPRequestHandler):
    """Answers what an upload asks of the Hugging Face Hub, and notes each commit with its token."""

    def do_POST(self):
        lines = [json.loads(line) for line in self.rfile.read(int(self.headers["Content-Length"])).splitlines()]
        url = f"http://{self.headers['Host']}/user/output"
        answer = {"url": url, "commitUrl": f"{url}/commit/{'0' * 40}", "commitOid": "0" * 40}
        if "/preupload/" in self.path:
            answer = {"files": [one | {"uploadMode": "regular", "shouldIgnore": False} for one in lines[0]["files"]]}
        elif "/commit/" in self.path:
            files = {line["value"]["path"] for line in lines[1:]}
            self.server.commits.append((self.headers["Authorization"], lines[0]["value"]["summary"], files))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())


@pytest.mark.parametrize("plugin", ["hf"])
def test_one_machine_pushes_and_all_log_the_loss_of_the_job(job):
    """It keeps all checkpoints: even a stock Trainer loses a push if it deletes one while the upload lists them."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as hub:
        hub.commits = []
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        try:
            job.configure(hub=f"http://127.0.0.1:{hub.server_port}", has_uneven_loss=True, log_every=6)
            a, b = job.run_fleet(a={}, b={})
        finally:
            hub.shutdown()

    tokens, summaries, files = zip(*hub.commits, strict=True)
    assert len(set(tokens)) == 1
    assert summaries == (*(f"Training in progress, step {step}" for step in (12, 24)), "Model save")
    assert files[-1] == {"README.md", "model.safetensors", "training_args.bin"}
    assert a.get("job loss", "loss")[-1] == b.get("job loss", "loss")[-1] > 0
