"""Connects a session or a command to a store, with the secret of the run if there is one."""

import os
import re
import unicodedata
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from gradientmail_core.clock import Clock
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import ObjectIgnored
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.conditional_write_probe import PROBE_PREFIX
from gradientmail_core.mailbox.protected import Contents, ProtectedMailbox
from gradientmail_core.protocol.keys import BASE, BLOBS, COMMITS, JOB, MANIFEST, MEMBERS, SNAPSHOTS
from gradientmail_core.session.environment_variables import ENV_PREFIX
from gradientmail_core.user_text import clean_text, read_saved_text

RUN_CONTENTS: Final = Contents(
    permanent=(MANIFEST, COMMITS),
    self_verifying=(BLOBS, BASE, SNAPSHOTS),
    shared=(
        BLOBS,
        BASE,
        "live/latest/",
        "live/missing/",
        "units/",
        "ranks/",
        "orders/",
        "barriers/",
        JOB,
        PROBE_PREFIX,
    ),
    owned=re.compile(r"(?:live/heartbeats/|live/deltas/\d{10}/|checkpoints/)([a-z0-9._-]+)"),
    members=MEMBERS,
    unprotected_run=MANIFEST,
)

_PATH: Final = re.compile(r"[/~.]|[\w./-]+\.[A-Za-z]{2,8}\Z")
"""A text that names a file, as ``/run/secrets/run-1``, ``./run-1`` and ``keys/run-1.secret`` do."""


def resolve_secret(secret: str | os.PathLike[str] | None, environment: Mapping[str, str]) -> str | None:
    """Return the run's secret: ``secret``, or ``GRADIENTMAIL_SECRET``, or None.

    Either may be an invitation instead, or name a file that holds one or the other. Raises :class:`ConfigurationError`
    if it is empty, or if the file can't be read.
    """
    literal = _read_literal_secret(secret, environment)
    return None if literal is None else _clean_secret(literal)


def _clean_secret(literal: str) -> str:
    if not (secret := clean_text(literal)):  # often the output of a command that failed; the run must not be public
        raise ConfigurationError("The secret is empty.", f"Set it, or leave out secret= and {ENV_PREFIX}SECRET.")
    return unicodedata.normalize("NFKC", secret)  # editors and keyboards encode accents and spaces differently


def _read_literal_secret(secret: str | os.PathLike[str] | None, environment: Mapping[str, str]) -> str | None:
    """The secret with its quotes, and with the byte order mark of a file in UTF-8."""
    value = secret if secret is not None else environment.get(ENV_PREFIX + "SECRET")
    if value is None:
        return None
    if isinstance(value, str):
        if not _is_path(clean_text(value)):
            return value.strip()
        value = clean_text(value)
    path = Path(value).expanduser()
    try:
        return read_saved_text(path, keep_mark=True).strip()
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not a text file"
        raise ConfigurationError(f"The secret can't be read from {path}: {reason}.", "Check the path.") from error


def _is_path(value: str) -> bool:
    """Return True if ``value`` is a file, or looks like one: a mistyped path must not become a guessable secret."""
    is_base64 = value.endswith("=")  # it may start with a slash
    return os.path.isfile(value) or (_PATH.match(value) is not None and not is_base64)


def protect_mailbox(
    mailbox: Mailbox,
    secret: str | os.PathLike[str] | None,
    clock: Clock,
    emit: Callable[[ObjectIgnored], None],
    *,
    encrypt: bool = False,
) -> Mailbox:
    """Return ``mailbox``, protected if there is a secret.

    Raises :class:`ConfigurationError` if ``encrypt`` is set without one.
    """
    literal = _read_literal_secret(secret, os.environ)
    if literal is not None:
        return ProtectedMailbox(
            mailbox, _clean_secret(literal), clock, emit, encrypt=encrypt, contents=RUN_CONTENTS, literal_secret=literal
        )
    if encrypt:
        raise ConfigurationError("Encryption needs a secret.", f"Pass secret=..., or set {ENV_PREFIX}SECRET.")
    return mailbox
