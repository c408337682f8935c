"""Hosts get the models and datasets of this computer's Hugging Face cache, and nothing else of it."""

import hashlib
import io
import os
import random
import shlex
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from gradientmail_core.errors import MailboxDenied
from gradientmail_core.hosts.hub import cache, supply
from gradientmail_core.launcher.startup import gradientmail_hooks, gradientmail_hub
from gradientmail_core.ssh.link import LinkLost
from tests.core.hosts.hub_cache import NEW, OLD, Computer, Hub, list_stored, put_dataset, put_repository
from tests.core.hosts.user import PYTHON, TRAIN

MODEL = "models--lab--model"
WAIT = {"must_wait": True}
WEIGHTS = random.Random(0).randbytes(1_500_000)
READ = "from huggingface_hub import hf_hub_download as get; print(open(get('lab/model', 'config.json')).read())"


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory() as path:  # a socket's path must be short
        yield Path(path).resolve()


@pytest.fixture
def local(folder):
    with Computer(folder, trains_here=True) as computer:
        yield computer


@pytest.fixture
def no_local(folder):
    with Computer(folder, trains_here=False) as computer:
        yield computer


def follow_advice(computer, hub):
    program, *words = shlex.split(computer.said[0].partition("run here: ")[2])
    variables = {"HF_HOME": str(computer.home), "HF_ENDPOINT": hub.url, "HF_HUB_DISABLE_UPDATE_CHECK": "1"}
    subprocess.run([Path(sys.executable).with_name(program), *words], env=variables, check=True)


def test_both_ends_use_the_same_variable():
    assert gradientmail_hooks.LOADS == gradientmail_hub.LOADS


def test_only_wanted_files_arrive_and_each_once_despite_a_cut(no_local):
    files = {"config.json": b"{}", "a.safetensors": WEIGHTS, "vae/b.safetensors": WEIGHTS, "model.bin": b"other format"}
    put_repository(no_local.home, "lab/model", files)
    cuts = [no_local.host_home / "hub" / MODEL / "snapshots" / OLD / "a.safetensors"]

    def cut_once(call):
        if call.head.get("offset") and cuts and not cuts.pop().exists():
            raise LinkLost("The connection is lost.")

    no_local.before_answer = cut_once
    code = """if True:
        import hashlib, huggingface_hub as hub
        folder = hub.snapshot_download("lab/model", allow_patterns="*.safetensors")
        assert hub.list_repo_files("lab/model") == ["a.safetensors", "config.json", "model.bin", "vae/b.safetensors"]
        assert hub.file_exists("lab/model", "model.bin") and not hub.file_exists("lab/model", "other.bin")
        assert len(hub.model_info("lab/model").siblings) == 4
        assert hub.hf_hub_download("lab/model", "config.json", subfolder=".")
        copy = hub.hf_hub_download("lab/model", "b.safetensors", subfolder="vae", local_dir="copy")
        print(*(hashlib.sha256(open(path, "rb").read()).hexdigest() for path in (copy, folder + "/a.safetensors")))
    """
    for _ in range(2):
        assert no_local.run_on_host(code) == " ".join([hashlib.sha256(WEIGHTS).hexdigest()] * 2)
    assert not cuts
    assert sum(no_local.sent) == len(WEIGHTS) + 2
    assert list_stored(no_local.host_home) == [2, len(WEIGHTS)]
    assert no_local.said == ["gets lab/model from this computer's cache."]


def test_failed_transfer_leaves_no_half_file_and_continues(no_local):
    put_repository(no_local.home, "lab/model", {"weights": WEIGHTS})

    def fail(call):
        if call.head.get("offset"):
            raise MailboxDenied("Stopped.")

    code = "import huggingface_hub as h, os; print(os.path.getsize(h.hf_hub_download('lab/model', 'weights')))"
    no_local.before_answer = fail
    assert "Stopped." in no_local.run_on_host(code)
    assert not list(no_local.host_home.glob("hub/*/snapshots/*/*"))
    no_local.before_answer = lambda call: None
    assert no_local.run_on_host(code) == str(len(WEIGHTS))
    assert sum(no_local.sent) == len(WEIGHTS)


