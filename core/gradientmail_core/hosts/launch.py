"""The launcher's main loop: starts the nodes of this computer and of its hosts, and supervises the job.

Special cases (Hosts):

* If the script fails on your computer, hosts that already train finish the job. Start again with ``--resume`` to
  save the model.
* A host's script that is killed starts again, up to three times. After SIGTERM, it stays away until the host reboots.
* A Mac stays awake during the job unless you close its lid, and connects again when it wakes.
* ``--when-done`` doesn't run on a host that has lost the computer with the mailbox. On the host of an ``ssh://``
  mailbox, it runs only after the script has finished on your computer. Without ``--on``, it runs on the machine itself.
* Once your script has ended with the model, a host that is still in the job is stopped, so its script saves nothing.
  With ``min_nodes``, that only happens to spare hosts.
* With ``--leave-if-spare``, a machine leaves for good once it has been unneeded for two minutes. Before that, it may
  try a few steps, to see whether it is faster than the others.
"""

import gc
import os
import shlex
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

from gradientmail_core.errors import ConfigurationError, GradientMailError
from gradientmail_core.events import count_of, join_names
from gradientmail_core.hosts.agent.node_state import NodeState, is_machine_done, list_mailboxes
from gradientmail_core.hosts.files.listing import UnknownVersion
from gradientmail_core.hosts.files.project import change_paths, read_project
from gradientmail_core.hosts.host import RETURN_SECONDS, Host
from gradientmail_core.hosts.hub.loads import request_notes
from gradientmail_core.hosts.inbox import Inbox
from gradientmail_core.hosts.job_lead import JobLead
from gradientmail_core.hosts.local_machine import LocalMachine
from gradientmail_core.hosts.named_mailboxes import NamedMailboxes
from gradientmail_core.hosts.options.host_request import (
    HostRequest,
    add_options,
    add_paths,
    make_request,
    parse_script_request,
)
from gradientmail_core.hosts.options.project_options import add_project_options
from gradientmail_core.hosts.options.settings import Settings, make_own_folder
from gradientmail_core.hosts.script_machine import ScriptMachine
from gradientmail_core.hosts.store import Store
from gradientmail_core.hosts.supplies import Supplies
from gradientmail_core.hosts.terminal.closing_line import describe_closing
from gradientmail_core.hosts.terminal.lines import Lines, tell
from gradientmail_core.script_hosts.host_starter import STARTS_NOTHING
from gradientmail_core.session.runtime.environment_variables import resolve_split_work
from gradientmail_core.session.trainings.messages import advise_continuing
from gradientmail_core.session.trainings.start import read_start
from gradientmail_core.utils.keep_awake import keep_awake
from gradientmail_core.utils.launch_environment import LAST_MAILBOX, is_own_mailbox
from gradientmail_core.utils.polling import LISTING

POLL_SECONDS: Final = 0.04
"""A pass of the main loop only reads attributes, and the start and the end each wait for several."""
CATCH_UP_SECONDS: Final = 1.0
"""A host that has kept pace with this computer leaves the job within this time after it."""
LAGGING_SHARE: Final = 0.2
"""A host that has trained less than this share of this computer's steps hasn't kept pace."""
REBOOT_SECONDS: Final = 900.0
"""The time that a host gets to come back if the job depends on it. A server with GPUs can take ten minutes to boot."""
SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


class _Signalled(BaseException):
    """Raised in the main thread at the first signal, such as Ctrl-C, that tells the launcher to end."""


ThisComputer: TypeAlias = LocalMachine | ScriptMachine


def launch(settings: Settings) -> int:
    """Run the user's command on this computer and its hosts, wait for the end, and return the exit code.

    If a launcher is already running for this project and mailbox, it gets the hosts instead, and 0 is returned.
    """
    prepared = prepare_launch(settings, LocalMachine)
    return 0 if prepared is None else prepared.run()


