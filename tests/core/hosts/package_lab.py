"""A user's environment and a host that installs it with the real uv, in one process and without ssh."""

import base64
import hashlib
import json
import os
import platform
import subprocess
import sys
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

import pytest

from gradientmail_core.hosts.agent.installing.environment import Environment
from gradientmail_core.hosts.agent.installing.environment_calls import EnvironmentCalls
from gradientmail_core.hosts.agent.tools import Tools
from gradientmail_core.hosts.installation import Installation
from gradientmail_core.hosts.installing.local_packages import PackageSupply
from gradientmail_core.hosts.options.settings import MachineSettings, Settings
from gradientmail_core.ssh.link import Message
from tests.core.hosts.test_environment import UV


def describe_files(name, files, version="1", is_pure=True, needs=()):
    about = f"{name.replace('-', '_')}-{version}.dist-info"
    metadata = [f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}", *(f"Requires-Dist: {one}" for one in needs)]
    tag = "py3-none-any" if is_pure else "py3-none-compiled"
    files = files | {f"{about}/METADATA": "\n".join(metadata), f"{about}/WHEEL": f"Wheel-Version: 1.0\nTag: {tag}\n"}
    digests = {path: base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()) for path, text in files.items()}
    record = [f"{path},sha256={digests[path].decode().rstrip('=')},{len(text)}\n" for path, text in files.items()]
    return files | {f"{about}/RECORD": "".join(record) + f"{about}/RECORD,,\n"}


def write_installed(site, name, files, installer="pip", **facts):
    """Install a package by hand, long ago."""
    for path, text in describe_files(name, files, **facts).items():
        (site / path).parent.mkdir(parents=True, exist_ok=True)
        (site / path).write_text(text)
        os.utime(site / path, (1e9, 1e9))
    (site / path).with_name("INSTALLER").write_text(installer)


def write_release(folder, name, files, version="1", needs=()):
    folder.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(folder / f"{name.replace('-', '_')}-{version}-py3-none-any.whl", "w") as wheel:
        for path, text in describe_files(name, files, version, needs=needs).items():
            wheel.writestr(path, text)


class PackageLab:
    """``site`` has the user's packages, and ``source`` the host's wheels. It stands for the link, too."""

    def __init__(self, folder, source, threads):
        self.folder, self.source, self.host, self._threads = folder, source, folder / "host", threads
        self.host.mkdir()
        (source / "uv").symlink_to(UV)
        self.site = self._make_environment("own")

    def _make_environment(self, name):
        subprocess.run([UV, "venv", "-q", "--no-cache", "-p", sys.executable, self.folder / name], check=True)
        return next(self.folder.glob(f"{name}/lib/*/site-packages"))

    def make_given(self):
        return self._make_environment("given")

    def add(self, name, files, is_released=True, **facts):
        write_installed(self.site, name, files, **facts)
        if is_released:
            write_release(self.source, name, files, facts.get("version", "1"), facts.get("needs", ()))

    def start(self, machine=None, **options):
        """Prepare the host. Afterwards, ``said`` has the terminal's lines except progress, and ``calls`` the calls."""
        self.said, self.calls = "", []
        self.environment = Environment(self.host, self.host, options.get("python"), Tools())
        self._handler = EnvironmentCalls(self.environment, threading.Lock())
        settings = Settings([str(self.folder / "own/bin/python")], {}, MachineSettings(**options))
        supplies = SimpleNamespace(packages=PackageSupply(settings, None), store=SimpleNamespace(extra=""))
        system = {"sys_platform": sys.platform, "platform_machine": machine or platform.machine()}
        lines = SimpleNamespace(say=self._say, show_progress=lambda text: None)
        installation = Installation(
            supplies, SimpleNamespace(settings=settings.machine), self, {"platform": system}, lines
        )
        installation.finish()
        return installation

    def run(self, source):
        """Return the output of a program on the host."""
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "cwd": self.host, "text": True}
        return subprocess.run(["python", "-c", source], env=self.environment.activate([]), **options).stdout.strip()

    def _say(self, text):
        self.said += "" if text.startswith("installing") else f"{text}\n"

    def call(self, message):
        arguments = json.loads(json.dumps(message.head)) | ({"body": message.body} if message.body else {})
        self.calls.append(arguments.pop("do"))
        method = getattr(self._handler, f"do_{self.calls[-1]}")
        reply = self._threads.submit(lambda: method(**arguments) or Message({}))
        if self.calls[-1] != "install":  # only that runs beside others
            wait([reply])
        return reply

    def ask(self, do, body=b"", **arguments):
        return self.call(Message({"do": do, **arguments}, body)).result()


@pytest.fixture
def package_lab(tmp_path, offline):
    with ThreadPoolExecutor(2) as threads:
        yield PackageLab(tmp_path, offline, threads)
