"""Looks after one host. Each host has a thread of its own, so that a faulty host can't hold up the others."""

import getpass
import hashlib
import os
import re
import secrets
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final

from gradientmail_core.errors import GradientMailError, MailboxDenied
from gradientmail_core.events import join_names
from gradientmail_core.hosts.agent.daemon import Caller
from gradientmail_core.hosts.agent.node_state import NodeState, is_machine_done, list_mailboxes
from gradientmail_core.hosts.agent.tools import quote_end
from gradientmail_core.hosts.files.leftovers import Leftovers, name_file
from gradientmail_core.hosts.files.model_copies import SavedHere
from gradientmail_core.hosts.files.project import FILES
from gradientmail_core.hosts.files.results import fetch_results
from gradientmail_core.hosts.named_mailboxes import NotNamedYet
from gradientmail_core.hosts.options.settings import MachineSettings, make_own_folder
from gradientmail_core.hosts.shipment import Shipment
from gradientmail_core.hosts.store import Access
from gradientmail_core.hosts.supplies import Recipient, Supplies
from gradientmail_core.hosts.terminal.lines import TO_REPLACE, TO_RETRY, Lines
from gradientmail_core.hosts.terminal.script_end import TRY_AGAIN
from gradientmail_core.script_hosts.lead import Lead
from gradientmail_core.ssh.address import parse_address
from gradientmail_core.ssh.connection import Connection
from gradientmail_core.ssh.failures import make_printable
from gradientmail_core.ssh.link import Link, LinkLost, Message
from gradientmail_core.utils.hidden_secrets import hide_secrets
from gradientmail_core.utils.launch_environment import OWN_FOLDER
from gradientmail_core.utils.number_formatting import format_bytes
from gradientmail_core.utils.polling import Polling
from gradientmail_core.utils.process_start import find_process_start

AGENT: Final = "gradientmail_core.hosts.agent.login"
POLL_SECONDS: Final = 0.25
AWAITED_POLL_SECONDS: Final = 0.05
"""The pause between two polls while the host's script waits for this computer, or this computer for its end."""
RECONNECTING: Final = Polling(share=0.5, floor=1.0)
LONGEST_PAUSE: Final = 15.0
"""The longest pause between two logins, in seconds. Firewalls commonly block an address after six in half a minute."""
RETURN_SECONDS: Final = 15.0
"""The time that a host gets to answer when nothing else is left to wait for: one failed login, and a further one."""
SHUTDOWN_SECONDS: Final = 30.0
"""A host that is still connected this many seconds after its script got SIGTERM isn't rebooting."""
FULL_DISK_BYTES: Final = 1 << 20
"""With less free space, a script's last words may be missing from its log."""


