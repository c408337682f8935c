"""Stores a script's small state in its run, such as the best score so far, so that a late machine can continue.

Each object is created once and never changed::

    job/state/{topic}/{step:010d}       values by name, as JSON
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

from gradientmail_core.adapters.plain_values import decode_value, encode_value
from gradientmail_core.events import logger
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.session.driver.session_job import OnLeader, SessionJob
from gradientmail_core.utils.limits import MAX_WHOLE

T = TypeVar("T")
STATE: Final = f"{JOB}state/"
MAX_STATE_BYTES: Final = 256 << 10
"""The size limit of one stored state: about ten thousand numbers.

The training waits for the upload, which takes 40 ms at 50 Mbit/s.
"""


@dataclass(frozen=True, slots=True)
class Kept:
    """A stored state: the ``values`` by name that a script had after the job's ``step``."""

    step: int
    values: dict[str, Any]


def state_key(topic: str, step: int) -> str:
    """Return the mailbox key of a topic's values after ``step``."""
    return f"{STATE}{topic}/{step:010d}"


class KeptState:
    """Stores and loads a script's small values in the run, by topic (such as ``"callbacks"``) and step.

    The training thread calls it. Only rank 0 reaches the mailbox and shares its answers, so all processes of a node
    must call the methods in the same order.
    """

    def __init__(self, on_leader: OnLeader) -> None:
        self._on_leader = on_leader
        self._left_out: set[str] = set()

    def agree(self, topic: str, step: int, values: Mapping[str, object]) -> dict[str, Any]:
        """Store ``values`` for this ``step``, unless another machine has stored its own first.

        A value that is too large or not plain data is left out, with a warning.

        Returns:
            The first machine's values that differ from the given ones, by name. Empty if this machine was first.
        """
        encoded = self._encode(values)
        create = partial(_create, state_key(topic, step), json.dumps(encoded))
        stored = json.loads(self._on_leader(lambda job: job.ask(create)))
        differing = [
            name for name in encoded if name in stored and json.dumps(stored[name]) != json.dumps(encoded[name])
        ]
        return {name: decode_value(stored[name]) for name in differing}

    def leave(self, job: SessionJob, topic: str, step: int, values: Mapping[str, object], seconds: float) -> None:
        """Store ``values`` while the node leaves its run, and give up after ``seconds``. Only rank 0 calls this."""
        job.ask_briefly(partial(_create, state_key(topic, step), json.dumps(self._encode(values))), seconds)

    def load(self, topic: str, until: int = MAX_WHOLE) -> Kept | None:
        """Return the topic's newest stored state whose step is at most ``until``, or None if there is none."""
        found = self._on_leader(lambda job: job.ask(partial(_read_newest, topic, until)))
        return None if found is None else Kept(found[0], _decode(found[1]))

    def ask_leader(self, find: Callable[[], T]) -> T:
        """Call ``find`` on rank 0 only, and return its result on all processes."""
        return self._on_leader(lambda _: find())

    def _encode(self, values: Mapping[str, object]) -> dict[str, object]:
        """Encode the values for JSON.

        Leave out those that aren't plain data, and then the largest until the rest fits.
        """
        encoded = {}
        for name, value in values.items():
            try:
                encoded[name] = encode_value(value)
            except (ValueError, RecursionError) as error:
                self.leave_out(name, str(error))
        while len(json.dumps(encoded)) > MAX_STATE_BYTES:
            largest = max(encoded, key=lambda name: len(json.dumps(encoded[name])))
            del encoded[largest]
            self.leave_out(largest, f"the state would need more than {MAX_STATE_BYTES >> 10} KiB")
        return encoded

    def find_storable(self, values: Mapping[str, object]) -> list[str]:
        """Return the names of the ``values`` that :meth:`agree` would store, and warn once about each other one."""
        return list(self._encode(values))

    def leave_out(self, name: str, reason: str) -> None:
        """Warn that the value with this ``name`` isn't stored, unless the user was warned about it before."""
        if name not in self._left_out:
            self._left_out.add(name)
            logger.warning(
                "GradientMail: The run can't keep %s, because %s. A machine that joins later starts without it.",
                name,
                reason,
            )


def _decode(text: str) -> dict[str, Any]:
    """Parse a stored state into values by name. Raises :class:`ValueError` if it is malformed."""
    if not isinstance(encoded := json.loads(text), dict):
        raise ValueError("it isn't a JSON object")
    return {name: decode_value(value) for name, value in encoded.items()}


def _is_valid(key: str, body: bytes) -> bool:
    """Return whether a stored state can be parsed, and warn if it can't."""
    try:
        _decode(body.decode())
    except (ValueError, RecursionError):
        logger.warning("GradientMail: %s is damaged or too large, and is ignored.", key)
        return False
    return True


async def _create(key: str, text: str, host: Host) -> str:
    """Store ``text`` unless ``key`` exists. Return the earlier text if there is a valid one, else ``text``."""
    outcome = await create_once(host.mailbox, host.clock, key, text.encode(), MAX_STATE_BYTES)
    if isinstance(outcome, Created) or not _is_valid(key, outcome.body):
        return text
    return outcome.body.decode()


async def _read_newest(topic: str, until: int, host: Host) -> tuple[int, str] | None:
    """Return the step and the JSON text of the topic's newest valid state up to the step ``until``, or None."""
    folder = f"{STATE}{topic}/"
    names = [entry.key.removeprefix(folder) for entry in await list_all(host.mailbox, folder)]
    steps = [int(name) for name in names if re.fullmatch("[0-9]{10}", name) and int(name) <= until]
    for step in sorted(steps, reverse=True):
        key = state_key(topic, step)
        body = await bounded_get(host.mailbox, key, MAX_STATE_BYTES) or b""
        if _is_valid(key, body):
            return step, body.decode()
    return None
