"""Notices that this machine will be taken away soon.

The large clouds announce it at an address that only the machine itself can reach. On their spot machines, a thread asks
there every few seconds. The firmware tells without any request whether a machine belongs to such a cloud. A notice can
also be a file, or a call of :func:`announce_preemption`.

A notice has the effect of a SIGTERM that comes just in time. So it works with every trainer, and with handlers of the
program's own.
"""

import json
import logging
import os
import signal
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final, Protocol

from gradientmail_core.membership.lost_objects import MIN_FAILED_READS
from gradientmail_core.session.runtime.signals.sigterm import GRACE_VARIABLE, TERMINATION, send_sigterm
from gradientmail_core.utils.limits import check_limit
from gradientmail_core.utils.notebooks import is_notebook
from gradientmail_core.utils.units import parse_seconds
from gradientmail_core.utils.user_text import read_saved_text, read_variable

METADATA_HOST: Final = "169.254.169.254"
FIRMWARE: Final = Path("/sys/class/dmi/id")
FILE_VARIABLE: Final = "GRADIENTMAIL_PREEMPTION_FILE"
POLL_SECONDS: Final = 5.0
"""The interval that Amazon advises. A request that takes longer has failed, because the next one is due."""
AZURE_START_SECONDS: Final = 150.0
"""The first request for events switches the service on, which may take two minutes."""
NOTICE_SECONDS: Final = 30.0
"""The time between a notice and the machine's end that Google and Azure promise."""

_FAULTS: Final = (OSError, ValueError, KeyError, TypeError)

logger = logging.getLogger("gradientmail")


class Source(Protocol):
    """A place where the notice appears that this machine will be taken away: a file, or a cloud's metadata service."""

    def is_expected(self) -> bool:
        """Return whether this machine may be taken away at all, as a spot machine may. It is asked once."""
        ...

    def seconds_left(self) -> float | None:
        """Return the seconds until the machine is taken away; None if there is no notice."""
        ...


class File:
    """A file that appears when the machine is about to be taken away. It may contain the seconds that are left."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def is_expected(self) -> bool:
        """Return True: a user who names a notice file expects the machine to be taken away."""
        return True

    def seconds_left(self) -> float | None:
        """Return the seconds in the notice file, or the grace period if it has no valid time; None without the file."""
        try:
            return parse_seconds(read_saved_text(self._path), allow_zero=True)
        except OSError:
            return None
        except ValueError:
            return TERMINATION.grace


class Metadata:
    """Base class for reading a cloud's metadata service, the HTTP address at which a machine learns about itself."""

    def __init__(self, host: str = METADATA_HOST) -> None:
        self._host = host

    def _request(
        self, path: str, headers: Mapping[str, str], method: str = "GET", seconds: float | None = None
    ) -> str | None:
        """Make an HTTP request to the metadata service, and return the body of its answer; None for status 404.

        Args:
            seconds: The timeout, by default ``POLL_SECONDS``.

        Raises:
            OSError: If the service doesn't answer, or answers with another status than 200 or 404.
        """
        connection = HTTPConnection(self._host, timeout=seconds or POLL_SECONDS)
        try:
            connection.request(method, path, headers=dict(headers))
            response = connection.getresponse()
            body = response.read(2**16).decode("utf-8", "replace")
            if response.status == 404:
                return None
            if response.status != 200:
                raise OSError(f"{path} answered with status {response.status}")
            return body
        except HTTPException as problem:
            raise OSError(f"{path} gave no valid answer") from problem
        finally:
            connection.close()


class Amazon(Metadata):
    """Reads spot interruption notices from the metadata service of EC2, which gives two minutes of notice."""

    _asks_for_token = True

    def is_expected(self) -> bool:
        """Ask EC2 whether this machine is a spot instance."""
        return self._read("instance-life-cycle") == "spot"

    def seconds_left(self) -> float | None:
        """Return the seconds until the interruption that EC2 has announced; None if there is no notice."""
        notice = self._read("spot/instance-action")
        return None if notice is None else _seconds_until(datetime.fromisoformat(json.loads(notice)["time"]))

    def _read(self, name: str) -> str | None:
        """Return an entry of EC2's instance metadata; None if it doesn't exist.

        This first asks for a session token, unless the previous read has worked without getting one.
        """
        headers = {}
        if self._asks_for_token:
            with suppress(OSError):  # with a hop limit of 1, no token reaches a container, but it may be optional
                token = self._request("/latest/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "60"}, "PUT")
                headers["X-aws-ec2-metadata-token"] = token or ""
        self._asks_for_token = True  # in case that the request fails
        answer = self._request(f"/latest/meta-data/{name}", headers)
        self._asks_for_token = bool(headers)
        return answer


class Google(Metadata):
    """Reads preemption notices from the metadata service of Compute Engine, which gives 30 seconds of notice."""

    _was_safe_at: float | None = None

    def is_expected(self) -> bool:
        """Ask Compute Engine whether this machine is preemptible."""
        return self._read("scheduling/preemptible") == "TRUE"

    def seconds_left(self) -> float | None:
        """Return the seconds until this machine is preempted; None if there is no notice.

        Google names no time. So this is 30 seconds, minus the time since the last check without a notice (at most 10).
        """
        asked_at = time.monotonic()
        if self._read("preempted") != "TRUE":
            self._was_safe_at = asked_at
            return None
        # The notice may have come right after the last request.
        notice_age = 0.0 if self._was_safe_at is None else time.monotonic() - self._was_safe_at
        return NOTICE_SECONDS - min(notice_age, 2 * POLL_SECONDS)

    def _read(self, name: str) -> str:
        """Return an entry of Compute Engine's instance metadata; empty if it doesn't exist."""
        return (self._request(f"/computeMetadata/v1/instance/{name}", {"Metadata-Flavor": "Google"}) or "").strip()


class Azure(Metadata):
    """Reads eviction notices from the metadata service of Azure, which gives at least 30 seconds of notice."""

    # The first request for events may take two minutes, so other machines must not ask.

    _name = ""
    _has_events = False

    def is_expected(self) -> bool:
        """Ask Azure whether this is a spot machine, and remember the machine's name to recognize its events."""
        machine = self._read("instance/compute?api-version=2021-02-01&format=json")
        self._name = machine.get("name", "")
        return bool(machine.get("priority") == "Spot")

    def seconds_left(self) -> float | None:
        """Return the seconds until Azure's scheduled eviction of this machine; None if there is no such event."""
        answer = self._read("scheduledevents?api-version=2020-07-01", None if self._has_events else AZURE_START_SECONDS)
        self._has_events = True
        for event in answer.get("Events", ()):
            if event["EventType"] == "Preempt" and self._name in event["Resources"]:
                begins = event.get("NotBefore")
                return _seconds_until(parsedate_to_datetime(begins)) if begins else NOTICE_SECONDS
        return None

    def _read(self, path: str, seconds: float | None = None) -> dict[str, Any]:
        """Return the JSON object at a path of Azure's metadata service, or an empty one. ``seconds`` is the timeout."""
        answer = json.loads(self._request(f"/metadata/{path}", {"Metadata": "true"}, seconds=seconds) or "{}")
        return answer if isinstance(answer, dict) else {}


def _seconds_until(moment: datetime) -> float:
    """Return the seconds from now until ``moment``, which is taken as UTC if it has no time zone."""
    moment = moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)
    return (moment - datetime.now(UTC)).total_seconds()