class Host:
    """Manages one remote machine from the user's computer: logs in, prepares it, starts the script, and polls it.

    The constructor starts a thread that does all this, and reconnects after each cut until :meth:`dismiss`. The
    launcher's main loop creates this object, reads its attributes, and calls its public methods.

    Args:
        name: The ssh address, as the user typed it.
        settings: The options for this host.
        supplies: The files, packages and settings to send.

    Attributes:
        states: The state of each of the host's nodes at the last poll; empty until they have started.
        has_failed: Whether the host was given up after an error.
        shows_output: Set this to show the output of the host's first node on this terminal.
        lead: Set this to the decisions of the machine that defines the job. The host's script waits for them.
        is_in_first_login: Whether the first login has neither succeeded nor failed yet.
        access: How the host reaches the run's mailbox.
        lines: Prints this host's status messages.
    """

    def __init__(self, name: str, settings: MachineSettings, supplies: Supplies) -> None:
        self.name = name
        self.settings = settings
        self.states: list[NodeState] = []
        self.has_failed = False
        self.shows_output = False
        self.lead = Lead()
        self.is_in_first_login = True
        self.access = Access(None)
        self.lines = Lines(name)
        self._supplies = supplies
        self._link: Link | None = None
        self._connection: Connection | None = None
        self._shipment: Shipment | None = None
        self._log_offsets: list[int] = []
        self._lost_at = time.monotonic()
        self._may_reboot_until = 0.0
        self._root = ""
        self._relay = ""
        self._assigned_urls: dict[str, str | None] = {}
        self._passed_lead: Lead | None = None
        self._has_compared_arguments = False
        self._stop_call: Message | None = None
        self._dismissed = threading.Event()
        self._releasing = threading.Lock()  # taken by the first release(), and held for good
        self._collecting = threading.Lock()
        self._has_collected = False
        self._caller = Caller(secrets.token_hex(8), socket.gethostname(), supplies.store.url)
        self._file_name = name_file(name)
        self._logs = make_own_folder("logs")
        self._is_first_start = not (self._logs / f"{self._file_name}.log").exists()
        self._begun_logs: set[Path] = set()
        self._thread = threading.Thread(target=self._keep_connected, name=f"gradientmail-{name}", daemon=True)
        self._thread.start()
        supplies.packages.read_ahead()

    @property
    def was_reached(self) -> bool:
        """Whether a login to this host has ever succeeded."""
        return self._link is not None

    @property
    def seconds_away(self) -> float:
        """The seconds since this host last answered, or since the first attempt to log in; 0 while connected."""
        is_connected = self._link is not None and not self._link.ended.is_set()
        return 0.0 if is_connected else time.monotonic() - self._lost_at

    @property
    def is_running(self) -> bool:
        """Whether any node was running on this host at the last poll. False for a host that has failed."""
        return not self.has_failed and any(state.is_running for state in self.states)

    @property
    def may_train(self) -> bool:
        """Whether this host is training or may still come to train, for example after its setup or a reboot.

        A host that reboots ends its nodes first, so it still counts for a while after they got SIGTERM.
        """
        if self.has_failed or is_machine_done(self.states):
            return False
        may_return = self.seconds_away > 0 or time.monotonic() < self._may_reboot_until
        return self.is_running or not self.states or may_return

    @property
    def is_rented(self) -> bool:
        """Whether this host has a ``--when-done`` command, and :meth:`release` hasn't been called yet."""
        return bool(self.settings.when_done) and not self._releasing.locked()

    def stop(self, number: int = signal.SIGTERM, *, spares_joined: bool = False) -> None:
        """Cancel this host's preparation and signal its nodes, now or after the next login. Returns at once.

        Args:
            number: The signal.
            spares_joined: Whether nodes that have joined the run are left running.
        """
        self._stop_call = Message({"do": "stop", "number": number, "spares_joined": spares_joined})
        if self._shipment is not None:
            self._shipment.stop()
        if self._link is not None:
            with suppress(LinkLost):
                self._link.call(self._stop_call)

    def compare_arguments(self, local_arguments: list[str]) -> None:
        """Warn if the script got other command-line arguments on this host than on this computer.

        That happens when a shell script fills in a variable. The comparison is made once, after the host has joined.
        """
        host_arguments = next((state.arguments for state in self.states), None)
        if host_arguments is None or self._has_compared_arguments:
            return
        self._has_compared_arguments = True

        variables = self._supplies.settings.variables
        with_local_paths = [word.replace(f"{self._root}/{FILES}", "") for word in host_arguments]
        pairs = zip_longest(
            hide_secrets(with_local_paths, variables), hide_secrets(local_arguments, variables), fillvalue="nothing"
        )
        if differences := [f"{there} instead of {here}" for there, here in pairs if there != here]:
            self.lines.say(
                f"WARNING: its training has other arguments than this computer's: {join_names(differences)}. "
                "If they come from a variable, stop, and start over with --env NAME."
            )

    def fetch_results(self) -> bool:
        """Download the files that the script has saved on this host into the project. Return whether that worked.

        After a cut it tries again, until the host has been away for the lease timeout.
        """

        def show(done: int, size: int) -> None:
            self.lines.show_progress(f"fetched {format_bytes(done)} of {format_bytes(size)}.")

        while self._link is not None and self.seconds_away < self._supplies.settings.lease_timeout:
            try:
                project = self._supplies.project
                self.lines.say(fetch_results(self._link, project.folder, show, project.listing.files))
                return True
            except LinkLost:
                time.sleep(POLL_SECONDS)
            except (GradientMailError, OSError, ValueError) as error:
                self.lines.say(f"its results can't be fetched. {error}")
                break
        return False

    def collect_files(self, is_cancelled: Callable[[], bool] = lambda: False, *, is_saved_here: bool) -> None:
        """Fetch the small files that scripts have written on this host, and tell the user what stays there.

        Call it at any end, before :meth:`dismiss`. Only the first call does anything. It takes half a minute at most,
        and seconds if the host is away. Failures are printed, not raised.

        Args:
            is_cancelled: Says whether the user doesn't want to wait any longer.
            is_saved_here: Whether the script has finished on this computer, with the final model.
        """
        with self._collecting:
            if self._has_collected or self._link is None:
                return
            self._has_collected = True
            leftovers = Leftovers(self.name, self.settings, self._root, self._supplies.project.folder, self.lines)
            saved = SavedHere(find_process_start(), is_saved_here)
            # The launcher has a line of its own for a host that was lost while it trained.
            is_collected = leftovers.collect(self._link, is_cancelled, saved, names_size=self._is_first_start)
            if not is_collected and self.states and not self.is_running:
                self.lines.say("what its script wrote wasn't fetched, and stays there.")

    def release(self, *, is_saved_here: bool = False) -> None:
        """Run the ``--when-done`` command on this host, at most once, and wait for its end.

        The command may destroy the host's disk. So on a host that stores the run's mailbox, it runs only if the model
        is saved on this computer. Failures are printed, not raised.

        Args:
            is_saved_here: Whether the script has finished on this computer, with the final model.
        """
        command = self.settings.when_done
        if not command or not self._releasing.acquire(blocking=False):
            return
        if self.access.holds and not is_saved_here:
            self.lines.say("holds the run, so --when-done hasn't run. Check that you have the model, and then end it.")
            return
        if self._link is None or self.seconds_away:
            self.lines.say("can't be reached for --when-done. If you rent it, check that it has ended.")
            return
        self.collect_files(is_saved_here=is_saved_here)
        self._dismissed.set()
        self.lines.say("is no longer needed, so the command of --when-done runs there.")
        try:
            self._link.ask("release", command=command, variables=self.settings.env)
        except LinkLost:
            self.lines.say("its connection has ended before that command did.")
        except GradientMailError as error:
            self.lines.say(f"--when-done has failed:{quote_end(error.cause)} If you rent the host, end it yourself.")

    def dismiss(self, *, ends_agent: bool = True) -> None:
        """Close the connection to this host for good.

        Args:
            ends_agent: Whether our program on the host stops its nodes and exits. With False, it continues by itself.
        """
        self._dismissed.set()
        if self._shipment is not None:
            self._shipment.stop()
        if ends_agent and self._link is not None:
            with suppress(GradientMailError):
                self._link.call(Message({"do": "dismiss"}))
                self._link.ended.wait(2)
        if self._connection is not None:
            self._connection.close()

    # -- on the host's thread ------------------------------------------------------------------------------

    def _keep_connected(self) -> None:
        """Log in and serve the host, again after each cut, until it is dismissed or fails. Runs on its thread."""
        while not self._dismissed.is_set():
            try:
                self._prepare_and_poll(self._connect())
            except LinkLost as error:
                self._report_loss(error)
            except Exception as error:  # also for a reply that makes no sense
                may_be_booting = self.was_reached and isinstance(error, MailboxDenied)  # it refuses logins meanwhile
                if not may_be_booting:
                    return self._fail(error)
                self.lines.say(f"{error} Trying again meanwhile.")
            if self._link is not None:
                self._link.close()
            self._dismissed.wait(RECONNECTING.pause(self.seconds_away, LONGEST_PAUSE))
        return None

    def _connect(self) -> Link:
        """Log in with ssh, start our agent on the host or reattach to it, and return the link to it."""
        project = self._supplies.project.folder
        arguments = {
            "folder": self.settings.host_folder or f"~/{OWN_FOLDER}",
            "slot": name_slot(project, self.name),
            "python": self.settings.python,
            "variables": self.settings.env,
            "patience": self._supplies.settings.lease_timeout,
            "home": str(Path.home()),
            "caller": asdict(self._caller),
        }
        lost = self._connection if self.was_reached else None
        self._connection = Connection(parse_address(self.name), AGENT, arguments, lost, self.settings.python)
        try:
            link = self._connection.open(self._supplies.answer)
            if self.was_reached:
                self.lines.say("is connected again.")
            self._link = link
        finally:
            self.is_in_first_login = False
        return link

    def _prepare_and_poll(self, link: Link) -> None:
        """Serve one connection: set the host up if it has no nodes yet, then poll it until it is dismissed.

        Returns only when the link has ended. A cut before the dismissal raises :class:`LinkLost`.
        """
        try:
            greeting = link.ask("greet").head
            self._root = greeting["root"]
            self._relay = greeting["relay"]
            if not greeting["has_nodes"] and not is_machine_done(self.states):
                self.states = []
                self._log_offsets = []
                self._assigned_urls = {}
                self._passed_lead = None
                if greeting["login_warning"]:
                    self.lines.say(greeting["login_warning"])
                self._prepare(link, greeting)
            if self._stop_call is not None:
                link.call(self._stop_call)
            while not self._dismissed.wait(self._choose_pause()):
                self._poll(link)
        finally:
            self._lost_at = time.monotonic()
        link.ended.wait()

    def _choose_pause(self) -> float:
        """Return the seconds until the next poll. They are few while a poll would end somebody's wait."""
        is_script_waiting = any(state.waits_for_lead for state in self.states)
        is_ending = self._stop_call is not None or any(state.has_left for state in self.states)
        return AWAITED_POLL_SECONDS if self.is_running and (is_script_waiting or is_ending) else POLL_SECONDS

    def _prepare(self, link: Link, greeting: dict[str, Any]) -> None:
        """Find out how the host reaches the mailbox, send the files and packages, and start the script there.

        Does nothing for a host that was stopped or has failed. An error other than a cut marks the host as failed.

        Args:
            link: The link to the host's agent.
            greeting: The agent's description of the host, from the call ``greet``.
        """
        if self._stop_call is not None or self.has_failed:
            return
        store = self._supplies.store
        node_name = f"{_slugify(self.name.rpartition('@')[2])}-{_digest(self._caller.computer, greeting['root']):.4}"
        recipient = Recipient(parse_address(self.name), self.settings, node_name)
        self._shipment = Shipment(self._supplies, recipient, link, greeting, self.lines)
        try:
            link.ask("claim")
            self.access = store.find_access(link)
            if self.access.url is None and not store.is_private:
                self.lines.say(f"can't reach {store.url} by itself, so it needs this computer to stay connected.")
            self._shipment.deliver(self.access)
        except LinkLost:
            raise
        except GradientMailError as error:
            if self._stop_call is None:
                self._fail(error)
                self.stop()

    def _poll(self, link: Link) -> None:
        """Fetch the state and new output of the host's nodes, write their logs, and print their changes.

        It also answers the script's questions about mailboxes, and runs ``--when-done`` if all nodes have left as
        unneeded.
        """
        reply = link.ask("poll", offsets=self._log_offsets).head
        self._lost_at = time.monotonic()

        states = []
        for number, node in enumerate(reply["nodes"]):
            state = NodeState(**node["state"])
            before = self.states[number] if number < len(self.states) else NodeState()
            log = self._logs / (f"{self._file_name}-{number}.log" if number else f"{self._file_name}.log")
            self._write_log(log, node["output"], is_shown=self.shows_output and not number)
            has_just_failed = state.code and before.is_running
            if has_just_failed and reply["free"] < FULL_DISK_BYTES:
                self._write_log(log, "\nNo space left on the host's disk\n", is_shown=False)
            find_remedy = self._shipment.find_remedy if self._shipment else None
            self.lines.follow(before, state, log, find_remedy, has_closing_line=self._supplies.settings.trains_here)
            if state.has_joined and not before.has_joined and not number:
                link.call(Message({"do": "measure_installation"}))  # now, so that the run's end needn't wait for it
            if before.is_running and state.was_signalled:
                self._may_reboot_until = time.monotonic() + SHUTDOWN_SECONDS
                if self._stop_call is None and not state.is_released and not state.is_running:
                    self.lines.say(f"got SIGTERM, as in a preemption or a shutdown. {TO_REPLACE}")
            states.append(state)
        self._log_offsets = [node["offset"] for node in reply["nodes"]]
        self.states = states or self.states

        self._assign_mailboxes(link)
        if (lead := self.lead) != self._passed_lead:
            link.ask("pass_lead", lead=asdict(lead))
            self._passed_lead = lead
        has_left_as_spare = is_machine_done(states) and all(state.is_released for state in states)
        if has_left_as_spare and not self.access.holds:
            self.release()

    def _assign_mailboxes(self, link: Link) -> None:
        """Tell the host's script which URL to use for each mailbox that it has named. The script waits for that.

        The URL leads to the matching mailbox of this computer, directly or through the ssh connection.
        """
        mailboxes = self._supplies.mailboxes
        assigned = dict(self._assigned_urls)
        for position, name in enumerate(list_mailboxes(self.states)):
            if name in assigned:
                continue
            try:
                store = mailboxes.match(name.removeprefix(f"{self._root}/{FILES}"), position)
            except NotNamedYet:
                break
            if store is None:
                assigned[name] = None
            else:
                assigned[name] = store.find_access(link).url or mailboxes.make_relay_url(store, self._relay)
        if assigned != self._assigned_urls:
            link.ask("assign_mailboxes", urls=assigned)
            self._assigned_urls = assigned

    def _write_log(self, log: Path, text: str, *, is_shown: bool) -> None:
        """Append a node's output to its local log file, and also print it if ``is_shown``.

        This object's first write to a log replaces the file.
        """
        mode = "a" if log in self._begun_logs else "w"
        self._begun_logs.add(log)
        with suppress(OSError), log.open(mode, encoding="utf-8", errors="replace") as file:
            file.write(text)
            if is_shown:
                sys.stdout.write("\r".join(map(make_printable, text.split("\r"))))
                sys.stdout.flush()

    def _report_loss(self, error: LinkLost) -> None:
        """Tell the user that the connection is lost or couldn't be made, unless the host was dismissed."""
        if self._dismissed.is_set():
            return
        if self.states and not self.is_running:
            self.lines.say("can no longer be reached.")
        elif self.was_reached:
            self.lines.say(f"the connection is lost. Trying again. {TO_REPLACE}")
        else:
            self.lines.say(f"{error} Trying again meanwhile.")

    def _fail(self, error: Exception) -> None:
        """Mark this host as failed, and print the error unless the host was dismissed."""
        if not self._dismissed.is_set():
            cause = error if isinstance(error, GradientMailError) else repr(error)
            self.lines.say(f"left out. {cause} {TRY_AGAIN} {TO_RETRY}")
        self.has_failed = True


def name_slot(project: Path, host: str) -> str:
    """Return the folder of a project on a host, relative to ``--host-folder``."""
    # Hosts may share a home, and users an account.
    return f"{_slugify(project.name)}-{_digest(getpass.getuser(), project)}/{name_file(host)}"


def _slugify(name: str) -> str:
    """Return a name reduced to lowercase letters, digits and dashes, with 1 to 40 characters."""
    return re.sub(r"[^a-z0-9]+", "-", name.lower())[:40].strip("-") or "unnamed"


def _digest(*parts: str | Path) -> str:
    """Return a hash of the parts, as eight hexadecimal digits."""
    return hashlib.sha256(b"\0".join(map(os.fsencode, parts))).hexdigest()[:8]
