"""Tells credentials that have expired from those that were never right."""

import os
from typing import Final

CREDENTIAL_PREFIXES: Final = ("AWS_", "AZURE_", "GOOGLE_")


class Access:
    """Whether a store has accepted a write. From then on, its refusals are outages."""

    def __init__(self, has_worked: bool = False) -> None:
        self.has_worked = has_worked


_accesses: dict[tuple[str, int], Access] = {}


def find_access(url: str) -> Access:
    """Return this process's access to ``url``. It outlasts a session, because keys also expire between trainings.

    A program that sets other credentials starts again, so that it gets an error if they are wrong.
    """
    variables = frozenset(item for item in os.environ.items() if item[0].startswith(CREDENTIAL_PREFIXES))
    return _accesses.setdefault((url, hash(variables)), Access())
