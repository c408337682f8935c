"""Hosts with OpenSSH's real server, for tests and benchmarks. Each login starts one, so no port opens.

With root's rights, a host has its own network, mounts and processes. It then sees neither the other hosts' homes, nor
the project, nor this library's source.
"""

import contextlib
import functools
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[3]
SSHD = shutil.which("sshd", path="/usr/sbin:/usr/bin:/sbin") if sys.platform == "linux" else None
MARK = "HOST_OF_TEST"
UNSHARE = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
TOOLS = ("sh", "bash", "env", "sleep", "touch", "cat", "uname")


@functools.cache
def can_isolate() -> bool:
    if os.getuid() or not shutil.which("unshare") or not shutil.which("nsenter"):
        return False
    return subprocess.run([*UNSHARE, "--net", "true"], capture_output=True, check=False).returncode == 0


def write_program(path: Path, text: str) -> None:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def find_processes(mark: Path) -> list[int]:
    """The processes that were started with this value of MARK."""
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            if os.fsencode(f"{MARK}={mark}") in path.read_bytes().split(b"\0"):
                found.append(int(path.parent.name))
    return found


def kill_all(processes: list[int], number: int = signal.SIGKILL) -> None:
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, number)


class LabHost:
    """Has an empty ``home``, and only Python and a few ``tools``. A ``wire`` has bits per second and a round trip."""

    def __init__(
        self,
        folder: Path,
        wire: tuple[float, float] | None = None,
        home: Path | None = None,
        is_isolated: bool = True,
        has_network: bool = False,
    ) -> None:
        self.folder, self.home, self.tools = folder, home or folder / "home", folder / "bin"
        self._wire, self._has_network = wire, has_network
        self._is_isolated = is_isolated and can_isolate()
        self._init: subprocess.Popen[bytes] | None = None
        self.enter: list[str] = []
        self.tools.mkdir(parents=True)
        self.home.mkdir(exist_ok=True)
        (self.tools / "python3").symlink_to(os.path.realpath(sys.executable))
        for path in filter(None, map(shutil.which, TOOLS)):
            (self.tools / Path(path).name).symlink_to(path)
        for name in ("host_key", "key.pub"):
            shutil.copy(folder.parent / name, folder)
        self.configure()
        self.boot()

    def configure(self, *lines: str, **variables: str) -> None:
        """Set further options of the server, and variables of a login."""
        usual = {"HOME": self.home, "PATH": self.tools, MARK: self.folder, "OMP_NUM_THREADS": 1}
        offline = {} if self._has_network else {"UV_OFFLINE": 1, "PIP_NO_INDEX": 1, "HF_HUB_OFFLINE": 1}
        options = [
            *lines,
            f"HostKey {self.folder}/host_key",
            f"AuthorizedKeysFile {self.folder}/key.pub",
            "StrictModes no\nUsePAM no\nLogLevel QUIET\nSubsystem sftp internal-sftp",
            "SetEnv " + " ".join(f'"{name}={value}"' for name, value in {**usual, **offline, **variables}.items()),
        ]
        (self.folder / "sshd_config").write_text("\n".join(options) + "\n")

    def boot(self) -> None:
        if self._is_isolated:
            self._isolate()
        self.plug_in()

    def plug_in(self) -> None:
        """Accept logins."""
        wire = [sys.executable, "-S", Path(__file__).with_name("wire.py"), *self._wire] if self._wire else []
        words = shlex.join(map(str, [*wire, *self.enter, SSHD, "-i", "-f", self.folder / "sshd_config"]))
        write_program(self.folder / "next", f"exec {words}")
        (self.folder / "next").replace(self.folder / "connect")

    def unplug(self) -> None:
        """Cut all connections, and refuse new ones."""
        write_program(self.folder / "next", "echo 'Connection refused' >&2")
        (self.folder / "next").replace(self.folder / "connect")
        self.cut()

    def cut(self, number: int = signal.SIGKILL) -> None:
        """End the clients of this host's connections. With SIGSTOP, they fall silent instead."""
        kill_all(find_processes(self.folder / "client"), number)

    def kill(self) -> None:
        """Like a power cut."""
        self.unplug()
        kill_all(self.processes)
        if self._init is not None:
            self._init.kill()
            self._init.communicate()
            self._init = None

    @property
    def processes(self) -> list[int]:
        return find_processes(self.folder)

    def _isolate(self) -> None:
        needed = (ROOT, Path(sys.prefix), Path(sys.base_prefix))
        hidden = [self.folder.parent, ROOT / "core", *ROOT.glob("gradientmail_*")]
        hidden += [] if any(one.is_relative_to("/tmp") for one in needed) else [Path("/tmp")]
        folder, home = shlex.quote(str(self.folder)), shlex.quote(str(self.home))
        script = [
            f"exec 3<{folder} 4<{home}",
            *(f"mount -t tmpfs none {shlex.quote(str(one))}" for one in hidden),
            f"mkdir -p {folder} {home}",
            f"mount -c --bind /proc/self/fd/3 {folder}",
            f"mount -c --bind /proc/self/fd/4 {home}",
            "echo; cat; true",  # the shell waits, and collects the orphans meanwhile
        ]
        network = [] if self._has_network else ["--net"]
        words = [*UNSHARE, *network, "sh", "-ec", "\n".join(script)]
        self._init = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._init.stdout and self._init.stdout.readline(), "the host's mounts have failed"
        self.enter = ["nsenter", f"--target={self._init.pid}", "--mount", *network]
        self.enter.append(f"--pid=/proc/{self._init.pid}/ns/pid_for_children")


