"""A user with a project, who types commands."""

import itertools
import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

from tests.core.hosts.lab import MARK

PYTHON = ("--python", sys.prefix)
TRAIN = ("--", "python", "train.py")


class Command:
    def __init__(self, process, log):
        self.process, self._log = process, log

    @property
    def output(self):
        return self._log.read_text()

    def wait_until(self, is_reached, seconds=240):
        deadline = time.monotonic() + seconds
        while True:
            has_ended = self.process.poll() is not None
            if is_reached():
                return
            assert not has_ended and time.monotonic() < deadline, self.output[-6000:]
            time.sleep(0.05)

    def wait_for(self, *texts, count=1):
        self.wait_until(lambda: all(self.output.count(text) >= count for text in texts))

    def finish(self, code=0, seconds=240):
        self.wait_until(lambda: self.process.poll() is not None, seconds)
        assert self.process.returncode == code, self.output[-6000:]
        return self.output


class User:
    def __init__(self, lab):
        self.lab = lab
        self.project = lab.folder / "laptop" / "my 'pro$ject'"
        self._numbers = itertools.count()
        self.write("train.py", Path(__file__).with_name("toy_script.py").read_text())
        self.write("parts/data.py", "def count():\n    return int(open('data/count.txt').read())\n")
        self.write("data/count.txt", "60")
        self.write(".gitignore", "data\n")

    def write(self, name, text):
        (self.project / name).parent.mkdir(parents=True, exist_ok=True)
        (self.project / name).write_text(text)

    def run(self, *words, command="run", **variables):
        return self.start(sys.executable, "-m", "gradientmail_core.tools.cli.main", command, *words, **variables)

    def start(self, *words, **variables):
        """Start any command, in a process group of its own, as a shell does."""
        log = self.lab.folder / f"terminal-{next(self._numbers)}.log"
        environment = os.environ | {MARK: str(self.lab.folder), "GRADIENTMAIL_PREFER": "speed"} | variables
        with log.open("w") as output:
            process = subprocess.Popen(
                list(map(str, words)),
                cwd=self.project,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        return Command(process, log)

    def find_copy(self, name):
        """The project's folder on a host; here, for None."""
        if name is None:
            return self.project
        (slot,) = self.lab.hosts[name].home.glob(f".gradientmail/*/{name}")
        return Path(f"{slot}/files{self.project}")

    def read_result(self, name=None, file="result.json"):
        return json.loads((self.find_copy(name) / "out" / file).read_text())

    def hold(self):
        """Make the job so slow that it doesn't end by itself."""
        self.write("data/count.txt", "100")
        self.write("slow", "")

    def let_go(self, *names):
        for name in names:
            (self.find_copy(name) / "slow").unlink()

    def forget_run(self):
        for name in (".gradientmail", "out"):
            shutil.rmtree(self.project / name)
