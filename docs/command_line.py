"""Writes ``reference/command-line.md`` from the texts of ``--help``."""

import re

from gradientmail_core.tools.cli.main import BEFORE_COMMAND, build_app

_USAGE = re.compile(r"```console\n(gradientmail (?P<command>\S+).*)\n```")


def render_command_line() -> str:
    """Return the list of commands, and a section with the options of each, as Markdown."""
    page = build_app().generate_docs(output_format="markdown")
    page = page[page.index("**Everyday commands**") :]  # a second list of the commands precedes this one
    # The site would give this heading another anchor than the repository's browser does.
    page = page.replace("## gradientmail --install-completion", "## gradientmail install-completion")
    return _USAGE.sub(_format_usage, page).strip()


def _format_usage(usage: re.Match[str]) -> str:
    command = usage["command"]
    if command == "--install-completion":  # cyclopts would add the words with which this process was started
        return f"Usage: `gradientmail {command} [OPTIONS]`"
    line = f"gradientmail {command} {BEFORE_COMMAND[command]} -- COMMAND" if command in BEFORE_COMMAND else usage[1]
    return f"Usage: `{line}`"
