"""Invites people to a run with a secret, and expels them.

An invited machine trains, but it never sees the secret, and it can neither aggregate nor write in the name of others.
The machines with the secret merge its updates. So at least one of them has to run.
"""

from gradientmail_core.algorithms.gossip import ALGORITHM_NAME
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.inspect.run_reader import list_objects
from gradientmail_core.mailbox.invitations_and_keys import MAX_MEMBER_LENGTH, is_member_name, member_of
from gradientmail_core.mailbox.protected import ProtectedMailbox
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.protocol.heartbeats_and_node_timeouts import encode_heartbeat
from gradientmail_core.protocol.keys import HEARTBEATS, HeartbeatKey, parse_live_key
from gradientmail_core.session.admin.command_connection import Connection


async def invite(connection: Connection, member: str) -> str:
    """Invite a member to a run that has a secret, and return the invitation as text, which it uses as its secret.

    A member that is invited already gets the same invitation again.

    Raises:
        ConfigurationError: If a member can't have this name, or if the connection lacks the run's secret.
        RunMismatch: If the run doesn't exist or can't have members, or if a machine with the secret has this name.
    """
    if not is_member_name(member):
        raise ConfigurationError(
            f"{member[:80]!r} can't be the name of a member.",
            f"Use 1 to {MAX_MEMBER_LENGTH} lowercase letters, digits, '_' or '-', starting and ending with a letter or "
            "digit.",
        )
    protection = _require_secret(connection)
    found = await find_run(connection.host)
    if found is None:
        raise RunMismatch(f"There is no run at {connection.store.url} yet.", "Start your first machine, then invite.")
    if found.manifest.algorithm.get("name") == ALGORITHM_NAME or found.manifest.create_guarantee != "atomic":
        raise RunMismatch(
            f"The run at {connection.store.url} can't have members.",
            "Use DiLoCo and a store with conditional writes (check it with `gradientmail doctor URL`).",
        )

    changes = (await protection.read_members()).get(member, 0)
    if _is_invited(changes):
        return (await protection.read_invitation(member)).encode()
    heartbeats = (await _read_heartbeats(connection, member)).values()
    # `expel` leaves a last heartbeat ("x": has left) for each node of the member.
    if any(changes == 0 or last.state != "x" for last in heartbeats):
        raise RunMismatch(f"{member} is the name of a machine that has the secret.", "Choose another name.")
    return (await protection.toggle_membership(member)).encode()


async def expel(connection: Connection, member: str) -> None:
    """Expel a member: nodes ignore what it writes from now on, and don't wait for it.

    Raises :class:`RunMismatch` if it isn't invited.
    """
    protection = _require_secret(connection)
    members = await protection.read_members()
    if not _is_invited(members.get(member, 0)):
        invited = ", ".join(name for name, changes in sorted(members.items()) if _is_invited(changes))
        raise RunMismatch(f"{member} is not invited to this run.", f"These are: {invited or 'nobody'}.")
    heartbeats = await _read_heartbeats(connection, member)
    await protection.toggle_membership(member)
    for last in heartbeats.values():  # else the others would wait for the member until its lease expires
        farewell = HeartbeatKey(last.node, last.number + 1, "x", last.step, last.incarnation)
        await connection.host.mailbox.put(farewell.path, encode_heartbeat(""))


def _is_invited(changes: int) -> bool:
    """Return whether a member is invited now, given the total number of its invitations and expulsions."""
    return changes % 2 == 1


def _require_secret(connection: Connection) -> ProtectedMailbox:
    """Return the connection's signing mailbox. Raises :class:`ConfigurationError` if it lacks the run's secret."""
    if connection.protection is None or not connection.protection.has_secret:
        raise ConfigurationError(
            "This needs the secret of the run.", "Set GRADIENTMAIL_SECRET as on your machines that train."
        )
    return connection.protection


async def _read_heartbeats(connection: Connection, member: str) -> dict[str, HeartbeatKey]:
    """Return the newest heartbeat of each node of a member."""
    newest: dict[str, HeartbeatKey] = {}
    for entry in await list_objects(connection.host.mailbox, HEARTBEATS + member):
        key = parse_live_key(entry.key)
        if isinstance(key, HeartbeatKey) and member_of(key.node) == member:
            last = newest.get(key.node)
            newest[key.node] = key if last is None or key.number > last.number else last
    return newest
