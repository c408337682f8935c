"""Machines on one switch, as network namespaces whose links ``tc`` limits. Needs Linux and root's rights.

The namespaces have no names, and no link to this computer's interfaces. Each lasts as long as a process that waits for
the end of its input. So the kernel removes them, with the bridge and the veth pairs, however the benchmark ends.
"""

import contextlib
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

INTERFACE: Final = "eth0"
BURST_SECONDS: Final = 0.002
"""A link may send this much at once after a pause. With less, late timers keep it below its rate."""
QUEUE_SECONDS: Final = 0.05
PACKET_BYTES: Final = 1514


@dataclass(frozen=True, slots=True)
class Namespace:
    """A network namespace, known by the process that holds it."""

    holder: int

    @property
    def enter(self) -> list[str]:
        """The words that make a command run inside."""
        return ["nsenter", f"--net=/proc/{self.holder}/ns/net"]

    def run(self, command: str) -> None:
        subprocess.run([*self.enter, *command.split()], check=True)

    def count_sent_bytes(self) -> int:
        lines = Path(f"/proc/{self.holder}/net/dev").read_text(encoding="ascii").splitlines()
        counts = next(line.partition(":")[2] for line in lines if line.strip().startswith(f"{INTERFACE}:"))
        return int(counts.split()[8])


@dataclass(frozen=True, slots=True)
class Network:
    """The ``machines``, each with a link to a bridge in the namespace ``switch``."""

    switch: Namespace
    machines: Sequence[Namespace]

    def limit(self, bits_per_second: float) -> None:
        """Limit each machine's link, in each direction."""
        burst = max(round(BURST_SECONDS * bits_per_second / 8), 2 * PACKET_BYTES)
        queue = max(round(QUEUE_SECONDS * bits_per_second / 8), 64 * PACKET_BYTES)
        bucket = f"root tbf rate {round(bits_per_second)}bit burst {burst} limit {queue}"
        for number, machine in enumerate(self.machines):
            machine.run(f"tc qdisc replace dev {INTERFACE} {bucket}")
            self.switch.run(f"tc qdisc replace dev port{number} {bucket}")

    def count_sent_bytes(self) -> int:
        return sum(machine.count_sent_bytes() for machine in self.machines)


def get_address(machine: int) -> str:
    return f"192.0.2.{machine + 1}"  # a range that no real network uses


@contextlib.contextmanager
def open_network(size: int) -> Iterator[Network]:
    """Connect ``size`` machines, whose links have no limit yet."""
    with contextlib.ExitStack() as stack:
        switch, *machines = (stack.enter_context(_open_namespace()) for _ in range(1 + size))
        switch.run("ip link add bridge0 up type bridge")
        for number, machine in enumerate(machines):
            switch.run(f"ip link add port{number} type veth peer name {INTERFACE} netns {machine.holder}")
            switch.run(f"ip link set port{number} master bridge0 up")
            machine.run(f"ip address add {get_address(number)}/24 dev {INTERFACE}")
            machine.run(f"ip link set {INTERFACE} up")
            machine.run("ip link set lo up")
        yield Network(switch, machines)


@contextlib.contextmanager
def _open_namespace() -> Iterator[Namespace]:
    words = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        # Until it has answered, the process may still be in this computer's own namespace.
        if not holder.stdout or not holder.stdout.readline():
            raise PermissionError("No network namespace could be made. Run the benchmark as root, on Linux.")
        yield Namespace(holder.pid)
