"""Describes the command of this process, so that machines can compare theirs."""

import hashlib
import importlib
import itertools
import json
import math
import os
import re
import secrets
import sys
import tomllib
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from gradientmail_core.adapters.description.file_contents import describe_content, digest_bytes, list_change_times
from gradientmail_core.protocol.training_records import IN_FILE, POSITIONAL, SCRIPT, Command, Content
from gradientmail_core.session.trainings import machine_options
from gradientmail_core.session.trainings.machine_options import BATCH_FACTORS, MAX_OPTIONS, encode_value, is_among
from gradientmail_core.utils.loaded_files import LOADED_FILES, read_as_loaded
from gradientmail_core.utils.notebooks import find_kernel

FILE_BYTES: Final = 1 << 20
"""How much of a file goes into the digest of a whole command."""
CONFIGURATION_BYTES: Final = 1 << 16
"""The largest file that is read as a configuration. A larger one holds data."""
MAX_CONFIGURATIONS: Final = 32
"""A script that reads more such files has its data in them, and records are limited."""
_READ_SUFFIXES: Final = (".py", ".yaml", ".yml", ".toml", ".json", ".jsonl", ".csv", ".parquet")
_OWN_PACKAGES: Final = ("gradientmail_core", "gradientmail_hf", "gradientmail_lightning", "gradientmail_mlx")


def read_command() -> list[str]:
    """Return the words of this process's command, as in ``sys.argv``.

    A notebook has no command. Its kernel was started with other words on each machine, and after each restart.
    """
    application = getattr(find_kernel(), "parent", None)
    started_with = getattr(application, "argv", [])
    if started_with and sys.argv[1 : 1 + len(started_with)] == started_with:  # `%run` puts its script's words there
        return ["notebook", *sys.argv[1 + len(started_with) :]]
    return sys.argv


def describe_command(
    words: Sequence[str], started_at: float = math.inf, outputs: Collection[str] = (), known: Collection[str] = ()
) -> Command:
    """Return the options of a command line, the files that they name, and its code, in a form that can be compared.

    Args:
        words: The command line, as in ``sys.argv``. The first word is the script.
        started_at: When the command began to write files, in seconds since 1970.
        outputs: The folders in which the trainer saves. An option that is a path to one of them is the machine's.
        known: Names of further options that the trainer knows to be the machine's.
    """
    options: dict[str, str] = {}
    paths: dict[str, Content] = {}
    batch = 1
    folders = {os.path.abspath(folder) for folder in outputs} - {os.getcwd()}
    listed = _list_options(words[1:])
    for name, label, text in itertools.islice(listed, MAX_OPTIONS):
        # A bare word may be a setting, after which the script names its output.
        is_output = os.sep in text and os.path.abspath(text) in folders
        if is_output or name in known or machine_options.is_machine_option(name, text):
            batch *= int(text) if is_among(name, BATCH_FACTORS) and text.isdecimal() else 1
            continue
        while label in options:  # from a second configuration
            label = f"+{label}"
        options[label] = encode_value(text.replace(os.path.join(os.getcwd(), ""), ""))  # hosts have it elsewhere
        if text and text.isprintable() and not machine_options.is_number(text):
            content = describe_content(text, started_at)
            if content.files:
                paths[label] = content
    if rest := list(listed):
        options["further options"] = encode_value(rest)

    code = {SCRIPT: encode_value(os.path.basename(words[0]))}  # a library's script counts by its name
    for name, path in itertools.islice(list_code(words[0]).items(), MAX_OPTIONS):
        with suppress(OSError):
            source = read_as_loaded(path)
            code[name] = secrets.token_hex(6) if source is None else digest_bytes(source)  # unknown equals nothing
    return Command(options, code, str(batch), paths, configurations=_digest_configurations(words, started_at))


def _digest_configurations(words: Sequence[str], started_at: float) -> dict[str, str]:
    """Return digests of the project's files of settings that this process has read, unless its ``words`` name them.

    Files that were written after ``started_at`` and then read are the script's own, such as a tracker's or a cache's.
    """

    def is_own(path: str, content: bytes) -> bool:
        try:
            return os.path.getmtime(path) >= started_at and Path(path).read_bytes() == content
        except OSError:  # a temporary file
            return True

    named = {os.path.realpath(word.rpartition("=")[2]) for word in words if word.isprintable()}
    project = os.path.join(os.path.realpath(os.getcwd()), "")
    digests = {
        path.removeprefix(project): digest_bytes(content)
        for path, content in sorted(LOADED_FILES.versions.copy().items())
        if content is not None and path.startswith(project) and path not in named and not path.endswith(".py")
        if not is_own(path, content)
    }
    return dict([item for item in digests.items() if not item[0].startswith(".")][:MAX_CONFIGURATIONS])


def find_addresses(mailbox: str, node: str | None) -> dict[str, str]:
    """Return the labels of this process's options whose values are the ``mailbox`` or the ``node``'s name."""
    roles = {os.path.normpath(mailbox): "mailbox", node: "node"}
    texts = {label: os.path.normpath(text) for _, label, text in _list_options(sys.argv[1:])}
    return {label: roles[text] for label, text in itertools.islice(texts.items(), MAX_OPTIONS) if text in roles}


def was_written(label: str, first: float, last: float) -> bool:
    """Return whether a file that this process's option ``label`` names was last changed between these two times."""
    texts = [text for _, other, text in _list_options(sys.argv[1:]) if other == label.lstrip("+")]
    return any(first <= changed_at <= last for text in texts for changed_at in list_change_times(text))


