"""Judges whether several machines were worth it for a job, and lets all nodes report the same verdict.

Each node measures other times, and sees another part of the job. So the first one that ends stores its verdict, and all
report that one, unless they have timed the whole job and it hasn't. It is created once, for each length that the job
has had::

    job/verdicts/{steps:010d}

Special cases (Failures):

* The speed-up in a job's closing lines is estimated from the machines' steps. It is too high if nodes or other programs
  on one computer slow each other down.
"""

import math
from dataclasses import dataclass
from typing import Annotated, Final

from msgspec import Meta

from gradientmail_core.algorithms.speed_up_estimate import LEAST_SPEED_UP
from gradientmail_core.errors import MailboxError
from gradientmail_core.events import count_of, format_duration
from gradientmail_core.mailbox.base import Mailbox, list_all
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.records import MAX_PARTICIPANTS, MAX_RECORD_BYTES
from gradientmail_core.protocol.strict_json import Count, InvalidField, Omissible, canonical_json, decode
from gradientmail_core.utils.clock import Clock, DeadlineExceeded

VERDICTS: Final = f"{JOB}verdicts/"
TIMEOUT_SECONDS: Final = 5.0
"""The model is finished, so a store that is down mustn't keep the script from saving it."""
HEAD_START_SECONDS: Final = 1.0
"""A node that saw little of the job lets the others go first. Nodes end about a request apart."""
UNTIMED_SHARE: Final = 0.1
"""A node that has missed at most this fraction of the job speaks for all of it. Machines rarely start together."""
COSTLY_FOLLOWING: Final = 0.25
"""The fraction of a node's time in hooks for other nodes' steps from which the advice blames these hooks.

Two machines then lose over half of what the second one could add.
"""
COSTLY_START: Final = 0.25
"""The fraction of a command's time outside the training from which the advice blames that."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """An estimate of how much time several machines have saved on a job, for the summary at its end.

    Attributes:
        steps: The length of the job.
        equivalent_steps: The steps in which one machine would probably have reached the same loss.
        speed_up: How many times as fast the job ran as on its fastest machine alone.
        untimed_steps: The first steps of the job, which ``speed_up`` doesn't cover because the node joined later.
    """

    steps: Count
    equivalent_steps: Count
    speed_up: Annotated[float, Meta(ge=0, le=MAX_PARTICIPANTS)]
    untimed_steps: Omissible[Count] = 0

    def check(self) -> None:
        if self.equivalent_steps > self.steps or self.untimed_steps >= self.steps:
            raise InvalidField("it counts more steps than the job has")

    @property
    def key(self) -> str:
        """The mailbox key under which the verdict for a job of this length is stored."""
        return f"{VERDICTS}{self.steps:010d}"

    @property
    def is_worth_it(self) -> bool:
        """Whether the machines have reached the loss clearly sooner than one machine would have."""
        return self.speed_up * self.equivalent_steps >= LEAST_SPEED_UP * self.steps

    @property
    def headline(self) -> str:
        """A sentence with the speed-up, without advice."""
        speed_up = math.floor(round(10 * self.speed_up, 3)) / 10  # rounding up would promise too much
        text = f"Together, the machines trained about {speed_up:.1f} times as fast as the fastest one"
        if self.untimed_steps:
            text += f" in the last {count_of(self.steps - self.untimed_steps, 'step')}"
        return text

    def __str__(self) -> str:
        return self.describe()

    def describe(self, following: float = 0.0, starting: float | None = None, seconds: float = 0.0) -> str:
        """Return the verdict as text for the user, with advice if the machines have saved little time.

        Args:
            following: The fraction of this node's time that went into hooks for the steps of other nodes.
            starting: The fraction of the command's time that went into its start; None if the speed-up leaves that out.
            seconds: With ``starting``, the time of the whole command.
        """
        text = self.headline
        if starting is not None and self.is_worth_it:
            return f"{text}, and ended about {format_duration(seconds * (self.speed_up - 1))} sooner"
        if starting is not None:
            text += ", counting the start"
        if self.is_worth_it or 2 * self.untimed_steps > self.steps:  # the end of a job says little about all of it
            return text
        if self.speed_up >= LEAST_SPEED_UP:
            text += f". But the loss is probably that of about {count_of(self.equivalent_steps, 'step')} alone"
        advice = "Unless one was late or lost, the job may be too short for its link: see `gradientmail plan --help`"
        if starting is not None and starting > COSTLY_START:
            advice = f"Starting and ending took {starting:.0%} of the time, so a longer job gains more"
        if following > COSTLY_FOLLOWING:
            advice = (
                "Each machine runs your callbacks and saves your checkpoints for the others' steps too, which took "
                f"{following:.0%} of this one's time. Make them quicker, or rarer"
            )
        effect = "were slower than it is alone" if self.speed_up < 1 else "saved little or no time"
        return f"{text}, so they {effect}. {advice}"


async def agree_on_verdict(mailbox: Mailbox, clock: Clock, own: Verdict, seen_steps: int) -> Verdict | None:
    """Store this node's verdict unless another node was first, and return the one to report.

    That is the stored one, unless only this node has timed the whole job. None if the store fails, is too slow, or has
    an invalid verdict.

    Args:
        seen_steps: How many of the job's steps the ``own`` verdict is based on. A node that saw few waits a moment, so
            that the others go first.
    """
    if own.untimed_steps or 2 * seen_steps < own.steps:
        await clock.sleep(HEAD_START_SECONDS)
    try:
        outcome = await clock.within(TIMEOUT_SECONDS, create_once(mailbox, clock, own.key, canonical_json(own)))
    except (DeadlineExceeded, MailboxError):
        return None
    body = canonical_json(own) if isinstance(outcome, Created) else outcome.body
    verdict = decode(body, Verdict, MAX_RECORD_BYTES, steps=own.steps)
    if not isinstance(verdict, Verdict):
        return None
    return own if verdict.untimed_steps and not own.untimed_steps else verdict


async def read_verdict(mailbox: Mailbox) -> Verdict | None:
    """Download the verdict on the job's greatest length so far; None if there is no valid one."""
    for entry in (await list_all(mailbox, VERDICTS))[-1:]:
        body = await bounded_get(mailbox, entry.key, MAX_RECORD_BYTES) or b""
        steps = entry.key.removeprefix(VERDICTS)
        verdict = decode(body, Verdict, MAX_RECORD_BYTES, steps=int(steps)) if steps.isdecimal() else None
        return verdict if isinstance(verdict, Verdict) else None
    return None