def test_gated_model_needs_no_token(no_local):
    put_repository(no_local.home, "lab/model", {"config.json": b"gated"})
    with Hub(is_gated=True) as hub:
        assert no_local.run_on_host(READ, HF_ENDPOINT=hub.url) == "gated"


def test_hub_that_never_answers_is_given_up(no_local):
    put_repository(no_local.home, "lab/model", {"config.json": b"cached"})
    impatient = "import gradientmail_hub.lender as lender; lender.PROBE_SECONDS = 0.1; "
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        assert no_local.run_on_host(impatient + READ, HF_ENDPOINT=endpoint) == "cached"


def test_host_downloads_the_commit_of_this_computer_by_itself(local):
    put_repository(local.home, "lab/model", {"config.json": OLD.encode()})
    assert local.run_here(READ) == OLD
    put_repository(local.home, "lab/model", {"config.json": NEW.encode()}, NEW)  # another project updates the cache
    with Hub() as hub:
        assert local.run_on_host(READ, HF_ENDPOINT=hub.url) == OLD
    assert not sum(local.sent) and not local.said


def test_old_cache_is_named_without_a_local_script(no_local):
    put_repository(no_local.home, "lab/model", {"config.json": OLD.encode()})
    with Hub() as hub:
        assert no_local.run_on_host(READ, HF_ENDPOINT=hub.url) == OLD
        assert "the hub has a newer one" in no_local.said[0]
        follow_advice(no_local, hub)
    assert cache.read_commit(no_local.home / "hub" / MODEL, "main") == NEW


def test_model_that_nobody_has_arrives_after_the_remedy(no_local):
    assert "LocalEntryNotFoundError" in no_local.run_on_host(READ)
    with Hub() as hub:
        follow_advice(no_local, hub)
    assert no_local.run_on_host(READ) == NEW


def test_host_waits_while_this_computer_downloads(local):
    assert local.ask("commit", is_download=True) == WAIT
    repository = put_repository(local.home, "lab/model", {"config.json": b"{}"})
    local.note(folder=str(repository), opens=1)
    assert local.ask("commit", is_download=True) == WAIT  # the cached branch may be about to move
    local.note(folder=str(repository), opens=-1, subject="config.json", commits={"main": OLD})
    assert local.ask("commit", is_download=True)["commit"] == OLD

    local.note(is_training=True)
    local.note(folder=str(repository), opens=1, time=time.time())
    assert list(local.ask("files", revision=OLD, name="config.json")["files"]) == ["config.json"]
    assert local.ask("files", revision=OLD, name="weights") == local.ask("files", revision=OLD) == WAIT
    put_repository(local.home, "lab/model", {"weights": b"1"})
    assert list(local.ask("files", revision=OLD, name="weights")["files"]) == ["weights"]
    local.has_ended = True
    assert local.ask("files", revision=OLD, name="absent") == {"files": {}}


def test_host_need_not_wait_for_further_downloads_once_this_computer_trains(local):
    repository = put_repository(local.home, "lab/model", {"config.json": b"{}"})
    now = time.time()
    local.note(folder=str(repository), opens=1, time=now)
    local.note(folder=str(repository), opens=-1, subject="config.json", commits={"main": OLD}, time=now)
    local.note(is_training=True, time=now + 0.001)
    assert local.ask("files", revision=OLD, name="absent") == {"files": {}}


