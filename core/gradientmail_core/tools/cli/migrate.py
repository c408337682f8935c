"""``gradientmail migrate URL``: converts a run of an earlier version, so that today's nodes can continue it."""

import asyncio
from dataclasses import replace

from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import join_names
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.membership.store_capabilities import adapt_mailbox, capabilities_from
from gradientmail_core.migrate.job_upgrade import needs_upgrade, upgrade_job
from gradientmail_core.migrate.tape.conversion import Conversion, convert_run
from gradientmail_core.migrate.tape.converted_mailbox import CONVERTED_FOLDER
from gradientmail_core.session.admin.command_connection import Connection, run_connected
from gradientmail_core.tools.cli.shared_options import DEFAULT_LEASE, LeaseTimeout, Url
from gradientmail_core.tools.console import console


def migrate_run(url: Url, /, *, lease_timeout: LeaseTimeout = DEFAULT_LEASE) -> None:
    """Convert a run of an earlier version.

    Stop its nodes first. Afterwards, start your script with the same URL. Earlier versions can't open a converted job.
    If the command is interrupted, run it again.

    Example: `gradientmail migrate s3://my-bucket/run-1`
    """
    with console.status("reading the run") as progress:

        async def convert(connection: Connection) -> Conversion:
            host = replace(connection.host, emit=lambda event: console.print(str(event)))
            return await convert_run(host, connection.now, progress.update)

        conversion = asyncio.run(run_connected(url, lease_timeout, writes=False, work=convert, is_converting=True))
    for note in conversion.notes:
        console.print(note)
    if not conversion.is_new:
        if asyncio.run(run_connected(url, lease_timeout, writes=False, work=_upgrade, newest_stage=True)):
            console.print("Converted the job. Start your script with the same URL.")
        else:
            console.print("The run needs no conversion: this version can continue it.")
        return
    nodes = join_names(conversion.checkpoints)
    checkpoints = f", with the remote checkpoints of {nodes}" if nodes else ""
    console.print(f"Converted the run{checkpoints}. Start your script with the same URL.")
    console.print(f"The run continues in the folder {CONVERTED_FOLDER}/. The old files beside it are unchanged.")


async def _upgrade(connection: Connection) -> bool:
    """Convert the run in which training continues if it is a job of an earlier format, and return whether it was."""
    host = replace(connection.host, emit=lambda event: console.print(str(event)))
    found = await find_run(host)
    if found is None or not needs_upgrade(found.manifest):
        return False
    if connection.protection is not None and not connection.protection.has_secret:
        raise RunMismatch("An invitation doesn't allow to convert a job.", "Run this command with the secret.")
    await upgrade_job(replace(host, mailbox=adapt_mailbox(host, capabilities_from(found.manifest))), found)
    return True
