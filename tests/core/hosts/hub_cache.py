"""Hugging Face caches, a hub on the loopback interface, and a launcher's end of a relay."""

import hashlib
import http.server
import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import suppress

from gradientmail_core.hosts.hub.supply import HubSupply
from gradientmail_core.launcher.process import STARTUP
from gradientmail_core.launcher.startup.gradientmail_hooks import VARIABLE, WITHHELD
from gradientmail_core.launcher.startup.gradientmail_hub import LENDER, LOADS
from gradientmail_core.ssh.link import Message
from gradientmail_core.ssh.streams import link_socket

OLD, NEW = "a" * 40, "b" * 40


def put_repository(home, name, files, commit=OLD, kind="models"):
    """Put files into the cache below ``home``, as the hub's client does. Return the repository's folder."""
    folder = home / "hub" / "--".join([kind, *name.split("/")])
    for part in ("refs", "blobs"):
        (folder / part).mkdir(parents=True, exist_ok=True)
    for file, content in files.items():
        blob = folder / "blobs" / hashlib.sha256(content).hexdigest()
        blob.write_bytes(content)
        link = folder / "snapshots" / commit / file
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(os.path.relpath(blob, link.parent))
    (folder / "refs" / "main").write_text(commit)
    return folder


def put_dataset(home, name, config, texts, commit=OLD, kind=None):
    """Put a dataset into the cache below ``home``, as ``load_dataset`` prepares it. Return its folder."""
    import pyarrow

    folder = home / "datasets" / name.replace("/", "___") / config / "0.0.0" / commit
    folder.mkdir(parents=True)
    short = name.rpartition("/")[2]
    paths = pyarrow.struct([("bytes", pyarrow.binary()), ("path", pyarrow.string())])
    table = pyarrow.table({"text": pyarrow.array(texts, paths if kind else None)})
    with pyarrow.ipc.new_stream(str(folder / f"{short}-train.arrow"), table.schema) as writer:
        writer.write_table(table)
    split = {"name": "train", "num_bytes": 1, "num_examples": len(texts), "dataset_name": short}
    features = {"text": {"_type": kind} if kind else {"dtype": "string", "_type": "Value"}}
    info = {"features": features, "dataset_name": short, "config_name": config, "splits": {"train": split}}
    (folder / "dataset_info.json").write_text(json.dumps(info))
    return folder


def list_stored(home):
    """The sizes of the files in the caches below ``home``, without links."""
    return sorted(path.stat().st_size for path in home.rglob("*") if path.is_file() and not path.is_symlink())


def answer_as_hub(path):
    """The commit and the body of the reply for a URL's path. The body is None if there is no such thing."""
    commit = OLD if OLD in path else NEW
    files = {".gitattributes": b" ", "config.json": commit.encode(), "train.csv": f"text\n{commit}\n".encode()}
    if "/resolve/" in path:
        return commit, files.get(path.rpartition("/")[2])
    entries = [{"type": "file", "path": name, "size": len(files[name]), "oid": commit} for name in files]
    if "/tree/" in path or "/paths-info/" in path:
        return commit, json.dumps(entries).encode() if path.endswith((commit, "main")) else None
    return commit, json.dumps({"id": "any", "sha": commit}).encode()


class Hub(http.server.ThreadingHTTPServer):
    """Has any repository. Its ``config.json`` and ``train.csv`` contain their commit, and ``main`` is NEW."""

    def __init__(self, *, is_gated=False, is_busy=False):
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_HEAD(self):
                commit, body = answer_as_hub(self.path.partition("?")[0])
                status, error = (401, "GatedRepo") if is_gated else (200, "") if body else (404, "EntryNotFound")
                status, error = (429, "") if is_busy else (status, error)
                self.body = body if status == 200 else b""
                self.send_response(status)
                self.send_header("X-Error-Code", error)
                self.send_header("X-Repo-Commit", commit)
                self.send_header("ETag", hashlib.sha256(self.body).hexdigest())
                self.send_header("Content-Length", len(self.body))
                self.end_headers()

            def do_GET(self):
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                self.do_HEAD()
                self.wfile.write(self.body)

            def do_POST(self):
                self.do_GET()

            def log_message(self, *_):
                pass

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class Computer:
    """The user's computer with its cache in ``home``, and one host with its cache in ``host_home``."""

    def __init__(self, folder, *, trains_here, included=()):
        self.folder, self.home, self.host_home = folder, folder / "home", folder / "host"
        self.said, self.sent, self.has_ended = [], [], False
        self.before_answer = lambda call: None
        self.notes = folder / "notes"
        self.notes.touch()
        self.supply = HubSupply(
            {"HF_HOME": str(self.home), LOADS: str(self.notes)},
            trains_here=trains_here,
            has_ended=lambda: self.has_ended,
            is_included=lambda path: str(path) in included,
            texts=[b"from_pretrained('lab/model')", b"data: [Lab/Data, lab/MyData]", b"load_dataset('json')"],
        )
        self.number = self.supply.admit(self)
        self._listener = socket.create_server(str(folder / "s"), family=socket.AF_UNIX)
        threading.Thread(target=self._serve, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with self._listener, suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def say(self, text):
        self.said.append(text)

    def show_progress(self, text):
        pass

    def note(self, **fields):
        with self.notes.open("a") as file:
            print(json.dumps({"time": 0, **fields}), file=file)

    def ask(self, question, repository="models--lab--model", revision="main", **fields):
        head = {"ask": question, "host": self.number, "repository": repository, "revision": revision, **fields}
        return self.supply.answer(Message(head)).head

    def run_here(self, code, **variables):
        return self._run(code, {"HF_HOME": str(self.home), LOADS: str(self.notes), **variables})

    def run_on_host(self, code, **variables):
        own = {"HF_HOME": str(self.host_home), LENDER: f"{self.number} {self.folder}/s", WITHHELD: ""}
        return self._run(code, own | variables)

    def _run(self, code, variables):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
        environment |= {VARIABLE: "", "PYTHONPATH": str(STARTUP), "NO_PROXY": "127.0.0.1"}
        environment |= {"HF_UPDATE_DOWNLOAD_COUNTS": "0", "HF_HUB_DISABLE_TELEMETRY": "1"}
        environment |= {} if "HF_ENDPOINT" in variables else {"HF_HUB_OFFLINE": "1"}
        done = subprocess.run(
            [sys.executable, "-c", code], env=environment | variables, cwd=self.folder, capture_output=True, text=True
        )
        return done.stdout.strip() if done.returncode == 0 else done.stderr

    def _serve(self):
        with suppress(OSError):
            while True:
                link_socket(self._listener.accept()[0], self._answer)

    def _answer(self, call):
        self.before_answer(call)
        reply = self.supply.answer(call)
        self.sent.append(len(reply.body))
        return reply