def _parse_arguments(words: Sequence[str]) -> dict[str, list[str]]:
    """Return the values of each command line argument, by name.

    This reads ``--name value``, ``--name=value``, Hydra's ``name=value``, and ``--switch``, whose value is ``"true"``.
    Other words are named ``argument 1`` and so on.
    """
    values: dict[str, list[str]] = {}
    numbers = itertools.count(1)
    flag = ""
    for word in words:
        if match := re.fullmatch(r"[-+]*([a-zA-Z][\w./-]*)=(.*)", word, re.DOTALL):
            values.setdefault(match[1].replace("-", "_"), []).append(match[2])
            flag = ""
        elif re.match(r"--?[a-zA-Z]", word):
            flag = word.lstrip("-").replace("-", "_")
            values.setdefault(flag, [])
        else:
            values.setdefault(flag or f"{POSITIONAL}{next(numbers)}", []).append(word)
    return {name: texts or ["true"] for name, texts in values.items()}


def _list_options(words: Sequence[str]) -> Iterator[tuple[str, str, str]]:
    """Yield each value of a command line. An option that names a configuration file is replaced by its entries.

    Yields:
        The option's name, its label for records and messages (such as ``--lr``), and its value. Further values have
        labels such as ``--lr+``. Unless they are numbers, they have no name: they may be arguments without a flag.
    """
    for name, texts in _parse_arguments(words).items():
        for index, text in enumerate(texts):
            if (configuration := _read_configuration(name, text)) is None:
                label = ("" if name.startswith(POSITIONAL) else "--") + name + "+" * index
                yield name if not index or machine_options.is_number(text) else "", label, text
                continue
            for key, value in machine_options.flatten(configuration):
                for place, part in enumerate(value if isinstance(value, list) and value else [value]):
                    yield key, f"{key}{'+' * place}{IN_FILE}", str(part)


def _read_configuration(name: str, path: str) -> dict[str, object] | None:
    """Return the content of the YAML, TOML or JSON configuration that the option ``name`` points to, or else None.

    Other JSON files than those of ``--config`` and of the first argument may be data or results, and count as a whole.
    """
    suffix = os.path.splitext(path)[1]
    content = None
    with suppress(Exception):  # each parser has its own errors, and the file then counts as a whole
        if machine_options.is_machine_option(name, path) or os.path.getsize(path) > CONFIGURATION_BYTES:
            return None
        if suffix in (".yaml", ".yml"):
            content = importlib.import_module("yaml").safe_load(read_as_loaded(path))
        elif suffix == ".toml":
            content = tomllib.loads((read_as_loaded(path) or b"").decode())
        elif suffix == ".json" and name in (f"{POSITIONAL}1", "config", "cfg", "config_file", "config_path"):
            content = json.loads(read_as_loaded(path) or b"")
    return content if isinstance(content, dict) else None


def list_code(script: str) -> dict[str, str]:
    """Return the paths of the script and of the project's modules that it has imported, by their names in a record.

    Hydra's configuration files count too. The result is empty for a script that belongs to a library.
    """
    if not _is_project_file(script):
        return {}
    roots = (os.path.join(os.path.dirname(os.path.abspath(script)), ""), os.path.join(os.getcwd(), ""))
    paths = {SCRIPT: script}
    for name, module in sorted(sys.modules.copy().items()):
        with suppress(AttributeError):
            path = object.__getattribute__(module, "__file__")  # which doesn't wake a lazy module
            is_in_project = isinstance(path, str) and path.startswith(roots) and _is_project_file(path)
            if is_in_project and not name.startswith("__"):
                paths[f"the module {name}"] = path
    if "hydra" in sys.modules:  # no argument names its files
        configurations = (file for root in roots for file in sorted(Path(root).glob("conf*/**/*.yaml")))
        paths |= {f"{file.parent.name}/{file.name}": str(file) for file in configurations}
    return paths


def name_files(names: Sequence[str]) -> list[str]:
    """Return the ``names`` of differences, with this process's source files as paths, such as ``losses.py``."""
    paths = list_code(sys.argv[0])
    return list(dict.fromkeys(os.path.relpath(paths[name]) if name in paths else name for name in names))


def _is_project_file(path: str) -> bool:
    """Return whether ``path`` is a Python file of the user's own, and not of a library, of Python, or of ours."""
    own_files = [getattr(sys.modules.get(name), "__file__", None) for name in _OWN_PACKAGES]
    libraries = tuple(os.path.join(os.path.dirname(file), "") for file in (os.__file__, *own_files) if file)
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(Path(path).parts)
    return path.endswith(".py") and not is_installed and not path.startswith(libraries)


def digest_command(words: Sequence[str]) -> str:
    """Return one digest of all words of a command line.

    A script, a configuration or a data file counts by its content. The working directory and the local rank don't
    count.
    """
    result = hashlib.sha256()
    for place, word in enumerate(words):
        content = os.fsencode(word.replace(os.getcwd(), "."))
        path = word.rpartition("=")[2]
        if not place:  # each machine has its own environment
            content = os.fsencode(os.path.basename(word))
        if path.endswith(_READ_SUFFIXES) and os.path.isfile(path):
            with suppress(OSError), open(path, "rb") as file:
                content = file.read(FILE_BYTES)
        if not word.startswith(("--local_rank", "--local-rank")):
            result.update(content + b"\0")
    return result.hexdigest()[:16]