def prepare_launch(settings: Settings, start_here: Callable[[Settings], ThisComputer]) -> "Launch | None":
    """List the project's files, start this computer's nodes, and return the launch. Its ``run`` does the rest.

    Args:
        settings: The command and its options.
        start_here: Starts this computer's nodes, or returns a stand-in for a script that is running already.

    Returns:
        None if a launcher was already running for this project and mailbox, and has taken over the hosts.
    """
    # A script that has started the launcher creates its mailbox only afterwards.
    store = Store(settings.mailbox, must_exist=settings.script is None)
    inbox = Inbox(settings) if settings.hosts or store.is_private else None
    if inbox is not None and not inbox.is_owner:
        inbox.hand_over()
        tell(f"The running training adds {join_names(settings.hosts)}. Its terminal shows how that goes.")
        return None
    if store.is_private and not (settings.hosts and settings.trains_here):  # the line of the first merge says that
        tell(f"The run is kept in {os.path.relpath(settings.mailbox)}. To watch it: gradientmail status")
    return Launch(settings, store, inbox, start_here)


class Launch:
    """Supervises one training command on this computer and on its hosts, from the start to the cleanup.

    The constructor starts this computer's nodes at once, and :meth:`run` starts the hosts. Both must be called on the
    main thread, because they install signal handlers. Each host has a thread of its own. Further hosts may be requested
    by a second terminal, or by the script's ``on=``.

    Args:
        settings: The command and its options.
        store: The run's mailbox.
        inbox: Receives hosts from a second terminal; None if no terminal can add any.
        start_here: Starts this computer's nodes, or returns a stand-in for a script that is running already.
    """

    def __init__(
        self, settings: Settings, store: Store, inbox: Inbox | None, start_here: Callable[[Settings], ThisComputer]
    ) -> None:
        self._settings = settings
        self._store = store
        self._mailboxes = NamedMailboxes(store, trains_here=settings.trains_here)
        self._lead = JobLead(trains_here=settings.trains_here)
        self._inbox = inbox
        self._hosts: dict[str, Host] = {}
        self._requests: dict[str, HostRequest] = {}
        self._script_requests: list[dict[str, Any]] = []
        self._signals: list[int] = []
        self._has_warned_of_minimum = False
        self._noted_mailbox = ""
        self._supplies: list[Supplies] = []
        request_notes(settings.variables)  # before the script starts, also if hosts come only later
        if settings.hosts:
            try:
                self._find_supplies(make_request(settings))  # before the script writes anything
            except UnknownVersion:  # run() reports it, and this computer trains alone
                if settings.min_nodes > 1:
                    raise
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job would pass on ignoring it
        self._local = start_here(settings)

    def run(self) -> int:
        """Start the hosts, supervise all nodes until they have ended, and return the exit code.

        A signal such as Ctrl-C stops the nodes, and gives 128 plus its number. In any case, all hosts are disconnected.

        Raises:
            GradientMailError: With ``--no-local``, if no host has delivered the model.
        """
        keep_awake()
        try:
            for number in SIGNALS:
                if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                    signal.signal(number, self._note_signal)
            signal.signal(signal.SIGTSTP, self._local.suspend)
            with _reporting_bad_request(self._settings.hosts):
                self._add_hosts(make_request(self._settings))
            self._wait_for_training()
            return self._finish()
        except _Signalled:
            return self._interrupt(self._signals[0])
        finally:
            self._signals.append(0)  # so that a signal during the cleanup isn't the first, and raises nothing
            self._announce_end()
            self._collect_files()
            self._on_all_hosts(Host.dismiss)
            self._mailboxes.close()
            self._tell_closing(self._local.states)
            if rented := [host.name for host in self._hosts.values() if host.is_rented]:
                tell(f"The command of --when-done hasn't run on {join_names(rented, shown=16)}.")
            gc.freeze()  # the process is about to end, and Python's last collection would delay that by half a second

    def _tell_closing(self, local: list[NodeState]) -> None:
        """Print the line on the job that this computer has finished, if it has. Its script leaves that to us."""
        text = describe_closing(local, {name: host.states for name, host in self._hosts.items()})
        if text and self._settings.hosts:
            tell(text)

    def _announce_end(self) -> None:
        if self._inbox is not None:
            self._inbox.announce_end()

    def _advise_resuming(self) -> str:
        """Return the words that say how to continue this start's training."""
        if resolve_split_work(None, self._settings.variables) is False:
            return "run the same command again"
        states = [*self._local.states, *self._remote_states]
        rival_steps = max((state.rival_steps for state in states), default=0)
        steps = sum(state.steps for state in states)
        return advise_continuing(steps, rival_steps, has_flags=self._settings.script is None)

    def _note_signal(self, number: int, frame: object) -> None:
        """Record a signal. The first one raises :class:`_Signalled`, which interrupts the main loop."""
        self._signals.append(number)
        if len(self._signals) == 1:
            raise _Signalled

    def _find_supplies(self, request: HostRequest) -> Supplies:
        """Return the files and packages to send for a request, reusing those of a request with the same paths.

        A new listing of the project is described on the terminal. Late hosts get the code as the first hosts got it.
        """
        settings = replace(self._settings, include=tuple(request.include), exclude=tuple(request.exclude))
        for supplies in self._supplies:
            if supplies.settings == settings:
                return supplies
        project = change_paths(self._supplies[0].project, settings) if self._supplies else read_project(settings)
        for sentence in project.describe(settings.words):
            tell(sentence)
        self._supplies.append(Supplies(settings, project, self._store, self._mailboxes))
        return self._supplies[-1]

    def _add_hosts(self, request: HostRequest, *, tries_again: bool = True) -> None:
        """Start the requested hosts. A known host that is training or being prepared is normally left alone.

        A known host is started again if its options have changed and it hasn't joined the run.

        Args:
            request: The hosts and their options.
            tries_again: Whether a known host that has ended or failed is started again even with the same options.
        """
        options = replace(add_paths(request, request), names=())
        for name in self._list_new_hosts(request, tries_again=tries_again):
            supplies = self._find_supplies(options)
            if name in self._hosts:
                self._hosts[name].dismiss()
            self._requests[name] = options
            self._hosts[name] = Host(name, request.machine, supplies)

    def _list_new_hosts(self, request: HostRequest, *, tries_again: bool = True) -> list[str]:
        """Return the names of the hosts that :meth:`_add_hosts` would start."""
        # Adding a request's paths to itself normalizes them, so that requests can be compared.
        options = replace(add_paths(request, request), names=())

        def is_new(name: str) -> bool:
            if (host := self._hosts.get(name)) is None:
                return True
            is_changed = options != self._requests[name] and not any(state.has_joined for state in host.states)
            is_busy = host.may_train and (host.is_running or not host.states)
            return is_changed or (tries_again and not is_busy)

        return list(filter(is_new, request.names))

    def _add_from_terminal(self, request: HostRequest) -> None:
        """Start the hosts that a second terminal has requested."""
        if edited := self._supplies[0].project.list_edited() if self._supplies else []:
            tell(
                f"The training began before your edit of {join_names(edited)}, so new hosts don't get that either. "
                "To use it, press Ctrl-C, and start again."
            )
        self._add_hosts(self._complete_request(request))

    def _complete_request(self, request: HostRequest) -> HostRequest:
        """Return a second terminal's request with the paths of the first command added.

        If a script has started this launcher, the options of its ``on=`` are added too, because that terminal can't see
        them.
        """
        add = add_paths if self._settings.script is None else add_options
        return add(request, make_request(self._settings))

    def _add_from_script(self, options: dict[str, Any]) -> None:
        """Start the hosts that the script's ``on=`` has requested, with the launcher's own options added.

        Each training of the script asks for its hosts again, so a host that has ended isn't restarted. A launcher that
        was started without hosts only prints a hint.
        """
        request = add_project_options(parse_script_request(options, self._settings.variables), self._settings.variables)
        initial_request = make_request(self._settings)
        if not initial_request.names:
            tell(STARTS_NOTHING.format(names=join_names(request.names)))
            return
        for name in request.names:
            # A host that the command has named keeps its --when-done.
            is_named_twice = name in initial_request.names
            if is_named_twice:
                combined = add_options(initial_request, request)
            else:
                combined = add_options(request, initial_request)
            self._add_hosts(replace(combined, names=[name]), tries_again=False)

    @property
    def _remote_states(self) -> list[NodeState]:
        """The last known states of all nodes on all hosts."""
        return [state for host in self._hosts.values() for state in host.states]

    def _sleep_and_poll(self) -> None:
        """Sleep briefly, then poll this computer's nodes.

        It passes on the mailboxes and trainings that the script has chosen here, and warns of hosts whose script got
        other arguments.
        """
        time.sleep(POLL_SECONDS)
        before = self._local.states
        self._local.poll()
        if before and before[0].has_finished_job and not self._local.states[0].has_finished_job:
            self._tell_closing(before)  # the script begins a further training
        named = list_mailboxes(self._local.states)
        self._mailboxes.follow(named, is_complete=not self._local.is_running)
        self._note_mailbox(named[-1] if named else self._settings.mailbox)
        self._lead.update(self._local.states, list(self._hosts.values()))
        local_arguments = next((state.arguments for state in self._local.states), None)
        if local_arguments is not None:
            for host in self._hosts.values():
                host.compare_arguments(local_arguments)

    def _note_mailbox(self, url: str) -> None:
        """Write the run's URL into the project's own folder, if that exists, so that ``status`` finds the run."""
        if url != self._noted_mailbox:
            self._noted_mailbox = url
            with suppress(OSError):
                Path(LAST_MAILBOX).write_text(f"{url}\n", "utf-8")
                # In a mailbox that the script names, the same command may continue this training without a flag.
                if not is_own_mailbox(url) and (start := read_start(self._settings.variables)).seeds:
                    (make_own_folder("random") / start.digest).write_text(start.seeds)

    def _on_all_hosts(self, work: Callable[[Host], None]) -> None:
        """Call ``work`` for all hosts in parallel threads, and wait until all calls have returned."""
        threads = [threading.Thread(target=work, args=(host,), daemon=True) for host in self._hosts.values()]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def _collect_files(self) -> None:
        """Fetch the small files that the hosts' scripts have written, once. A further Ctrl-C ends the wait."""
        is_saved_here = any(state.has_result for state in self._local.states)
        self._on_all_hosts(
            lambda host: host.collect_files(lambda: signal.SIGINT in self._signals[1:], is_saved_here=is_saved_here)
        )

    # -- while the job runs --------------------------------------------------------------------------------

    def _wait_for_training(self) -> None:
        """Supervise the nodes until the training is over: some machine has the result, or none will get it.

        As long as a node runs on this computer, this doesn't return.
        """
        while self._local.is_running:
            self._supervise_once()
        if self._settings.trains_here:
            are_others_training = any(state.has_joined and state.is_running for state in self._remote_states)
            if is_machine_done(self._local.states) or not are_others_training:
                return
            tell("The script has ended on this computer, but the hosts continue. Ctrl-C stops them.")
        while self._should_wait_for_hosts():
            self._supervise_once()

    def _supervise_once(self) -> None:
        """Make one pass of the main loop: sleep briefly, poll, start newly requested hosts, and inform the user."""
        self._sleep_and_poll()
        self._add_requested_hosts()
        able_hosts = [host for host in self._hosts.values() if host.may_train]
        self._choose_shown_host(able_hosts)
        self._warn_if_too_few_nodes(able_hosts)
        for host in able_hosts:
            if (text := self._describe_wait(host)) is not None:
                host.lines.break_silence(text)

    def _describe_wait(self, host: Host) -> str | None:
        """Return why a host isn't training yet. None if it is, or if its last line has said why it is away."""
        if host.is_in_first_login:
            return "still logging in."
        if host.seconds_away:
            return None
        if not host.states:
            return "still preparing."
        if any(state.waits_for_lead for state in host.states):
            leader = "this computer" if self._settings.trains_here else "the first host"
            return f"is ready, and waits for {leader} to begin the training."
        has_joined = any(state.has_joined for state in host.states)
        return None if has_joined else "its script is still loading, or downloading the run's weights."

    def _add_requested_hosts(self) -> None:
        """Start the hosts that a second terminal or the script has requested since the last call."""

        def has_new_host(request: HostRequest) -> bool:
            return bool(self._list_new_hosts(self._complete_request(request)))

        for request in self._inbox.take(has_new_host) if self._inbox else ():
            with _reporting_bad_request(request.names):
                self._add_from_terminal(request)
        for state in self._local.states:
            for options in state.requested_hosts:
                if options not in self._script_requests:
                    self._script_requests.append(options)
                    with _reporting_bad_request(options["names"]):
                        self._add_from_script(options)

    def _choose_shown_host(self, able_hosts: list[Host]) -> None:
        """With ``--no-local``, let the terminal show the output of one of the hosts that may still train."""
        if self._settings.trains_here or any(host.shows_output for host in able_hosts):
            return
        reached_hosts = [host for host in able_hosts if host.was_reached]
        if reached_hosts:
            reached_hosts[0].shows_output = True

    def _warn_if_too_few_nodes(self, able_hosts: list[Host]) -> None:
        """Warn once if a new run waits for ``--min-nodes`` in vain, because hosts have dropped out.

        Args:
            able_hosts: The hosts that may still train.
        """
        minimum = self._settings.min_nodes
        # A host that hasn't started its nodes yet counts as one.
        count = len(self._local.states) + sum(len(host.states) or 1 for host in able_hosts)
        has_begun = any(state.steps or state.has_joined for state in (*self._local.states, *self._remote_states))
        has_lost_hosts = len(able_hosts) < len(self._hosts)
        if has_lost_hosts and 0 < count < minimum and not has_begun and not self._has_warned_of_minimum:
            self._has_warned_of_minimum = True
            tell(
                f"A new run waits for {minimum} machines, and this command has {count} left. "
                "Add a host with --on in another terminal, or start again without --min-nodes."
            )

    def _should_wait_for_hosts(self) -> bool:
        """Return whether no host has the result yet, but some host that isn't away for too long may still get it."""
        if any(state.has_result for state in self._remote_states):
            return False
        able_hosts = (host for host in self._hosts.values() if host.may_train)
        return any(
            host.is_in_first_login or host.seconds_away < (REBOOT_SECONDS if host.was_reached else RETURN_SECONDS)
            for host in able_hosts
        )

    # -- at the job's end ----------------------------------------------------------------------------------

    def _finish(self) -> int:
        """Wait for the hosts' scripts to end, fetch the model if needed, run ``--when-done``, and return the exit code.

        Raises:
            GradientMailError: With ``--no-local``, if no host has delivered the model.
        """
        self._let_hosts_end()
        finishers = [host for host in self._hosts.values() if any(state.has_result for state in host.states)]
        must_fetch_results = not self._settings.trains_here and not all(map(_has_left_as_spare, self._hosts.values()))
        if must_fetch_results:
            # A script's own best model or average is most complete on the host that has been there longest.
            finishers.sort(key=lambda host: -sum(state.steps for state in host.states))
            if not any(host.fetch_results() for host in finishers):
                remedy = f"Mend what the lines above say, and {self._advise_resuming()}."
                if any(state.steps for state in self._remote_states):
                    remedy += f" Or get what the run has: gradientmail export {shlex.quote(self._store.url)} FILE"
                raise GradientMailError("No host has delivered the model.", remedy)
        elif finishers and not is_machine_done(self._local.states):
            tell(f"The hosts have finished the job. To save its model here, {self._advise_resuming()}.")

        if finishers or is_machine_done(self._local.states):
            self._run_when_done()
        elif self._settings.machine.when_done and not self._settings.hosts:
            tell("The script hasn't finished the job, so the command of --when-done hasn't run.")
        return self._local.code

    def _let_hosts_end(self) -> None:
        """Stop the hosts' nodes that haven't joined the run or only catch up, and wait until the others have ended.

        Nodes in the run end by themselves: one of them may have to push the model to a hub. A host whose job is still
        open after the lease timeout is stopped, and a host that stays unreachable is reported as lost.
        """
        ended_at = time.monotonic()
        is_saved_here = any(state.has_result for state in self._local.states)
        for host in self._hosts.values():
            if host.may_train and not host.states:
                host.lines.say("wasn't ready before the end." if host.was_reached else "wasn't reached before the end.")
            host.stop(spares_joined=True)

        while running_hosts := self._list_running_hosts():
            waited = time.monotonic() - ended_at
            for host in running_hosts:
                is_in_job = any(state.is_job_open and state.is_running for state in host.states)
                if is_saved_here and self._is_left_behind(host, waited):
                    host.lines.say("needn't load the last merges, because the model is here.")
                    host.stop(signal.SIGKILL)  # after SIGTERM, it would load them for as long as its grace lasts
                elif waited > self._settings.lease_timeout and is_in_job:
                    host.stop()  # it hangs
                elif waited > RETURN_SECONDS:
                    host.lines.say("its script still runs. Ctrl-C stops it.")
            self._sleep_and_poll()

        for host in self._hosts.values():
            if host.is_running:
                steps = count_of(sum(state.steps for state in host.states), "step")
                host.lines.say(f"was lost after at least {steps}, and hasn't come back.")
            elif host.has_failed:  # a progress bar or a log has long since pushed the reason out of sight
                host.lines.say(f"was left out. For the reason, look above for `{host.name}: left out`.")

    def _is_left_behind(self, host: Host, waited: float) -> bool:
        """Return whether a host isn't worth waiting for any longer, ``waited`` seconds after this computer's end."""
        running = [state for state in host.states if state.is_running]
        if not all(state.only_catches_up for state in running):
            return False
        local_steps = sum(state.steps for state in self._local.states)
        is_late = waited > CATCH_UP_SECONDS or sum(state.steps for state in running) <= LAGGING_SHARE * local_steps
        return all(state.is_spare for state in running) or (is_late and self._settings.min_nodes == 1)

    def _list_running_hosts(self) -> list[Host]:
        """Return the hosts with running nodes, except those that have been unreachable for a while."""
        return [host for host in self._hosts.values() if host.is_running and host.seconds_away < RETURN_SECONDS]

    def _run_when_done(self) -> None:
        """Run the ``--when-done`` command on the hosts, or on this computer if the launcher began without hosts.

        It first waits briefly for hosts that are disconnected. If a machine that is about to end stores the mailbox,
        it also waits until all other nodes have left the run.
        """
        local_command = None if self._settings.hosts else self._settings.machine.when_done
        rented = [host for host in self._hosts.values() if host.is_rented]
        while any(0 < host.seconds_away < RETURN_SECONDS and host.may_train for host in rented):
            self._sleep_and_poll()
        ends_local_mailbox = local_command and self._store.is_on_this_disk
        if ends_local_mailbox or any(host.access.holds for host in rented):
            self._wait_for_other_nodes()

        is_saved_here = any(state.has_result for state in self._local.states)
        self._on_all_hosts(partial(Host.release, is_saved_here=is_saved_here))
        if local_command:
            self._local.release(local_command)

    def _wait_for_other_nodes(self) -> None:
        """Block until no node is left in the run, because nodes need the machine that stores the mailbox.

        This copies the run's variables into this process's environment.
        """
        os.environ.update(self._settings.variables)  # the secret
        started_at = time.monotonic()
        lines = Lines("--when-done")
        while self._store.has_live_nodes(self._settings.lease_timeout):
            lines.say("waiting for the other machines, which still need the one with the mailbox.")
            time.sleep(LISTING.pause(time.monotonic() - started_at, RETURN_SECONDS))

    def _interrupt(self, number: int) -> int:
        """Stop all nodes after the launcher got the signal ``number``, wait for them, and return the exit code.

        A further Ctrl-C kills them. If only the terminal was closed (SIGHUP), hosts that reach the mailbox by
        themselves continue.
        """
        self._announce_end()
        if number == signal.SIGHUP:
            independent_hosts = [host for host in self._hosts.values() if host.access.url and host.is_running]
            for host in independent_hosts:
                self._hosts.pop(host.name).dismiss(ends_agent=False)
                host.lines.say("trains on without this computer.")
        self._stop_all(signal.SIGTERM if number == signal.SIGHUP else number)

        # Tools such as `timeout` and `uv run` deliver one signal twice.
        repeated_until = time.monotonic() + 0.5
        while self._local.is_running or self._list_running_hosts():
            if time.monotonic() < repeated_until:
                del self._signals[1:]
            elif signal.SIGINT in self._signals[1:]:
                self._stop_all(signal.SIGKILL)
            self._sleep_and_poll()

        for host in self._hosts.values():
            if host.is_running:
                host.lines.say(f"can't be reached, and {'trains on' if host.access.url else 'will stop by itself'}.")
        self._collect_files()
        has_trained = any(state.has_run for state in self._local.states)
        # After Ctrl-C, a script has the last word.
        if self._settings.script is None or (has_trained and number != signal.SIGINT):
            tell(f"Stopped. To continue the training, {self._advise_resuming()}.")
        return 128 + number

    def _stop_all(self, number: int) -> None:
        """Send the signal ``number`` to the nodes of this computer and of all hosts, without waiting."""
        self._local.stop(number)
        for host in self._hosts.values():
            host.stop(number)


@contextmanager
def _reporting_bad_request(names: Sequence[str]) -> Iterator[None]:
    """Print a :class:`ConfigurationError` about these hosts instead of raising it.

    A bad request for further hosts must not end the training.
    """
    try:
        yield
    except ConfigurationError as error:
        tell(f"{join_names(names)}: left out. {error}")


def _has_left_as_spare(host: Host) -> bool:
    """Return whether all nodes of a host have left without the result, because the job didn't need them."""
    return is_machine_done(host.states) and not any(state.has_result for state in host.states)
