"""Each machine acts at the steps at which one machine would, and what leaves the run happens once."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.forked_python import ForkedPython
from tests.split_work.awaiting import Net, train


def run_nodes(folder, names, options=None, **settings):
    settings["options"], processes = {"min_nodes": len(names), **(options or {})}, {}
    for name in names:
        with (folder / f"{name}.log").open("w") as log:
            command = ["-m", "tests.split_work.awaiting", str(folder), name, json.dumps(settings)]
            processes[name] = ForkedPython(command, cwd=Path(__file__).parents[2], stdout=log, stderr=log)
    for name, process in processes.items():
        assert process.wait(120) == 0, (folder / f"{name}.log").read_text()
    return [json.loads((folder / f"{name}.json").read_text()) for name in names]


@pytest.mark.parametrize("plugin", ["hf", "lightning"])
def test_nodes_in_one_directory_act_and_unfreeze_at_the_stock_steps(plugin, tmp_path):
    stock = train(tmp_path / "stock", plugin, unfreezes_at=25)
    assert (stock["before"], stock["inside"], stock["after"]) == ([0, 13, 14, 58], [25], list(range(7, 60, 7)))

    nodes = run_nodes(tmp_path, "abc", plugin=plugin, unfreezes_at=25)

    for node in nodes:
        assert (node["before"], node["inside"], node["after"]) == (stock["before"], stock["inside"], stock["after"])
        assert node["body"] == nodes[0]["body"] != Net(0).body.weight.tolist()
    folders = [path.parent for path in (tmp_path / "output").rglob("checkpoint-*")]
    assert len(folders) == len(set(folders)) == 3
    assert tmp_path / "output" in folders
    assert not list((tmp_path / "output").rglob("*.lock"))


def test_plain_loops_stop_at_their_interval_and_one_is_first(tmp_path):
    nodes = run_nodes(tmp_path, "ab", {"secret": "a secret of this run", "encrypt": True}, plugin="plain")

    assert [node["after"] for node in nodes] == [[23, 46]] * 2
    assert sorted(node["is first"] for node in nodes) == [False, True]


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


def test_one_machine_pushes_and_all_log_the_loss_of_the_job(tmp_path):
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as hub:
        hub.commits = []
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        try:
            first, second = run_nodes(tmp_path, "ab", plugin="hf", hub=f"http://127.0.0.1:{hub.server_port}")
        finally:
            hub.shutdown()

    tokens, summaries, files = zip(*hub.commits, strict=True)
    assert len(set(tokens)) == 1
    assert summaries == (*(f"Training in progress, step {step}" for step in (20, 40, 60)), "Model save")
    assert files[-1] == {"README.md", "model.safetensors", "training_args.bin"}
    assert first["job loss"] == second["job loss"] > 0
