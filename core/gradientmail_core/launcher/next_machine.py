"""Shows the command that adds another machine, without secrets."""

from collections.abc import Mapping, Sequence

from gradientmail_core.launcher.launch_files import STORE_VARIABLES, quote_for_shell
from gradientmail_core.session.runtime.environment_variables import SHARED_VARIABLES
from gradientmail_core.utils.hidden_secrets import HIDDEN, hide_secrets, hide_within
from gradientmail_core.utils.user_text import ENV_PREFIX, read_variable


def describe_next_machine(words: Sequence[str], environment: Mapping[str, str]) -> str:
    """Return the message that shows the user the shell line to run on another machine, with secrets hidden.

    Args:
        words: The command for that machine.
        environment: This machine's variables. Those that all machines need are put in front of the command.
    """
    values = {name: read_variable(name, environment) for name in (*STORE_VARIABLES, *SHARED_VARIABLES)}
    settings = [f"{name}={quote_for_shell(hide_within(value))}" for name, value in values.items() if value]
    if ENV_PREFIX + "SECRET" in environment:
        settings.append(f"{ENV_PREFIX}SECRET={HIDDEN}")
    line = " ".join([*settings, *map(quote_for_shell, hide_secrets(words, environment))])
    text = f"To add a machine, give it the same files and access to the mailbox, and run there:\n\n    {line}\n"
    has_hidden_values = line.count(HIDDEN) > sum(word.count(HIDDEN) for word in words)
    if has_hidden_values:
        text += f"\nValues that may be secret are hidden. Replace each {HIDDEN} by the value on this machine.\n"
    return text
