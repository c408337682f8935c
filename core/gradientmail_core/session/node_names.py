"""The names of nodes: by default, when invited, and after resuming from a checkpoint.

If a restarted node has the name of the checkpoint's node, the other nodes don't wait for the old process, and elastic
batches continue where it stopped. But several nodes may resume from copies of one checkpoint, and each needs a name of
its own. So only one process uses the name again, on the machine that wrote the checkpoint.
"""

import os
import re
import secrets
import socket
import tempfile
from pathlib import Path

from gradientmail_core.adapters.file_locks import Claim, claim_file
from gradientmail_core.mailbox.keyring import member_of, parse_invitation
from gradientmail_core.protocol.keys import MAX_NODE_LENGTH
from gradientmail_core.session.secret import resolve_secret

_CLAIMS: dict[str, Claim] = {}


def default_node() -> str:
    """Return a new name for this process: its host's name and six random hex digits."""
    host = re.sub(r"[^a-z0-9]+", "-", socket.gethostname().lower()).strip("-")[:40] or "node"
    return f"{host}-{secrets.token_hex(3)}"


def name_node(node: str, secret: str | os.PathLike[str] | None) -> tuple[str, bool]:
    """Return the name of this node in the run, and whether it was invited.

    The name of an invited node starts with that of the member, such as ``alice.gpu-1``.
    """
    invitation = parse_invitation(resolve_secret(secret, os.environ) or "")
    if invitation is None:
        return node, False
    if member_of(node) != invitation.member:
        rest = node[-(MAX_NODE_LENGTH - len(invitation.member) - 1) :].lstrip("._-")
        node = f"{invitation.member}.{rest}"
    return node, True


def new_node_name() -> str:
    """Return a new name for this process."""
    name = default_node()
    _claim_name(name)
    return name


def resume_node_name(saved: str, own: str) -> str:
    """Return the name for a node that resumes a checkpoint of node ``saved``: that name, or else its ``own``."""
    is_from_here = saved.rpartition("-")[0] == default_node().rpartition("-")[0]
    return saved if is_from_here and _claim_name(saved) else own


def _claim_name(name: str) -> bool:
    if name not in _CLAIMS:
        user = os.getuid() if hasattr(os, "getuid") else "user"
        claim = claim_file(Path(tempfile.gettempdir(), f"gradientmail-{user}", f"{name}.lock"))
        if claim is None:
            return False
        _CLAIMS[name] = claim
    return True