def test_other_repositories_and_the_token_stay_here(local, monkeypatch):
    monkeypatch.setattr(supply, "LATE_SECONDS", 0)
    (local.home / "hub").mkdir(parents=True)
    (local.home / "token").write_text("hf_secret")
    put_repository(local.home, "lab/other", {"weights": b"private"})
    put_dataset(local.home, "lab/other", "default", ["private"])
    local.note(folder=str(put_repository(local.home, "lab/model", {"config.json": b"{}"})), is_training=True)

    for question, revision in [("commit", "main"), ("commit", OLD), ("files", OLD), ("largest", OLD)]:
        assert local.ask(question, "models--lab--other", revision, is_download=True) == {}
    assert local.ask("prepared_files", "datasets--lab--other", dataset="lab___other") == {}
    for name in ("../../../../token", str(local.home / "token")):
        assert local.ask("files", revision=OLD, name=name) == {"files": {}}
        with pytest.raises(MailboxDenied):
            local.ask("read", source=f"{MODEL}/{OLD}", name=name, offset=0, count=9)
    assert local.ask("files", revision="../../..") == local.ask("commit", revision="../../../token") == {}
    with pytest.raises(MailboxDenied):
        local.ask("files", f"{MODEL}/../models--lab--other", OLD)


def test_included_repository_is_lent_as_the_remedy_says(folder):
    included = []
    with Computer(folder, trains_here=True, included=included) as computer:
        computer.has_ended = True
        put_repository(computer.home, "lab/model", {"config.json": b"cached"})
        assert "LocalEntryNotFoundError" in computer.run_on_host(READ)
        included += shlex.split(computer.said[0].partition("add --include ")[2])
        assert computer.run_on_host(READ) == "cached"


def test_only_named_repositories_are_lent_without_a_local_script(no_local):
    put_repository(no_local.home, "lab/model", {"config.json": b"{}"})
    put_dataset(no_local.home, "json", "default", ["of another project"], commit="c" * 64)
    assert no_local.ask("prepared_files", "datasets--json", dataset="json") == {}
    put_repository(no_local.home, "lab/private", {"config.json": b"{}"})
    put_dataset(no_local.home, "lab/private", "default", ["of another project"])
    assert no_local.ask("commit")["commit"] == OLD
    assert no_local.ask("commit", "models--lab--private") == no_local.ask("files", "models--lab--private", OLD) == {}
    assert no_local.ask("prepared_files", "datasets--lab--private", dataset="lab___private") == {}
    no_local.ask("tell_missing", "models--lab--private")
    assert "your project doesn't name it. To send it, add --include" in no_local.said[0]


def test_earlier_loads_are_found_in_the_scripts_memory(local):
    for name in ("lab/model", "lab/later", "lab/other"):
        put_repository(local.home, name, {"config.json": b"{}"})
    code = f"""if True:
        import os
        from huggingface_hub import hf_hub_download
        hf_hub_download("lab/model", "config.json")
        from gradientmail_core.launcher.startup.gradientmail_hub.earlier_loads import begin_notes
        begin_notes({str(local.notes)!r})
        hf_hub_download("/".join(["lab", "later"]), "config.json")
    """
    assert local.run_here(code, PYTHONPATH="", **{gradientmail_hub.LOADS: ""}) == ""
    local.has_ended = True
    commits = [local.ask("commit", f"models--lab--{name}").get("commit") for name in ("model", "later", "other")]
    assert commits == [OLD, OLD, None]


@pytest.mark.parametrize(
    ("config", "commit", "in_use", "chosen"),
    [
        ("en", None, [], 1),
        ("en", OLD, [], 0),
        ("en", None, [0], 0),
        ("fr", None, [], None),
        (None, None, [], None),
        ("default-data_files=a", None, [], None),
        ("default-data_files=a", None, [2], 2),
        ("en", None, [2], 1),
    ],
)
def test_prepared_version_is_chosen_only_if_it_is_clear(tmp_path, config, commit, in_use, chosen):
    places = [("en", OLD), ("en", NEW), ("default-0123", OLD)]
    versions = [put_dataset(tmp_path, "lab/data", name, ["a"], digest) for name, digest in places]
    for number, version in enumerate(versions):
        os.utime(version, (number, number))
    found = cache.choose_prepared(versions[0].parents[2], config, commit, [versions[number] for number in in_use])
    assert found == (None if chosen is None else versions[chosen])


