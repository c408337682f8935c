"""``gradientmail init``: asks three questions, then prints the lines to add to a script and a file that starts it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, Literal, TypeAlias, TypeVar

from cyclopts import Parameter
from rich.syntax import Syntax

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.launcher.launch_files import EXAMPLE_MAILBOX, STORE_VARIABLES, quote_for_shell, read_launch_file
from gradientmail_core.launcher.startup.gradientmail_hooks import TORCH_LOOP
from gradientmail_core.mailbox.urls import clean_address, find_profile_variables, find_scheme
from gradientmail_core.tools.cli.doctor import EXIT_CODES, check_store
from gradientmail_core.tools.console import console
from gradientmail_core.utils.user_text import clean_text, read_variable

Trainer: TypeAlias = Literal["lightning", "huggingface", "mlx", "loop"]
Start: TypeAlias = Literal["terminals", "ssh", "docker", "slurm", "skypilot", "kubernetes", "mac"]
Value = TypeVar("Value", bound=str)

TRAINERS: Final[Mapping[Trainer, str]] = {
    "lightning": "PyTorch Lightning",
    "huggingface": "Hugging Face Trainer or TRL",
    "mlx": "mlx-lm",
    "loop": "my own PyTorch loop",
}
CHANGES: Final[Mapping[Trainer, str]] = {
    "lightning": """\
+from gradientmail_lightning import GradientMailStrategy

-trainer = Trainer(max_steps=10_000)
+trainer = Trainer(max_steps=10_000, strategy=GradientMailStrategy())
""",
    "huggingface": """\
+from gradientmail_hf import GradientMailCallback

-trainer = Trainer(model, args, train_dataset=data)
+trainer = Trainer(model, args, train_dataset=data, callbacks=[GradientMailCallback()])
""",
    "mlx": """\
-from mlx_lm.tuner.trainer import train
+from gradientmail_mlx import train
""",
    "loop": TORCH_LOOP,
}
"""The lines that a script needs, by trainer. It gets the mailbox from the environment."""


@dataclass(frozen=True, slots=True)
class LaunchFiles:
    """The example files for one way to start machines, such as Slurm.

    Attributes:
        names: The names of the files in ``examples/launch``.
        use: The text of this choice in the menu.
    """

    names: tuple[str, ...]
    use: str


LAUNCH_FILES: Final[Mapping[Start, LaunchFiles]] = {
    "terminals": LaunchFiles(("two-terminals.sh",), "two terminals on this computer, to try it"),
    "ssh": LaunchFiles(("ssh.sh",), "machines that I reach with ssh"),
    "docker": LaunchFiles(("Dockerfile", "docker.sh"), "Docker"),
    "slurm": LaunchFiles(("slurm.sh",), "Slurm"),
    "skypilot": LaunchFiles(("skypilot.yaml",), "spot machines of several clouds, with SkyPilot"),
    "kubernetes": LaunchFiles(("Dockerfile", "kubernetes.yaml"), "Kubernetes"),
    "mac": LaunchFiles(("mac.sh",), "a Mac that joins other machines"),
}
WITHOUT_DIRECTORIES: Final[frozenset[Start]] = frozenset({"docker", "skypilot", "kubernetes"})
"""The ways to start nodes that don't see this computer's directories, so the mailbox must be a bucket."""


def prepare_training(
    *,
    trainer: Trainer | None = None,
    mailbox: Annotated[str | None, Parameter(metavar="URL")] = None,
    start: Start | None = None,
) -> int:
    """Show how to start your training on your machines.

    Asks three questions, checks the bucket, and prints the lines and the file. It changes nothing. The exit code is
    that of `gradientmail doctor`.

    Example: `gradientmail init`

    Args:
        trainer: The trainer that your script uses. Asked for if it isn't given.
        mailbox: The bucket or shared directory, with a name for the run. Asked for if it isn't given.
        start: How you start machines. Asked for if it isn't given.
    """
    trainer = trainer or ask("Which trainer does your script use?", list(TRAINERS), list(TRAINERS.values()))
    mailbox = clean_address(mailbox or ask_mailbox())
    start = start or ask("Where will you train?", list(LAUNCH_FILES), [files.use for files in LAUNCH_FILES.values()])
    if find_scheme(mailbox) is None:
        mailbox = str(Path(mailbox).expanduser().absolute())
    if start in WITHOUT_DIRECTORIES and find_scheme(mailbox) in (None, "file"):
        raise ConfigurationError(
            f"Machines started with {start} can't reach the directory {mailbox}.",
            f"Use a bucket, such as {EXAMPLE_MAILBOX}.",
        )

    console.print()
    exit_code = check_store(mailbox, races=2, mebibytes=2)
    if exit_code == EXIT_CODES["unsuitable"]:
        return exit_code

    if trainer == "loop":
        _print_heading("1. Change your script")
    else:
        _print_heading("1. Run your usual command like this, on every machine")
        console.print(f"gradientmail run {quote_for_shell(mailbox)} -- python train.py")
        console.print("\nYour script needs no change. In a notebook, add these lines instead:\n")
    console.print(Syntax(CHANGES[trainer], "diff", background_color="default"))

    variables = {name: value for name in STORE_VARIABLES if (value := read_variable(name))}
    variables |= find_profile_variables(mailbox)
    for name in LAUNCH_FILES[start].names:
        _print_heading(f"2. Save this as {name}, next to your script, which it calls train.py")
        console.print(read_launch_file(name, mailbox, variables))

    _print_heading("3. Watch the run")
    console.print(f"gradientmail status {quote_for_shell(mailbox)} --watch")
    _print_heading("Before you pay for a long run, test each kind of machine")
    console.print("gradientmail selftest")
    return exit_code


def _print_heading(text: str) -> None:
    console.print(f"\n{text}\n", style="bold")


def ask_mailbox() -> str:
    """Ask on the terminal for the mailbox's URL or path until the answer isn't empty, and return it."""
    console.print("\nWhere do your machines meet? Give a bucket or a shared directory, with a name for this run.")
    answer = ""
    while not clean_text(answer):
        answer = console.input(f"For example {EXAMPLE_MAILBOX}, or /tmp/run-1 on one computer: ").strip()
    return answer


def ask(question: str, values: Sequence[Value], descriptions: Sequence[str]) -> Value:
    """Show a numbered menu of ``descriptions``, and return the item of ``values`` that the user chooses.

    The user may type the number or the value itself. Any other answer repeats the prompt.
    """
    console.print(f"\n{question}")
    for number, description in enumerate(descriptions, start=1):
        console.print(f"  {number}  {description}")
    while True:
        answer = console.input("Number: ").strip()
        if answer in values:
            return values[values.index(answer)]
        if answer.isdecimal() and 1 <= int(answer) <= len(values):
            return values[int(answer) - 1]
