"""A day of a real job, with real processes and an S3 server."""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.core.launcher.commands import make_environment
from tests.core.mailbox.servers import restartable_seaweedfs
from tests.tiny_pretrained import save_tiny_model

SCRIPT = Path(__file__).with_name("day_script.py")
ROWS = {"SFT": 80, "DPO": 240}
SHELL = "; ".join(f'$START "$0" {method} {rows}' for method, rows in ROWS.items())
TRIAL_PASSES = 4
"""One on the owner or the replacement each, and one in each of the two processes."""
TODAY, TOMORROW = "AAA+12", "BBB-12"
TWO_PROCESSES = "torchrun --nproc-per-node=2 --master-addr=127.0.0.1 --master-port=29631"


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_sft_and_dpo_from_a_checkpoint_with_unequal_machines_a_replacement_and_new_keys(tmp_path):
    machines, stack = {}, ExitStack()

    def accept_key(key):
        user = {"name": "user", "credentials": [{"accessKey": key, "secretKey": "test"}], "actions": ["Admin"]}
        (tmp_path / "users.json").write_text(json.dumps({"identities": [user]}))

    def hand_out_key(key):
        (tmp_path / "keys").write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=test\n")

    def start(name, *words, **variables):
        (tmp_path / name).mkdir(exist_ok=True)
        own = {key: value for key, value in make_environment().items() if not key.startswith("AWS_")}
        own |= {"AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "keys"), "AWS_EC2_METADATA_DISABLED": "true"}
        own |= {"START": sys.executable, "TZ": TODAY, "GLOO_SOCKET_IFNAME": "lo", **variables}
        with (tmp_path / name / "log").open("w") as log:
            options = {"cwd": tmp_path / name, "env": own, "stdout": log, "stderr": log, "start_new_session": True}
            machines[name] = process = subprocess.Popen([sys.executable, *words], **options)
        stack.callback(end, process)
        return process

    def end(process):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
        process.wait()

    def read(name, file="log"):
        return path.read_text() if (path := tmp_path / name / file).exists() else ""

    def wait_until(is_reached):
        while not is_reached():
            for name, process in machines.items():
                assert process.poll() is None, read(name)[-3000:]
            time.sleep(0.2)

    save_tiny_model(tmp_path / "model")
    (tmp_path / "slow").touch()
    accept_key("FIRSTKEY")
    hand_out_key("FIRSTKEY")
    with restartable_seaweedfs(flags=[f"-s3.config={tmp_path / 'users.json'}"]) as store, stack:
        command = ["-m", "gradientmail_core.tools.cli.main", "run", store.server.url("day"), "--min-nodes=2"]
        command += ["--prefer=speed", "--", "sh", "-ec", SHELL, SCRIPT]
        assert start("owner", SCRIPT, "SFT", str(ROWS["SFT"]), CRASH_AT="10").wait() == 0, read("owner")
        start("owner", *command)
        wait_until(lambda: "min_nodes" in read("owner"))
        start("double", *command, START=TWO_PROCESSES)
        wait_until(lambda: all(read(name, "DPO.txt").count("\n") >= 6 for name in machines))
        end(machines.pop("owner"))
        start("replacement", *command, TZ=TOMORROW)
        wait_until(lambda: read("replacement", "DPO.txt"))
        accept_key("SECONDKEY")
        store.kill()  # after SIGHUP, some versions still accept the old key
        store.start()
        wait_until(lambda: all("InvalidAccessKeyId" in read(name) for name in machines))
        hand_out_key("SECONDKEY")
        (tmp_path / "slow").unlink()
        for name, process in machines.items():
            assert process.wait() == 0, read(name)[-3000:]

    assert read("double", "SFT.txt") and not read("replacement", "SFT.txt")
    for method, rows in ROWS.items():
        counts = Counter(number for name in ("owner", *machines) for number in read(name, f"{method}.txt").split())
        # The script also notes the samples of each machine's trial step. With batches of one, that is the first row.
        assert 1 <= counts.pop("0") <= 1 + TRIAL_PASSES
        assert counts == dict.fromkeys(map(str, range(1, rows)), 1)
        assert len({(tmp_path / name / method / "model.safetensors").read_bytes() for name in machines}) == 1
