"""Reads the patterns of ``--exclude`` as git reads the lines of a ``.gitignore`` in the project's folder.

Special cases (Hosts):

* ``--exclude`` also takes ``./out``, ``../data/raw``, an absolute path, and several patterns with commas between them.
  A plain name, such as ``wandb``, matches in included folders too.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path

from pathspec import GitIgnoreSpec

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.utils.user_text import clean_text


class Exclusions:
    """The patterns that apply below one listed folder, ``top``.

    Attributes:
        matched: The patterns that have matched a path so far.

    Raises:
        ConfigurationError: If a pattern is malformed.
    """

    def __init__(self, patterns: Sequence[str], top: Path) -> None:
        self.matched: set[str] = set()
        specs = {pattern: _compile(pattern, top) for pattern in split_patterns(patterns)}
        # The user has named the top itself, and wants it although a pattern may cover it.
        self._specs = {pattern: spec for pattern, spec in specs.items() if not spec.match_file(f"{top}/")}
        self._all = GitIgnoreSpec([line for spec in self._specs.values() for line in spec.patterns])

    def excludes(self, path: str) -> bool:
        """Return whether an absolute path stays here. That of a folder must end with a slash."""
        verdict = self._all.check_file(path).include if self._specs else None
        if verdict is not None:
            self.matched.update(name for name, spec in self._specs.items() if spec.check_file(path).index is not None)
        return bool(verdict)


def escape(path: str | Path) -> str:
    """Return the pattern that matches only this path."""
    return re.sub(r"[][*?\\,]", r"\\\g<0>", str(path))


def split_patterns(texts: Sequence[str]) -> list[str]:
    """Return the single patterns in the values of ``--exclude``, which may be lists with commas."""
    return [pattern for text in texts for part in re.split(r"(?<!\\),|\n", text) if (pattern := clean_text(part))]


def move_pattern(pattern: str, folder: Path) -> str:
    """Return a pattern that was written for another ``folder``, such as ``..``, in a form that is right from here."""
    negation, body = _split_negation(pattern)
    is_absolute = body.startswith("~") or (body.startswith("/") and os.path.exists(body.rpartition("/")[0]))
    return pattern if folder == Path() or _is_name(body) or is_absolute else f"{negation}{folder}/{body.lstrip('/')}"


def _compile(pattern: str, top: Path) -> GitIgnoreSpec:
    """Return the matcher of absolute paths below ``top`` for one of the user's patterns."""
    negation, body = _split_negation(pattern)
    if _is_name(body):
        paths = [f"{escape(top)}/**/{body}"]
    else:
        paths = [f"{escape(Path.cwd())}/{body}", *filter(os.path.isabs, [os.path.expanduser(body)])]
    lines = [negation + os.path.normpath(path) + ("/" if body.endswith("/") else "") for path in paths]
    try:
        return GitIgnoreSpec.from_lines(lines)
    except (ValueError, re.error) as error:
        raise ConfigurationError(f"--exclude {pattern} isn't a pattern.", "Write it as in a .gitignore.") from error


def _split_negation(pattern: str) -> tuple[str, str]:
    return ("!", pattern[1:]) if pattern.startswith("!") else ("", pattern)


def _is_name(pattern: str) -> bool:
    """Return whether a pattern matches in any folder."""
    return "/" not in pattern.rstrip("/") or pattern.startswith("**/")
