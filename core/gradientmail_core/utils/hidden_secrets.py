"""Hides the secrets in a command that is shown or stored: users paste it into chats, and logs keep it."""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.utils.user_text import read_variable

HIDDEN: Final = "..."
MIN_SECRET_LENGTH: Final = 8
"""A shorter value of a variable, such as ``true``, would be found in harmless arguments."""
MIN_KEY_LENGTH: Final = 16
"""Services issue no shorter keys. A shorter value of ``--dataset_key`` or ``--placeholder_token`` is a plain word."""

_SECRET_NAME: Final = re.compile(
    r"(?i)(token|secret|passw(or)?d|passphrase|credentials?|auth|authorization|\bsig|signature|key|key.id|connection.string)$"
)
_HARMLESS_NAME: Final = re.compile(
    r"(?i)(?<![a-z])((bos|eos|pad|unk|sep|cls|mask|stop|image|per).token|(text|input|output|label|prompt).key)$"
)
_AMBIGUOUS_NAME: Final = re.compile(r"(?i)[a-z][ _.-](key|token)$")
_ACCESS_WORD: Final = re.compile(r"(?i)api|access|account|auth|crypt|hf|hub|license|private|sas|secret|session|wandb")
_ASSIGNMENT: Final = re.compile(r"""((?:\b[A-Za-z]+ (?=\w+: ))?[\w.-]+)["']?(?:=|: *)|(--[\w.-]+) +""")
_VALUE: Final = re.compile(r""""[^"]*"|'[^']*'|(Bearer )?[^\s&]+""")
_KNOWN_FORMS: Final = re.compile(
    r"\b(hf_[A-Za-z0-9]{20,}|sk-[\w-]{20,}|gh[pos]_\w{20,})|(?<=://)(?:(?<!ssh://)|(?=[^/\s@]*:))[^/\s]+(?=@)"
)


def check_filled_in(words: Sequence[str]) -> None:
    """Raise :class:`ConfigurationError` if a pasted command still has ``...`` in place of a secret option's value."""
    for previous_word, word in zip(["", *words], words, strict=False):
        name, _, value = word.partition("=") if "=" in word else (previous_word, "", word)
        if value == HIDDEN and _SECRET_NAME.search(name) and not _HARMLESS_NAME.search(name):
            raise ConfigurationError(f"The value of {name} is {HIDDEN}", "Fill in the one from the first machine.")


def hide_secrets(words: Sequence[str], environment: Mapping[str, str]) -> list[str]:
    """Return a command's words with ``...`` in place of each value that looks secret.

    A value is recognized by its option's name, such as ``--token``, by its form, such as ``hf_...``, or because a
    variable of the ``environment`` with a secret's name has the same value.
    """
    secrets = [read_variable(name, environment) or "" for name in environment if _is_secret(name, environment[name])]
    shown = []
    for previous_word, word in zip(["", *words], words, strict=False):
        name, equals, value = word.partition("=")
        if re.fullmatch(r"-[\w.-]+", previous_word) and _is_secret(previous_word, word) and not word.startswith("--"):
            word = HIDDEN
        elif equals and name.startswith("-") and _is_secret(name, value):
            word = f"{name}={HIDDEN}"
        for secret in secrets:
            word = word.replace(secret, HIDDEN) if len(secret) >= MIN_SECRET_LENGTH else word
        shown.append(hide_within(word))
    return shown


def hide_within(text: str) -> str:
    """Return a URL, a JSON object or a shell line with ``...`` in place of each secret inside it."""
    text = _KNOWN_FORMS.sub(HIDDEN, text)
    # From the end, so that a replacement doesn't shift the positions of the remaining matches.
    for assignment in reversed(list(_ASSIGNMENT.finditer(text))):
        value = _VALUE.match(text, assignment.end())
        if value and _is_secret(assignment[1] or assignment[2], value[0]):
            text = text[: value.start()] + HIDDEN + text[value.end() :]
    return text


def _is_secret(name: str, value: str) -> bool:
    """Return whether an option or variable probably holds a secret, judging by its name and its value.

    Names such as ``api_key`` or ``password`` do. Names such as ``pad_token``, empty and boolean values, and short
    values of ambiguous names such as ``dataset_key`` don't.
    """
    is_plain_word = len(value) < MIN_KEY_LENGTH and _AMBIGUOUS_NAME.search(name) and not _ACCESS_WORD.search(name)
    if is_plain_word or value.lower() in ("", "true", "false", "none"):
        return False
    return bool(_SECRET_NAME.search(name)) and not _HARMLESS_NAME.search(name)
