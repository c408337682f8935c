"""Measures ssh:// and `run --on`, with OpenSSH's server on this machine, behind a process that slows its bytes down.

python -m benchmarks.hosts mailbox   # 100 MB against scp, and a small request against the round trip
python -m benchmarks.hosts start     # what a second start adds before the host's script runs
python -m benchmarks.hosts files     # the same with 100,000 files, and the longest silence of the terminal
python -m benchmarks.hosts timeline  # a second start, from the command to the first steps, and from the last to the end
python -m benchmarks.hosts job       # a job on two machines against one, by the clock
"""

import argparse
import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable
from pathlib import Path
from statistics import median

from benchmarks.hosts.many_files import measure_many_files
from benchmarks.hosts.timeline import measure_timeline
from gradientmail_core import open_mailbox
from tests.core.hosts.lab import Lab, open_lab

SLOW = (100e6, 0.02)
WIRES = {"100 Mbit/s, 20 ms": SLOW, "1 Gbit/s, 1 ms": (1e9, 0.001), "no limit": None}
RUN = [sys.executable, "-m", "gradientmail_core.tools.cli.main", "run"]
REPEATS = 5


def time_command(*words: object) -> float:
    started_at = time.monotonic()
    subprocess.run([str(word) for word in words], check=True)
    return time.monotonic() - started_at


async def time_request(request: Awaitable[object]) -> float:
    started_at = time.monotonic()
    await request
    return time.monotonic() - started_at


async def measure_mailbox(lab: Lab) -> None:
    """Print the speed of an ssh:// mailbox relative to scp, and the time of small requests, for each link.

    No time includes the login. For scp, the time of copying an empty file is subtracted.
    """
    body = os.urandom(100_000_000)
    Path("large").write_bytes(body)
    Path("empty").touch()
    for number, (label, wire) in enumerate(WIRES.items()):
        host = lab.add(name := f"host-{number}", wire=wire)
        mailbox = open_mailbox(f"ssh://{name}/~/run")
        await mailbox.put("small", b"1")
        ups = []
        downs = []
        for _ in range(REPEATS):
            login = time_command("scp", "-q", "empty", f"{name}:{host.home}")
            up = time_command("scp", "-q", "large", f"{name}:{host.home}") - login
            down = time_command("scp", "-q", f"{name}:{host.home}/large", "copy") - login
            ups.append(up / await time_request(mailbox.put("large", body)))
            downs.append(down / await time_request(mailbox.get("large")))
            await mailbox.delete("large")
            os.unlink("copy")
            os.unlink(host.home / "large")
        small = [await time_request(mailbox.get("small")) for _ in range(50)]
        creates = [await time_request(mailbox.create(f"new/{index}", b"1")) for index in range(50)]
        upload = asyncio.ensure_future(mailbox.put("large", body))
        beats = []
        while not upload.done():
            beats.append(await time_request(mailbox.put("small", b"1")))
        await mailbox.close()
        print(
            f"{label}: {median(ups):.2f} of scp up, {median(downs):.2f} down; get {1e3 * median(small):.1f} ms, "
            f"create {1e3 * median(creates):.1f} ms; a put beside an upload at most {1e3 * max(beats):.0f} ms"
        )


def measure_start(lab: Lab, flags: list[str]) -> None:
    """Print how long ``run --on`` takes until the host's command begins, in a first start and in later ones.

    The command only notes when it begins. The project has 2,000 files and 100 MB, and one file changes.
    """
    host = lab.add("gpu", wire=SLOW, has_network=not flags)
    for number in range(2000):
        Path(f"{number}.bin").write_bytes(os.urandom(50_000))
    delays = []
    for number in range(1 + REPEATS):
        Path("train.sh").write_text(f"touch ~/begun-{number}\n")
        started_at = time.time()
        subprocess.run(
            [*RUN, "--on=gpu", "--no-local", *flags, "--", "sh", "train.sh"], capture_output=True, check=False
        )
        delays.append((host.home / f"begun-{number}").stat().st_mtime - started_at)
    print(f"first start {delays[0]:.1f} s; later ones {median(delays[1:]):.1f} s, at most {max(delays[1:]):.1f} s")


def measure_job(lab: Lab, flags: list[str], steps: int, is_remote: bool) -> None:
    """Print the time of a job on two machines and on one.

    The clock runs from the command to its end, with the hosts' preparation and the saved model.

    Args:
        is_remote: Whether both machines are hosts. Otherwise, this computer is one of them.
    """
    names = ["one", "two"] if is_remote else ["one"]
    for name in names:
        lab.add(name, wire=SLOW, has_network=not flags)
    shutil.copy(Path(__file__).with_name("job.py"), ".")
    script = ["python", "job.py", steps, 4]
    shared = time_command(*RUN, "--on", ",".join(names), *flags, *["--no-local"] * is_remote, "--", *script)
    print(f"shared: {shared:.0f} s", flush=True)
    alone = time_command(*script)
    print(f"alone: {alone:.0f} s; two machines are {alone / shared:.2f} times as fast")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("mailbox", "start", "files", "timeline", "job"))
    parser.add_argument("--steps", type=int, help="default: 300 for job, 60 for timeline")
    parser.add_argument("--no-local", action="store_true", help="two hosts, instead of this computer and one")
    parser.add_argument("--install", action="store_true", help="hosts download this environment's packages")
    options = parser.parse_args()
    flags = [] if options.install else ["--python", sys.prefix]
    with tempfile.TemporaryDirectory() as folder, open_lab(Path(folder)) as lab:
        os.environ.update(PATH=lab.path, OMP_NUM_THREADS="1")
        os.mkdir(f"{folder}/project")
        os.chdir(f"{folder}/project")
        if options.what == "mailbox":
            asyncio.run(measure_mailbox(lab))
        elif options.what == "start":
            measure_start(lab, flags)
        elif options.what == "files":
            measure_many_files(lab, flags)
        elif options.what == "timeline":
            measure_timeline(lab, flags, options.steps or 60)
        else:
            measure_job(lab, flags, options.steps or 300, options.no_local)


if __name__ == "__main__":
    main()