def find_source(environment: Mapping[str, str], firmware: Path = FIRMWARE) -> Source | None:
    """Return the place where a preemption notice for this machine would appear; None if it gets no notices.

    This is the file in ``GRADIENTMAIL_PREEMPTION_FILE``, or else the metadata service of the cloud that the machine's
    ``firmware`` names.
    """
    if path := read_variable(FILE_VARIABLE, environment):
        return File(Path(path))
    firmware_text = " ".join(read_firmware(firmware / name) for name in ("sys_vendor", "product_name", "bios_vendor"))
    for vendor, source_class in (("Amazon", Amazon), ("Google", Google), ("Microsoft", Azure)):
        if vendor in firmware_text:
            return source_class()
    return None


def read_firmware(path: Path) -> str:
    """Return the text of one of the firmware's files; empty if it can't be read."""
    try:
        return path.read_text("utf-8", "replace").strip()
    except OSError:
        return ""


class Watcher:
    """Polls on a background thread for the notice that this machine will be taken away.

    There is one instance, ``WATCHER``. The first session of the process starts it.
    """

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self.expects_preemption = False
        """Whether this machine may be taken away, as far as known."""

    def start(self) -> None:
        """Start the polling thread, unless it exists, this is a notebook, or this machine gets no notices.

        If ``GRADIENTMAIL_GRACE`` is set, the machine counts as one that may be taken away.
        """
        self.expects_preemption |= GRACE_VARIABLE in os.environ
        if self._thread is not None or is_notebook():
            return
        source = find_source(os.environ)
        if source is not None:
            self._thread = threading.Thread(target=self.watch, args=(source,), name="gradientmail-notice", daemon=True)
            self._thread.start()

    def watch(self, source: Source, poll_seconds: float = POLL_SECONDS) -> None:
        """Poll ``source`` until it has a notice, and pass that to :func:`announce_preemption`.

        Returns early if the machine isn't one that may be taken away. Otherwise it never gives up, even after errors.
        """
        if not _ask_if_expected(source, poll_seconds):
            return
        self.expects_preemption = True
        failures = 0
        while True:
            try:
                seconds = source.seconds_left()
                failures = 0
            except _FAULTS as problem:
                seconds = None
                failures += 1
                if failures == MIN_FAILED_READS:
                    logger.warning("The cloud doesn't say whether this spot machine will be taken away: %s", problem)
            if seconds is not None:
                return announce_preemption(seconds)
            time.sleep(poll_seconds)


def _ask_if_expected(source: Source, poll_seconds: float) -> bool:
    """Ask ``source`` whether this machine may be taken away, with a few retries. Return False if all of them fail."""
    for _ in range(MIN_FAILED_READS):
        try:
            return source.is_expected()
        except _FAULTS as problem:
            logger.debug("Can't ask whether this machine will be taken away: %s", problem)
            time.sleep(poll_seconds)
    if isinstance(source, Amazon):  # the firmware of the other two is also that of laptops
        logger.warning(
            "EC2's metadata service doesn't answer, so this node would miss a spot notice. In a container, use "
            "--network host, or set the instance's metadata hop limit to 2."
        )
    return False


WATCHER = Watcher()
"""The watcher of this process."""


def announce_preemption(seconds: float) -> None:
    """Tell this process's sessions that it will be killed soon, so that they leave their runs in time.

    Call it on any thread if your program learns this by itself. Training continues until the time that is left is just
    enough. Then this acts like a SIGTERM.

    Args:
        seconds: The time until the process is killed.
    """
    seconds = check_limit("the time until the preemption", seconds)
    delay = max(seconds - TERMINATION.estimate_seconds(), 0.0)
    TERMINATION.announce(seconds, delay)
    timer = threading.Timer(delay, _send_sigterm_if_handled)
    timer.daemon = True
    timer.start()


def _send_sigterm_if_handled() -> None:
    """Send SIGTERM to the main thread, but only if a Python handler is installed for it."""
    if signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, signal.SIG_IGN, None):
        send_sigterm()
