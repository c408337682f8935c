"""Turns the mailbox that a user gave into the URL or path that was meant.

A URL that isn't recognized would be taken for a directory on this machine, where a node trains alone.
"""

import functools
import logging
import os
import re
from urllib.parse import unquote

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.user_text import QUOTES, clean_text

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://")
_MISTYPED_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+:|(?:s3|r2|gs|az|hf)//")
# A dollar sign within a name, as in "a$b", is more likely a part of the name than a variable.
_VARIABLE = re.compile(r"\$\{.*?\}|\$\(.*?\)|\{\{.*?\}\}|\$[A-Z_]\w+|(?<![^/])\$[A-Za-z_]\w*|%[A-Z]*[G-Z_][A-Z_]*%")
_FREE_PREFIX = re.compile(r"(?:gs|gcs|az|abfss?)://[^/]*/([^?]*)")
"""These stores accept any prefix, so a run may be stored under the name of a variable."""

logger = logging.getLogger("gradientmail")


def find_scheme(address: str) -> str | None:
    """Return the scheme of a URL in lower case; None for a path."""
    match = _SCHEME.match(address)
    return match[1].lower() if match else None


def clean_address(mailbox: str | os.PathLike[str]) -> str:
    """Return the URL or path without quotes and white space around it.

    Raises :class:`ConfigurationError` if it is neither, or contains a variable. A directory that exists keeps
    its name.
    """
    given = os.fspath(mailbox)
    address = clean_text(given)
    if os.path.isabs(given) and os.path.isdir(given) and not os.path.isdir(address):
        return given
    scheme = find_scheme(address)
    if scheme is None:
        _check_path(address)
    if not re.search("://[^/]*@", address):  # such a URL is refused later, by a message that quotes nothing
        _check_variables(unquote(address[len("file://") :]) if scheme == "file" else address)
    return address


def _check_variables(address: str) -> None:
    free_prefix = _FREE_PREFIX.match(address)
    for variable in _VARIABLE.finditer(address):
        folder = address[: variable.end()] + address[variable.end() :].partition("/")[0]
        is_in_free_prefix = free_prefix and free_prefix.start(1) <= variable.start() < free_prefix.end(1)
        if is_in_free_prefix or os.path.isdir(os.path.expanduser(folder)):
            _warn_once(address, variable[0])
        else:
            raise ConfigurationError(
                f"The mailbox contains the variable {variable[0]}, which nothing has replaced by its value.",
                "Write the value itself. If a directory really has this name, create it first.",
            )


@functools.cache
def _warn_once(address: str, variable: str) -> None:
    logger.warning("The mailbox contains %s. This is used as a name, and not replaced by a variable's value.", variable)


def _check_path(path: str) -> None:
    if not path or "\0" in path:
        raise ConfigurationError(
            f"The mailbox {path!r} is neither a path nor a URL.", "Use a directory or a URL such as s3://bucket/run."
        )
    if _MISTYPED_SCHEME.match(path):
        raise ConfigurationError(
            f"{path!r} is neither a path nor a URL.", "Write '://' after the scheme, as in s3://bucket/run."
        )
    if not os.path.isabs(path) and ":/" in path:
        raise ConfigurationError(
            "The mailbox has other text, such as a quotation mark, in front of its URL.",
            "Give only the URL, as in s3://bucket/run.",
        )
    if path[0] in QUOTES and not os.path.isdir(path):
        raise ConfigurationError(f"The mailbox {path!r} starts with a quotation mark.", "Remove it.")
