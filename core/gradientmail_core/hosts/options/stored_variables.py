"""Finds the value of a variable that isn't exported, but kept in a file: a ``.env``, or Hugging Face's token."""

import io
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from dotenv.main import DotEnv

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import join_names
from gradientmail_core.hosts.hub.cache import find_home
from gradientmail_core.utils.user_text import read_saved_text

_OTHER_FILES: Final = ("*.env", ".env.local", "*/*.env")
_HUB_TOKENS: Final = ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN")


def find_stored_value(name: str, environment: Mapping[str, str], project: Path) -> str | None:
    """Return the value that a file has for a variable; None if none has one.

    The nearest ``.env`` in or above the project comes first, as in python-dotenv. Then come the project's other such
    files, and the token of ``hf auth login``.

    Raises:
        ConfigurationError: If the project's other files disagree.
    """
    nearest = [folder / ".env" for folder in (project, *project.parents) if os.path.isfile(folder / ".env")][:1]
    others = sorted(path for pattern in _OTHER_FILES for path in project.glob(pattern))
    for paths in (nearest, others):
        values = {path: found[name] for path in paths if name in (found := read_dotenv(path))}
        if len(set(values.values())) > 1:
            files = join_names([os.path.relpath(path, project) for path in values])
            raise ConfigurationError(f"--env names {name}, which differs in {files}.", "Export the one that you mean.")
        if values:
            return next(iter(values.values()))

    if name not in _HUB_TOKENS:
        return None
    token_file = Path(environment.get("HF_TOKEN_PATH") or find_home(environment) / "token").expanduser()
    return next(filter(None, map(environment.get, _HUB_TOKENS)), None) or _read(token_file).strip() or None


def read_dotenv(path: Path) -> dict[str, str]:
    """Return the variables of a ``.env`` file as ``load_dotenv`` would set them; none if it can't be read."""
    values = DotEnv(None, io.StringIO(_read(path)), override=False).dict()  # ${NAME} prefers an exported variable
    return {name: value for name, value in values.items() if value is not None}


def _read(path: Path) -> str:
    """Return the text of a file; empty if there is none."""
    with suppress(OSError, ValueError):
        return read_saved_text(path)
    return ""