@pytest.mark.long
def test_prepared_dataset_arrives_without_other_versions(local):
    put_dataset(local.home, "lab/data", "fr", ["un"])
    prepared = put_dataset(local.home, "lab/data", "en", ["one", "two"])
    (prepared / "cache-0123.arrow").write_text("what another project has mapped")
    put_dataset(local.host_home, "lab/data", "en", ["the host's own version"], NEW)
    code = "import datasets; print(list(datasets.load_dataset('lab/data', 'en', split='train')['text']))"
    assert local.run_here(code) == local.run_on_host(code) == "['one', 'two']"
    assert sum(local.sent) == sum(path.stat().st_size for path in prepared.glob("data*"))


@pytest.mark.long
def test_dataset_of_pictures_arrives_with_its_files(local):
    (local.folder / "disk").mkdir()
    local.home.symlink_to("disk")
    picture = io.BytesIO()
    pytest.importorskip("PIL.Image").new("L", (3, 2), 7).save(picture, "png")
    files = {"a/one.png": picture.getvalue()}
    snapshot = put_repository(local.home, "lab/data", files, kind="datasets") / "snapshots" / OLD
    put_repository(local.home, "lab/data", {"other.png": b"of another commit"}, NEW, kind="datasets")
    put_dataset(
        local.home, "lab/data", "en", [{"bytes": None, "path": f"{snapshot.resolve()}/a/one.png"}], kind="Image"
    )
    code = "import datasets; picture = datasets.load_dataset('lab/data', 'en', split='train')[0]['text']; "
    code += "print(picture.size, picture.filename.startswith(datasets.config.HF_CACHE_HOME))"

    assert local.run_here(code).startswith("(3, 2)") and local.run_on_host(code) == "(3, 2) True"
    sent = sum(local.sent)
    assert local.run_on_host(code) == "(3, 2) True" and sum(local.sent) == sent
    assert not list(local.host_home.rglob("other.png"))


def test_failed_download_is_named_before_the_cache_stands_in(no_local):
    put_repository(no_local.home, "lab/model", {"config.json": OLD.encode()}, NEW)
    broken = "import huggingface_hub.file_download as f; f.http_get = lambda *_, **__: {}['https://x/y?key=1 broke']; "
    with Hub() as hub:
        assert no_local.run_on_host(broken + READ, HF_ENDPOINT=hub.url) == OLD
    assert no_local.said[0].endswith("lab/model, because its own download has failed: KeyError: 'https://x/y broke'")


def test_refusal_of_the_hub_is_named_before_the_cache_stands_in(no_local):
    put_repository(no_local.home, "lab/model", {"config.json": OLD.encode()})
    with Hub(is_busy=True) as hub:
        assert no_local.run_on_host(READ, HF_ENDPOINT=hub.url) == OLD
    assert "429 Too Many Requests" in no_local.said[0]


@pytest.mark.long
def test_failed_load_of_a_dataset_is_named_before_the_cache_stands_in(no_local):
    put_dataset(no_local.home, "lab/data", "default", ["one"])
    code = "import datasets; datasets.load.dataset_module_factory = lambda *_, **__: 1 / 0; "
    code += "print(datasets.load_dataset('lab/data')['train'][0]['text'])"
    with Hub() as hub:
        assert no_local.run_on_host(code, HF_ENDPOINT=hub.url) == "one"
    assert any("ZeroDivisionError" in line for line in no_local.said)


def test_host_that_first_asks_for_an_absent_file_still_downloads_by_itself(local):
    local.note(folder=str(local.home / "hub" / MODEL), opens=-1, commits={"main": OLD})  # it has no file yet
    local.has_ended = True
    code = "import huggingface_hub; assert not huggingface_hub.file_exists('lab/model', 'adapter_config.json'); "
    with Hub() as hub:
        assert local.run_on_host(code + READ, HF_ENDPOINT=hub.url) == OLD
    assert not local.said


