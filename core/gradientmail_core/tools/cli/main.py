"""The entry point of ``gradientmail``. A subcommand's module is imported only when that subcommand is used."""

import shlex
import sys
from collections.abc import Sequence
from typing import Final

from cyclopts import App, CycloptsError, Group, Parameter

from gradientmail_core.errors import GradientMailError

FAILED = 1
USAGE_ERROR = 2
INTERRUPTED = 130

EVERYDAY: Final = Group("Everyday commands", sort_key=0)
MORE: Final = Group("More commands", sort_key=1)
OPTIONS: Final = Group("Options", sort_key=2)
EVERYDAY_COMMANDS: Final = ("run", "status", "export", "plan")
COMMANDS: Final = {
    "run": ("run:share_command", "Share a training among machines, without changing it."),
    "status": ("status:show_status", "Show a run's progress and machines, and list the trainings."),
    "export": ("export:export_model", "Write the merged model to a file."),
    "plan": ("plan:plan_run", "Tell how much sooner more machines finish, and what they cost."),
    "compare": ("compare:compare_command", "Check on this computer that a training is shared right."),
    "init": ("init:prepare_training", "Show how to start your training on your machines."),
    "doctor": ("doctor:check_store", "Check whether a bucket or directory works for a run."),
    "selftest": ("selftest:check_machine", "Check whether training works on this machine's device."),
    "fork": ("fork:fork_job", "Start a new run from an earlier model of a job."),
    "gc": ("gc:collect_garbage", "Delete files that crashed machines left behind."),
    "clean": ("clean:clean_up", "Remove trainings, or what your runs have left on hosts."),
    "migrate": ("migrate:migrate_run", "Convert a run of an earlier version."),
    "syncer": ("syncer:merge_for_run", "Merge for a run on a machine that doesn't train."),
    "invite": ("members:invite_member", "Let somebody train in your run without its secret."),
    "expel": ("members:expel_member", "Expel a member that you invited."),
}
"""Each subcommand's ``module:function`` in this package, and its line in ``--help``, in that list's order.

The line repeats the docstring's first, because importing all commands for it would take a second.
"""
BEFORE_COMMAND: Final = {"run": "[URL] [OPTIONS]", "compare": "[OPTIONS]"}
"""The subcommands that end in ``-- COMMAND``, with the part of their usage line before the dashes."""


def build_app(*, for_overview: bool = False) -> App:
    """Build the cyclopts application with all subcommands, without importing their modules.

    Args:
        for_overview: Whether the subcommands are only listed, with one line each in place of their own help.
    """
    app = App(
        "gradientmail",
        help="Train one model on several machines, through ssh, a bucket or a shared directory.\n\n"
        "Run `gradientmail COMMAND --help` for the options of a command and an example.",
        help_format="markdown",
        default_parameter=Parameter(negative=(), show_default=lambda value: str(value) if value else None),
        version=_find_version,
        suppress_keyboard_interrupt=False,
    )
    for order, (name, (function, summary)) in enumerate(COMMANDS.items()):
        help_text = summary if for_overview else None
        group = EVERYDAY if name in EVERYDAY_COMMANDS else MORE
        app.command(f"gradientmail_core.tools.cli.{function}", name=name, help=help_text, group=group, sort_key=order)
    app.register_install_completion_command(help="Install completion for bash, zsh or fish.", group=OPTIONS)
    for name in ("--help", "--version"):
        app[name].group = OPTIONS
    return app


def _find_version() -> str:
    from importlib.metadata import version

    return version("gradientmail-trainers")


def run_command(arguments: Sequence[str]) -> int:
    """Parse a ``gradientmail`` command line, run the subcommand, and return its exit code.

    Args:
        arguments: The words after ``gradientmail``.

    Raises:
        CycloptsError: For wrong usage.
        GradientMailError: If the subcommand fails.
    """
    app = build_app(for_overview=not COMMANDS.keys() & arguments)
    if arguments and arguments[0] in BEFORE_COMMAND:
        name = arguments[0]
        app[name].usage = f"Usage: gradientmail {name} {BEFORE_COMMAND[name]} -- COMMAND"
        arguments = _pack_command(arguments)
    elif arguments and arguments[0] == "export":
        arguments = _move_config_folder(list(arguments))
    result = app(arguments, exit_on_error=False, print_error=False, result_action="return_value")
    return result if isinstance(result, int) else 0


def _pack_command(arguments: Sequence[str]) -> Sequence[str]:
    """Turn the words after ``--`` into one hidden option ``--command``, so that none is mistaken for the URL.

    Without ``--``, only the subcommand's name and a flag for help are returned.
    """
    if "--" not in arguments:
        return [arguments[0], *{"-h", "--help"}.intersection(arguments)]  # the command then explains the dashes
    dashes = arguments.index("--")
    return [*arguments[:dashes], f"--command= {shlex.join(arguments[dashes + 1 :])}"]


def _move_config_folder(arguments: list[str]) -> list[str]:
    """Return the arguments of ``gradientmail export`` with ``--hf FOLDER`` moved to the end, before any ``--``.

    The flag's value is optional, so the parser would take a URL after it for a second value.
    """
    end = arguments.index("--") if "--" in arguments else len(arguments)
    for index, argument in enumerate(arguments[: end - 1]):
        if argument.partition("=")[0] == "--hf" and not arguments[index + 1].startswith("-"):
            stop = index + (2 if argument == "--hf" else 1)
            return arguments[:index] + arguments[stop:end] + arguments[index:stop] + arguments[end:]
    return arguments


def main() -> int:
    """Run the command that the user typed and return the exit code: 1 for an error, 2 for wrong usage."""
    arguments = sys.argv[1:]
    try:
        return run_command(arguments)
    except CycloptsError as error:
        print(f"gradientmail: {error}", file=sys.stderr)
        return USAGE_ERROR
    except GradientMailError as error:
        print(f"gradientmail {arguments[0]}: {error}", file=sys.stderr)
        return FAILED
    except EOFError:
        print(f"\ngradientmail {arguments[0]}: No answer. Use a terminal, or give the options.", file=sys.stderr)
        return USAGE_ERROR
    except KeyboardInterrupt:
        print("\nInterrupted.", file=sys.stderr)
        return INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
