"""Finds out to which run on a tracker's server a callback or a logger writes.

Machines that write to the same run must divide the job's log among them. No interface of the trainers names that run,
so the trackers' clients are asked. Any other logger gets the whole log on every machine, with equal values.
"""

import hashlib
from collections.abc import Iterable
from types import ModuleType
from typing import Any


def find_tracker_run(owner: object, clients: Iterable[object]) -> str | None:
    """Return a digest of the run to which ``owner`` writes; None if that is unknown, or a file on this machine.

    Args:
        owner: A callback or a logger.
        clients: Objects of the owner, among which may be a tracker's module, its client or its run.
    """
    for client in clients:
        is_module = isinstance(client, ModuleType)
        library = str(getattr(client, "__name__", "") if is_module else type(client).__module__).partition(".")[0]
        if isinstance(run := _read_run_id(library, owner, client), str):
            # A script may write to one run through two callbacks, and each needs all entries.
            return hashlib.sha256(f"{type(owner).__name__} {library} {run}".encode()).hexdigest()[:32]
    return None


def _read_run_id(library: str, owner: object, client: Any) -> object:
    """Return the id of the run that a ``client`` from this ``library`` writes to, or None."""
    if library == "mlflow":
        if not hasattr(client, "active_run"):  # a client serves many runs, so its owner has the id
            return getattr(owner, "run_id", None)
        run = client.active_run()
        return None if run is None else run.info.run_id
    if library == "wandb":
        run = getattr(client, "run", client)
        is_online = not getattr(run, "offline", True) and not getattr(run, "disabled", False)
        return f"{run.project} {run.id}" if is_online else None
    return None
