"""``gradientmail status``: shows how a run is doing, without writing to its mailbox."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from rich.live import Live

from gradientmail_core.errors import DirectoryNotFound, MailboxDenied, MailboxUnavailable, RunNotFound
from gradientmail_core.inspect.history import HistoryReader
from gradientmail_core.inspect.report import RunReport, describe_history
from gradientmail_core.inspect.status_data import RunStatus, format_age, read_status
from gradientmail_core.inspect.store_clock import observe_clock_offset
from gradientmail_core.migrate.tape.tape_view import read_any_layout, view_tape_run
from gradientmail_core.session.admin.command_connection import Connection, run_connected
from gradientmail_core.session.admin.training_list import ListedTraining, list_trainings
from gradientmail_core.tools.cli.live_view import render_report
from gradientmail_core.tools.cli.project_run import ProjectRun, find_project_run
from gradientmail_core.tools.cli.report_page import render_page
from gradientmail_core.tools.cli.report_server import ReportServer
from gradientmail_core.tools.cli.shared_options import (
    DEFAULT_LEASE,
    Index,
    JsonFile,
    LeaseTimeout,
    ProjectUrl,
    convert_with,
    parse_file,
)
from gradientmail_core.tools.cli.status_text import format_status
from gradientmail_core.tools.cli.training_table import describe_start, format_trainings
from gradientmail_core.tools.console import console, write_json, write_text

REFRESH_SECONDS = 5.0


def show_status(
    url: ProjectUrl = None,
    /,
    *,
    details: bool = False,
    watch: bool = False,
    html: Annotated[Path | None, Parameter(metavar="FILE", converter=convert_with(parse_file))] = None,
    serve: bool = False,
    port: Index = 8080,
    lease_timeout: LeaseTimeout = DEFAULT_LEASE,
    json_file: JsonFile = None,
) -> None:
    """Show a run's progress and machines, and list the trainings.

    In your project, you can leave out the URL. Writes nothing to the mailbox.

    Example: `gradientmail status s3://my-bucket/run-1 --watch`

    Args:
        details: Also show the last merges of each part of the model, and what is stored.
        watch: Show machines, loss and traffic until you press Ctrl-C. Waits for a run that has not started yet.
        html: Write a page with charts of the whole run to this file.
        serve: Show the same page in your browser, and keep it up to date.
        port: Port of `--serve` on this computer.
    """
    run = find_project_run() if url is None else ProjectRun(url, origin="")
    follows_run = watch or html is not None or serve
    if follows_run and run.origin:
        console.print(f"Showing {run.origin}: {run.url.partition('?')[0]}")

    async def show(connection: Connection) -> None:
        if follows_run:
            corrected = await _correct_clock(connection)
            await _follow_run(lease_timeout, watch, html, serve, port, json_file, corrected)
            return
        # This lists the whole mailbox, which takes long for a long job.
        count = len({record.training for record in connection.trainings.history})
        trainings = await list_trainings(connection) if count > 1 or (count and json_file) else []
        trainings = [training for training in trainings if training.objects]
        status = await _read_status(connection, lease_timeout, json_file, trainings)
        if not any(node.is_alive for node in status.nodes):
            # The nodes may only seem to be down, because this computer's clock is wrong.
            corrected = await _correct_clock(connection)
            if corrected is not connection:
                status = await _read_status(corrected, lease_timeout, json_file, trainings)
        start = describe_start(connection)
        for line in format_status(status, origin=run.origin, start=start, details=details, width=console.width):
            console.print(line)
        if len(trainings) > 1:
            legend = "* is shown above. `gradientmail clean` removes trainings by their numbers."
            console.print("", *format_trainings(trainings, console.width), legend, sep="\n")

    asyncio.run(_connect(run.url, lease_timeout, show, waits=watch or serve))


async def _correct_clock(connection: Connection) -> Connection:
    """Return a connection whose clock is adjusted to the store's, if new heartbeats reveal an offset.

    That may wait for a heartbeat. If the offset is already known, or none is seen, the same connection is returned.
    """
    info = connection.store_info
    if info.clock_offset is None:
        offset = await observe_clock_offset(connection.host, connection.now)
        if offset:
            return replace(connection, store_info=replace(info, clock_offset=offset))
    return connection


async def _read_status(
    connection: Connection, lease_timeout: float, json_file: Path | None, trainings: Sequence[ListedTraining] = ()
) -> RunStatus:
    """Read the run's status from the mailbox. If a ``json_file`` is given, write it there, with the ``trainings``.

    Raises:
        RunNotFound: If the mailbox has no run.
    """
    _, status = await read_any_layout(connection.host, lambda host: read_status(host, connection.now(), lease_timeout))
    if status is None:
        raise _no_run_error(connection)
    if json_file is not None:
        listed = {"trainings": [training.as_json() for training in trainings]} if trainings else {}
        write_json(json_file, {**status.as_json(), **listed, "requests": connection.usage.requests})
    return status


async def _connect(
    url: str, lease_timeout: float, show: Callable[[Connection], Awaitable[None]], *, waits: bool
) -> None:
    """Connect to the mailbox for reading, and call ``show`` with the connection to the run's newest stage.

    With ``waits``, a run that doesn't exist yet is tried again every few seconds, instead of raising an error.
    """
    has_reported = False
    while True:
        try:
            return await run_connected(url, lease_timeout, writes=False, work=show, newest_stage=True)
        except (DirectoryNotFound, RunNotFound) as problem:
            if not waits:
                raise
            if not has_reported:
                console.print(f"{problem.cause} Waiting for the first machine. Press Ctrl-C to stop.")
            has_reported = True
        await asyncio.sleep(REFRESH_SECONDS)


async def _follow_run(
    lease_timeout: float,
    watch: bool,
    html: Path | None,
    serve: bool,
    port: int,
    json_file: Path | None,
    connection: Connection,
) -> None:
    """Read a run's history, and show it as an HTML file, a live view in the terminal, or a served page.

    With ``watch`` or ``serve``, this refreshes the view until the user interrupts it. While the store can't be read,
    the last view stays, with a warning.
    """
    reader = HistoryReader(await view_tape_run(connection.host), connection.now)

    async def read_report() -> RunReport:
        history = await reader.read()
        if history is None:
            raise _no_run_error(connection)
        if json_file is not None:
            await _read_status(connection, lease_timeout, json_file)
        return replace(describe_history(history, lease_timeout), start=describe_start(connection))

    with console.status("reading the commit log"):
        report = await read_report()
    if html is not None:
        write_text(html, render_page(report))
        console.print(f"Wrote {html}.")
    if not watch and not serve:
        return

    with ExitStack() as stack:
        server = stack.enter_context(ReportServer(report, port)) if serve else None
        if server is not None:
            console.print(f"Open {server.url} in your browser. Press Ctrl-C to stop.")
        # In a file or a pipe, Live would print nothing until its end.
        redraws = watch and console.is_terminal and not console.is_dumb_terminal
        view = stack.enter_context(Live(console=console, auto_refresh=False)) if redraws else None
        while True:
            if server is not None:
                server.report = report
            if view is not None:
                view.update(render_report(report, *console.size), refresh=True)
            elif watch:
                console.print(render_report(report, *console.size), soft_wrap=False)
            await asyncio.sleep(REFRESH_SECONDS)
            try:
                # The training may have moved on to a further run in the same mailbox.
                stage = await connection.trainings.follow(connection.stage)
                if stage is not connection.stage:
                    connection = replace(connection, host=stage.host, stage=stage)
                    reader = HistoryReader(stage.host, connection.now)
                report = await read_report()
            except (MailboxDenied, MailboxUnavailable) as error:
                report = replace(
                    report, warnings=(f"This view is from {format_age(connection.now() - report.now)}. {error}",)
                )


def _no_run_error(connection: Connection) -> RunNotFound:
    return RunNotFound(f"There is no run at {connection.host.mailbox.url}.", "Check the URL, or start the training.")
