"""``gradientmail run --on``, through real ssh servers."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.core.hosts.lab import can_isolate, kill_all, write_program
from tests.core.hosts.user import PYTHON, TRAIN
from tests.core.mailbox.servers import ACCESS_KEY, BUCKET, SECRET_KEY

pytestmark = pytest.mark.slow

ODD_WORDS = ["a b", "'", '"$HOME"', "`id`;", "", "é\n", "*", "--on", "~/x", "\\"]


@pytest.mark.essential
def test_hosts_get_what_the_script_needs_and_nothing_else(lab, user):
    plain = lab.add("plain")
    chatty = lab.add("chatty", home=plain.home)
    chatty.configure('ForceCommand printf "Welcome"; eval "$SSH_ORIGINAL_COMMAND"')
    (plain.home / "train.py").write_text("the host's own")
    user.write("data/large 'one'.txt", large := os.urandom(2 << 20).hex())
    for name in (".env", "old.ckpt", ".git/HEAD", "venv/pyvenv.cfg", "../outside/a.txt", "../unnamed.txt"):
        user.write(name, "text")
    flags = ["--on", "plain,chatty", *PYTHON, "--min-nodes", 3, "--include", "../outside", "--exclude", "*.ckpt"]
    flags += ["--env", "NAMED", "--when-done", 'echo "$NAMED" >> done', *TRAIN, f"--data={user.project}/data"]
    variables = {"NAMED": "a 'key'", "HF_TOKEN": "unnamed", "AWS_SECRET_ACCESS_KEY": "unnamed"}

    output = user.run(*flags, *ODD_WORDS, **variables).finish()

    assert "Largest: data (4.19 MB)" in output and "Not sent, as private: .env" in output
    own = user.read_result()
    samples = own["samples"]
    for name in lab.hosts:
        copy, result = user.find_copy(name), user.read_result(name)
        assert result["weights"] == own["weights"] and result["library"].startswith(str(plain.home))
        assert result["arguments"] == [f"--data={copy}/data", *ODD_WORDS]
        assert "unnamed" not in result["variables"].values()
        assert {*os.listdir(copy)} == {".gitignore", "data", "out", "parts", "train.py"}
        assert {*os.listdir(copy.parent)} == {copy.name, "outside"}
        assert (copy / "data/large 'one'.txt").read_text() == large
        assert f"{len(result['samples'])} on {name}" in output.splitlines()[-1]
        samples += result["samples"]
    assert sorted(samples) == list(range(60))
    assert {*os.listdir(plain.home)} == {".gradientmail", "done", "train.py"}
    assert (plain.home / "train.py").read_text() == "the host's own"
    assert (plain.home / "done").read_text() == "a 'key'\n" * 2 and not (user.project / "done").exists()
    assert not lab.find_leftovers()


def test_job_outlives_cuts_crashes_and_ctrl_c(lab, user):
    cut, killed, _ = map(lab.add, ("cut", "killed", "late"))
    user.hold()
    first = user.run("--on", "cut", "--on", "killed", *PYTHON, "--when-done", "touch done", *TRAIN)
    first.wait_for("cut: has joined", "killed: has joined")
    script = (user.project / "train.py").read_text()
    user.write("train.py", "raise SystemExit('an edit that is half done')")

    cut.cut()
    killed.kill()
    assert "still training" in user.run("--on", "late", *TRAIN, "--other").finish(1)
    user.run("--on", "late,cut", *PYTHON, *TRAIN).finish()
    killed.boot()
    first.wait_for("cut: is connected again", "late: has joined", "began before your edit of train.py")
    first.wait_for("killed: has joined", count=2)
    kill_all([one for one in killed.processes if "train.py" in Path(f"/proc/{one}/cmdline").read_text()])
    first.wait_for("killed: was killed, and starts again")
    first.process.send_signal(signal.SIGINT)

    assert first.finish(130).count("cut: starts the script") == 1 and "got SIGTERM" not in first.output
    assert not lab.find_leftovers() and not (cut.home / "done").exists()

    user.write("train.py", script)
    (user.find_copy("cut") / "stale.ckpt").touch()
    # With min_nodes, the command waits for each host's result.
    second = user.run("--on", "cut,killed", "--resume", "--min-nodes=2", *PYTHON, *TRAIN)
    second.wait_for("cut: has joined", "killed: has joined")
    user.let_go(None, "cut", "killed")
    output = second.finish()

    results = [user.read_result(name) for name in (None, "cut", "killed")]
    assert "All 100 steps are merged" in output
    assert results[0]["weights"] == results[1]["weights"] == results[2]["weights"]
    assert 0 not in [sample for one in results for sample in one["samples"]]
    assert not (user.find_copy("cut") / "stale.ckpt").exists() and not lab.find_leftovers()


def test_lost_host_is_named_as_in_status_and_at_the_end(lab, user):
    host = lab.add("gpu")
    user.hold()
    command = user.run("--on", "gpu", *PYTHON, *TRAIN)
    command.wait_for("gpu: has joined", "First merge")
    assert re.search(r"(?m)^\s*gpu-\w{4}\b", user.run(command="status").finish())

    host.kill()
    user.let_go(None)

    *_, last, _ = command.finish().splitlines()
    assert re.fullmatch(r"GradientMail: gpu: was lost after at least \d+ steps?, and hasn't come back\.", last)
    assert "All 100 steps are merged" in command.output and not lab.find_leftovers()


def test_finished_job_is_fetched_with_resume_and_trained_again_without(lab, user):
    host = lab.add("gpu")
    words = ["--on", "gpu", *PYTHON, "--min-nodes=2", *TRAIN]
    user.run(*words).finish()
    user.run("--resume", *words).finish()
    assert not list(host.home.rglob("*.earlier"))
    assert user.read_result(file=".result.json.earlier")["samples"] and not user.read_result()["samples"]

    user.run(*words).finish()

    assert sorted(user.read_result()["samples"] + user.read_result("gpu")["samples"]) == list(range(60))


def test_bad_hosts_cost_only_themselves(lab, user):
    expected = {
        "typo": "name typo is unknown.*spelling",
        "stranger": "host key of stranger is unknown.*ssh stranger",
        "password": "wants a password.*ssh-copy-id password",
        "down": "can't be reached.*Trying again",
        "menu": "doesn't run a command: Log in as ubuntu",
        "crashing": r"exit code 1:(\n.*)*FileNotFoundError: weights.bin\n.*--include.*logs/crashing.log",
    }
    hosts = {name: lab.add(name) for name in expected}
    write_program(hosts["typo"].folder / "connect", "echo 'ssh: Could not resolve hostname typo' >&2")
    hosts["password"].configure("PubkeyAuthentication no")
    hosts["down"].unplug()
    hosts["menu"].configure("ForceCommand echo Log in as ubuntu")
    hosts["crashing"].configure(FAILS="1")
    if can_isolate():
        full = lab.add("full")
        subprocess.run([*full.enter, "mount", "-t", "tmpfs", "-o", "size=1m", "none", full.home], check=True)
        expected["full"] = "disk is full.*--host-folder"
    user.hold()

    command = user.run("--on", ",".join(expected), *PYTHON, *TRAIN)
    command.wait_until(lambda: all(re.search(f"{name}: .*{text}", command.output) for name, text in expected.items()))
    user.let_go(None)

    assert "Traceback (most recent call last):\n  File" not in command.finish()
    assert len(user.read_result()["samples"]) == 100 and not lab.find_leftovers()


def test_host_frees_its_gpu_if_this_computer_is_gone(lab, user):
    host = lab.add("gpu")
    user.hold()
    command = user.run("--on", "gpu", *PYTHON, "--lease-timeout=5s", "--grace=2s", "--when-done", "touch done", *TRAIN)
    command.wait_for("gpu: has joined")
    command.process.kill()

    assert not lab.find_leftovers(60) and not (host.home / "done").exists()


def test_launcher_fetches_the_model_from_hosts_that_meet_on_one_of_them(lab, user):
    store, other = lab.add("store"), lab.add("other")
    user.write("data/notes.txt", "mine")
    user.write("parts/__init__.py", "open('data/notes.txt', 'w')")
    user.write("train.py", (script := (user.project / "train.py").read_text() + "open('train.py', 'w')\n"))
    url = "ssh://store/~/my runs/1"
    flags = ["--on", "store,other", *PYTHON, "--no-local", "--min-nodes=2", "--when-done", "touch done"]

    output = user.run(url, *flags, *TRAIN).finish()

    assert "other: can't reach ssh://" in output and "store: can't reach" not in output and "\ntrained " in output
    assert user.read_result()["weights"] == user.read_result("store")["weights"] == user.read_result("other")["weights"]
    (held_back,) = user.project.glob(".gradientmail/results/*/held-back/data/notes.txt")
    assert not held_back.read_text() and (user.project / "data/notes.txt").read_text() == "mine"
    assert (user.project / "train.py").read_text() == script
    assert "store: holds the run" in output and not (store.home / "done").exists()
    assert (other.home / "done").exists() and not lab.find_leftovers()


def test_host_with_a_bucket_finishes_alone_and_ends_its_rent(lab, user, moto_server, monkeypatch):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):  # a contributor's own
        monkeypatch.delenv(name, raising=False)
    host = lab.add("gpu", is_isolated=False)
    user.hold()
    keys = f"[default]\naws_access_key_id={ACCESS_KEY}\naws_secret_access_key={SECRET_KEY}\n"
    user.write("keys", keys + "[other]\naws_access_key_id=a\naws_secret_access_key=unnamed\n")
    user.write("word", secret := "correct horse battery staple")
    url = f"s3://{BUCKET}/host-alone?endpoint_url={moto_server.endpoint_url}"
    flags = ["--on", "gpu", *PYTHON, "--no-local", "--lease-timeout=5s", "--secret=word", "--when-done", "touch done"]
    command = user.run(url, *flags, *TRAIN, AWS_SHARED_CREDENTIALS_FILE="keys", AWS_EC2_METADATA_DISABLED="true")
    command.wait_for("gpu: has joined")
    lines = "".join(Path(f"/proc/{one}/cmdline").read_text() for one in host.processes)
    command.process.send_signal(signal.SIGHUP)
    lines += command.finish(129)
    user.let_go("gpu")

    assert not lab.find_leftovers(120) and (host.home / "done").exists()
    result = user.read_result("gpu")
    assert len(result["samples"]) == 100 and result["variables"]["AWS_SECRET_ACCESS_KEY"] == SECRET_KEY
    assert SECRET_KEY not in lines and secret not in lines
    assert not {"keys", "word"} & {*os.listdir(user.find_copy("gpu"))}
    assert not os.path.exists(result["variables"]["GRADIENTMAIL_SECRET"])


def test_each_gpu_is_a_node(lab, user):
    lab.add("gpu").configure(CUDA_VISIBLE_DEVICES="2,3")
    flags = ["--on", "gpu", *PYTHON, "--each-gpu", "--min-nodes=4"]

    output = user.run(*flags, *TRAIN, CUDA_VISIBLE_DEVICES="5,7").finish()

    files = [path for name in (None, "gpu") for path in sorted(user.find_copy(name).glob("out/*"))]
    assert [path.stem for path in files] == ["result5", "result7", "result2", "result3"]
    assert sorted(sample for path in files for sample in json.loads(path.read_text())["samples"]) == list(range(60))
    assert "this computer: GPU 7: finished" in output and " on gpu." in output


def test_script_on_one_card_gets_each_card_of_a_host_although_it_chooses_the_first(lab, user):
    lab.add("gpu").configure(CUDA_VISIBLE_DEVICES="2,3")
    user.write("parts/__init__.py", "import os\nos.environ['CUDA_VISIBLE_DEVICES'] = '0'")

    user.run("--on", "gpu", *PYTHON, "--min-nodes=3", "--prefer=speed", *TRAIN).finish()

    files = [path for name in (None, "gpu") for path in sorted(user.find_copy(name).glob("out/*"))]
    assert [path.stem for path in files] == ["result0", "result2", "result3"]
    assert all(json.loads(path.read_text())["samples"] for path in files)


def test_script_that_chooses_its_second_card_gets_the_only_one_of_a_host(lab, user):
    lab.add("gpu")
    lab.add("slurm").configure(CUDA_VISIBLE_DEVICES="3")
    user.write("parts/__init__.py", "import os\nos.environ['CUDA_VISIBLE_DEVICES'] = '1'")

    user.run("--on", "gpu,slurm", *PYTHON, "--min-nodes=3", *TRAIN).finish()

    files = [path for name in (None, "gpu", "slurm") for path in user.find_copy(name).glob("out/*")]
    assert [path.stem for path in files] == ["result1", "result0", "result3"]


def test_variable_that_stays_behind_is_noticed(lab, user):
    lab.add("without")
    lab.add("with").configure(SCALE="-1")
    user.write("parts/__init__.py", "import os\nos.getenv('HF_TOKEN'), os.getenv('UNSET'), os.getenv('SCALE', 1)")
    user.write(".env", "SCALE=-1")
    user.hold()
    script = 'python train.py "$PWD/data" --lr "${LR:-1}"'
    command = user.run("--on", "with,without", *PYTHON, "--", "sh", "-c", script, LR="2", HF_TOKEN="key")
    command.wait_for("reads the variable SCALE", "other arguments than this computer's: 1 instead of 2. ")
    command.process.terminate()

    assert "without: has joined" not in command.finish(143) and not lab.find_leftovers()


def test_only_host_returns_from_an_orderly_reboot(lab, user):
    host = lab.add("gpu")
    user.hold()
    (host.home / "env").symlink_to(sys.prefix)
    flags = ["--on=gpu", "--no-local", "--python=/no-such-home/env", "--when-done=sleep 600 &"]
    command = user.run(*flags, *TRAIN, HOME="/no-such-home")
    command.wait_for("gpu: has joined")
    scripts = [one for one in host.processes if "train.py" in Path(f"/proc/{one}/cmdline").read_text()]
    kill_all(scripts, signal.SIGTERM)
    command.wait_for("gpu: stopped after")
    host.kill()
    host.boot()
    command.wait_for("gpu: has joined", count=2)
    user.let_go("gpu")

    assert "Start the same script" not in command.finish() and user.read_result()["samples"]


def test_host_hands_over_if_all_its_processes_get_sigterm(lab, user):
    host = lab.add("gpu")
    user.hold()
    command = user.run("--on", "gpu", *PYTHON, *TRAIN)
    command.wait_for("gpu: has joined", "First merge")

    kill_all(host.processes, signal.SIGTERM)

    command.wait_until(lambda: "gpu: stopped after" in command.output, 90)
    host.unplug()
    command.wait_until(lambda: not host.processes, 60)  # they would hold up a shutdown
    user.let_go(None)
    output = command.finish()
    assert output.count("gpu: starts the script") == 1 and "All 100 steps are merged" in output
    assert "gpu: got SIGTERM" in output and "connection is lost" not in output.partition("gpu: got SIGTERM")[2]


def test_ctrl_z_suspends_the_script(user):
    command = user.run("./run", "--leave-if-spare", "--", "sh", "-c", "sleep 1; echo pid $$.; exec sleep 600")
    command.wait_until(lambda: re.search(r"pid \d+\.", command.output))
    processes = [command.process.pid, re.search(r"pid (\d+)", command.output)[1]]

    def count_suspended():
        return sum("(stopped)" in Path(f"/proc/{one}/status").read_text() for one in processes)

    command.process.send_signal(signal.SIGTSTP)
    command.wait_until(lambda: count_suspended() == 2)
    command.process.send_signal(signal.SIGCONT)
    command.wait_until(lambda: count_suspended() == 0)


def test_rent_ends_only_after_a_finished_job(user):
    flags = ["./run", "--when-done", "cp out/result.json safe.json"]
    assert "hasn't run" in user.run(*flags, *TRAIN, FAILS="1").finish(1)
    assert "hasn't run" in user.run(*flags, "--", "true").finish()
    user.run(*flags, *TRAIN).finish()
    assert (user.project / "safe.json").exists()


def test_spare_host_leaves_and_this_computer_stays(lab, user):
    host = lab.add("gpu")
    # When a node is unneeded is tested on virtual time, with the job's pace.
    emit = "session.step()\n        session.participant._host.emit(gm.events.NodeUnneeded(session.node))"
    user.write("train.py", (user.project / "train.py").read_text().replace("session.step()", emit))
    user.hold()
    command = user.run("--on", "gpu", *PYTHON, "--leave-if-spare", "--when-done", "touch done", *TRAIN)
    command.wait_until((host.home / "done").exists)
    user.let_go(None)

    assert "because the job doesn't need it" in command.finish() and "All 100 steps are merged" in command.output
    assert not lab.find_leftovers()


LAGGING_SPARE_HOST = """
    if session.node.startswith("gpu"):
        if os.environ["HAS_TASK"] == "True":
            assert gm.is_first("upload", mailbox=session.mailbox_url)
        session.participant._host.emit(gm.events.TooManyNodes(2, (session.node,), 100, 20.0))
        while os.path.exists("slow"):
            time.sleep(0.1)
    for sample in"""


@pytest.mark.parametrize("has_task", [False, True])
def test_end_waits_for_a_spare_host_only_if_it_has_a_task(lab, user, has_task):
    host = lab.add("gpu")
    user.write("train.py", (user.project / "train.py").read_text().replace("\n    for sample in", LAGGING_SPARE_HOST))
    user.hold()
    flags = ["--on", "gpu", *PYTHON, "--env", "HAS_TASK", "--when-done", "touch done"]
    command = user.run(*flags, *TRAIN, HAS_TASK=str(has_task))
    command.wait_for("gpu: has joined", "trained 2")
    user.let_go(None)
    if has_task:
        command.wait_until((user.project / "out" / "result.json").exists)
        time.sleep(3)
        user.let_go("gpu")

    output = command.finish()
    assert ("gpu: stopped" in output) != has_task and ("gpu: needn't load" in output) != has_task
    assert (host.home / "done").exists() and not lab.find_leftovers()


HANGING_HOST = """
    if session.node.startswith("gpu"):
        time.sleep(600)
    for sample in"""


def test_end_does_not_wait_for_a_host_that_has_joined_and_never_trains(lab, user):
    lab.add("gpu")
    user.write("train.py", (user.project / "train.py").read_text().replace("\n    for sample in", HANGING_HOST))
    user.hold()
    command = user.run("--on", "gpu", *PYTHON, *TRAIN)
    command.wait_for("gpu: has joined", "trained 2")
    user.let_go(None)

    assert "All 100 steps are merged" in command.finish() and not lab.find_leftovers()


def test_host_that_was_left_out_is_named_at_the_end(lab, user):
    lab.add("gpu")
    user.hold()
    command = user.run("--on", "gpu", "--python", f"{sys.prefix}/missing", *TRAIN)
    command.wait_until(lambda: "gpu: left out." in command.output)
    user.let_go(None)
    assert "gpu: was left out." in " ".join(command.finish().splitlines()[-3:])


def test_launcher_without_a_working_host_fails(lab, user):
    lab.add("gpu")
    output = user.run("--on", "gpu", "--python", f"{sys.prefix}/missing", "--no-local", *TRAIN).finish(1)
    assert "gpu: left out. The Python of --python doesn't run" in output and "No host has delivered" in output