class Lab:
    """With ``path`` as the PATH, ssh and scp know the hosts below ``folder``, and can reach no others."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.hosts: dict[str, LabHost] = {}
        (folder / "bin").mkdir(parents=True)
        if os.getuid() == 0:
            Path("/run/sshd").mkdir(0o755, exist_ok=True)
        for name in ("key", "host_key"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name], check=True)
        (folder / "known_hosts").write_text(f"*,!stranger {(folder / 'host_key.pub').read_text()}")
        options = [
            f"ProxyCommand {folder}/%h/connect",
            f"IdentityFile {folder}/key",
            f"UserKnownHostsFile {folder}/known_hosts",
            "GlobalKnownHostsFile /dev/null\nIdentityAgent none\nUpdateHostKeys no\nKexAlgorithms curve25519-sha256",
        ]
        (folder / "config").write_text("\n".join(options) + "\n")
        mark = f'for word; do [ -f "{folder}/$word/connect" ] && export {MARK}="{folder}/$word/client"; done'
        for name in ("ssh", "scp"):
            program = shutil.which(name, path=os.defpath)
            write_program(folder / "bin" / name, f'{mark}\nexec {program} -F {folder}/config "$@"')
        self.path = os.pathsep.join([str(folder / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]])

    def add(self, name: str, **options: Any) -> LabHost:
        self.hosts[name] = LabHost(self.folder / name, **options)
        return self.hosts[name]

    def find_leftovers(self, seconds: float = 20) -> list[str]:
        """Wait until all processes of the hosts and of this computer have ended. Return those that haven't."""
        marks = [self.folder, *(self.folder / name / end for name in self.hosts for end in ("", "client"))]
        deadline = time.monotonic() + seconds
        while (left := [one for mark in marks for one in find_processes(mark)]) and time.monotonic() < deadline:
            time.sleep(0.1)
        return [Path(f"/proc/{one}/cmdline").read_text() for one in left]


@contextlib.contextmanager
def open_lab(folder: Path) -> Iterator[Lab]:
    lab = Lab(folder)
    try:
        yield lab
    finally:
        kill_all(find_processes(folder))
        for host in lab.hosts.values():
            host.kill()
