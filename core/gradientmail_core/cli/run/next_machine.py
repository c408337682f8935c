"""The command that adds another machine, without secrets: users paste it into chats, and logs keep it."""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from gradientmail_core.cli.launch_files import STORE_VARIABLES, quote_for_shell
from gradientmail_core.session.environment_variables import SHARED_VARIABLES
from gradientmail_core.user_text import ENV_PREFIX, read_variable

HIDDEN: Final = "..."
MIN_SECRET_LENGTH: Final = 8
"""A shorter value of a variable, such as ``true``, would be found in harmless arguments."""

_SECRET_NAME: Final = re.compile(
    r"(?i)(token|secret|passw(or)?d|passphrase|credentials?|auth|authorization|\bsig|signature|key|key.id|connection.string)$"
)
_HARMLESS_NAME: Final = re.compile(
    r"(?i)(?<![a-z])((bos|eos|pad|unk|sep|cls|mask|stop|image|per).token|(text|input|output|label|prompt).key)$"
)
_ASSIGNMENT: Final = re.compile(r"""([\w.-]+)["']?(?:=|: *)|(--[\w.-]+) +""")
_VALUE: Final = re.compile(r""""[^"]*"|'[^']*'|(Bearer )?[^\s&]+""")
_KNOWN_FORMS: Final = re.compile(r"\b(hf_[A-Za-z0-9]{20,}|sk-[\w-]{20,}|gh[pos]_\w{20,})|(?<=://)[^/\s]+(?=@)")


def describe_next_machine(words: Sequence[str], environment: Mapping[str, str]) -> str:
    """Return the message with the command line ``words``, and with the variables that all machines need."""
    values = {name: read_variable(name, environment) for name in (*STORE_VARIABLES, *SHARED_VARIABLES)}
    settings = [f"{name}={quote_for_shell(_hide_within(value))}" for name, value in values.items() if value]
    if ENV_PREFIX + "SECRET" in environment:
        settings.append(f"{ENV_PREFIX}SECRET={HIDDEN}")
    line = " ".join([*settings, *map(quote_for_shell, hide_secrets(words, environment))])
    return f"To add a machine, give it the same files and access to the mailbox, and run there:\n\n    {line}\n"


def hide_secrets(words: Sequence[str], environment: Mapping[str, str]) -> list[str]:
    """Return ``words`` without what its name, its form or a variable of the ``environment`` shows to be secret."""
    secrets = [read_variable(name, environment) or "" for name in environment if _is_secret(name)]
    shown = []
    for before, word in zip(["", *words], words, strict=False):
        name, equals, _ = word.partition("=")
        if re.fullmatch(r"-[\w.-]+", before) and _is_secret(before) and not word.startswith("--"):
            word = HIDDEN
        elif equals and name.startswith("-") and _is_secret(name):
            word = f"{name}={HIDDEN}"
        for secret in secrets:
            word = word.replace(secret, HIDDEN) if len(secret) >= MIN_SECRET_LENGTH else word
        shown.append(_hide_within(word))
    return shown


def _hide_within(text: str) -> str:
    """Hide the secrets in a URL, a JSON object or a line for a shell."""
    text = _KNOWN_FORMS.sub(HIDDEN, text)
    for name in reversed(list(_ASSIGNMENT.finditer(text))):
        if _is_secret(name[1] or name[2]) and (value := _VALUE.match(text, name.end())):
            text = text[: value.start()] + HIDDEN + text[value.end() :]
    return text


def _is_secret(name: str) -> bool:
    return bool(_SECRET_NAME.search(name)) and not _HARMLESS_NAME.search(name)