@pytest.mark.long
@pytest.mark.parametrize("has_hub", [True, False])
def test_search_for_chat_templates_brings_no_weights_over_the_link(no_local, has_hub):
    files = {"config.json": b"{}", "model.bin": WEIGHTS, "additional_chat_templates/tools.jinja": b"x"}
    put_repository(no_local.home, "lab/model", files)
    code = "from transformers.utils import hub; print(hub.list_repo_templates('lab/model', local_files_only={}))"
    with Hub() as hub:  # like most real repositories, its own has no such folder
        variables = {"HF_ENDPOINT": hub.url} if has_hub else {}
        assert no_local.run_on_host(code.format(not has_hub), **variables) == "['tools']"
    assert sum(no_local.sent) == 1


@pytest.mark.parametrize("kind", ["Audio", "Mesh", "BioSequence", "BioStructure"])
def test_each_kind_of_column_with_paths_brings_its_files(folder, kind):
    repository = put_repository(folder, "lab/data", {"one": b"1"}, kind="datasets")
    snapshot = repository / "snapshots" / OLD
    prepared = put_dataset(folder, "lab/data", "default", [{"bytes": None, "path": f"{snapshot}/one"}], kind=kind)
    assert cache.list_media_folders(prepared, repository) == [snapshot]


@pytest.mark.long
def test_dataset_of_the_hub_has_the_same_commit_with_and_without_it(no_local):
    code = "import datasets; datasets.config.USE_PARQUET_EXPORT = False; "  # that is another server
    code += "print(datasets.load_dataset('lab/MyData', {})['train'][0]['text'])"
    assert "ConnectionError" in no_local.run_on_host(code.format(""))
    assert "call its load_dataset here" in no_local.said.pop()
    with Hub() as hub:
        assert no_local.run_here(code.format(f"revision={OLD!r}"), HF_ENDPOINT=hub.url) == OLD
        assert no_local.run_on_host(code.format(""), HF_ENDPOINT=hub.url) == OLD
    assert "the hub has a newer one" in no_local.said.pop() and not sum(no_local.sent)
    with Hub(is_gated=True) as hub:
        assert no_local.run_on_host(code.format(""), HF_ENDPOINT=hub.url, HF_DATASETS_CACHE="empty") == OLD
    assert sum(no_local.sent)


@pytest.mark.long
@pytest.mark.parametrize("way", ["flag", "script"])
def test_host_trains_with_a_cached_model_and_dataset(user, tmp_path, way):
    host = user.lab.add("gpu")
    put_repository(tmp_path, "lab/model", {"weights": WEIGHTS})
    put_repository(tmp_path, "lab/other", {"weights": b"private"})
    put_dataset(tmp_path, "lab/data", "default", ["one"])
    options = {"flag": "", "script": f"on=gm.Hosts('gpu', python={sys.prefix!r}),"}[way]
    script = f"""if True:
        import os, datasets, huggingface_hub
        size = os.path.getsize(huggingface_hub.hf_hub_download("lab/model", "weights"))
        assert (size, datasets.load_dataset("lab/data")["train"][0]) == ({len(WEIGHTS)}, {{"text": "one"}})
        import gradientmail_core as gm
        from tests.simulator.node import ToyModel
        with gm.Session(ToyModel(), {options} split_work=True, min_nodes=2) as session:
            for _ in session.split(list(range(20)), epochs=1):
                session.step()
    """
    user.write("train.py", script)
    variables = {"HF_HOME": str(tmp_path), "HF_HUB_OFFLINE": "1"}
    if way == "flag":
        command = user.run("--on", "gpu", *PYTHON, *TRAIN, **variables)
    else:
        command = user.start(sys.executable, "train.py", **variables)
    output = command.finish()
    assert "gpu: gets lab/model from this computer's cache" in output and "gpu: gets lab/data from" in output
    assert not list(host.home.rglob("models--lab--other"))

    cache = host.home / ".cache/huggingface"
    assert list(cache.rglob("weights")) and list(cache.rglob("*.arrow"))
    user.run("--on", "gpu", command="clean").finish()
    assert not [*cache.rglob("models--lab--model"), *cache.rglob("*.arrow")] and (cache / "hub").is_dir()
