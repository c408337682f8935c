"""Writes ``reference/api.md`` from the docstrings. It reads the source, because importing the trainers is slow."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import griffe

from docs.docstrings import format_docstring, summarize

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("gradientmail_core", "gradientmail_lightning", "gradientmail_hf", "gradientmail_mlx")
ERRORS = "gradientmail_core.errors"
FOR_PLUGINS = "For plugins:"
"""How the docstring of a member begins that users don't call."""
LINE_LENGTH = 100


@dataclass(frozen=True, slots=True)
class Entry:
    """A class or function on the page.

    Args:
        members: The methods and properties to show. None shows all that are for users.
        shows_call: False if users never call it by this name. The page then names neither its module nor its arguments.
    """

    path: str
    members: Sequence[str] | None = ()
    shows_call: bool = True


SECTIONS: Mapping[str, Sequence[Entry]] = {
    "Lightning": [
        Entry("gradientmail_lightning.GradientMailStrategy"),
        Entry("gradientmail_lightning.strategy.GradientMailMixin", shows_call=False),
    ],
    "Hugging Face": [Entry("gradientmail_hf.GradientMailCallback", members=["attach"])],
    "MLX": [Entry("gradientmail_mlx.train"), Entry("gradientmail_mlx.GradientMailCallback")],
    "Arguments of all three": [
        Entry("gradientmail_core.plugin.TrainerOptions", shows_call=False),
        Entry("gradientmail_core.Hosts"),
    ],
    "Your own loop": [
        Entry("gradientmail_core.Session", members=None),
        Entry("gradientmail_core.session.loop.split_data.SplitData", members=None, shows_call=False),
        Entry("gradientmail_core.is_first"),
        Entry("gradientmail_core.load_latest"),
        Entry("gradientmail_core.announce_preemption"),
    ],
    "Settings": [
        Entry("gradientmail_core.DiLoCo", ["standard", "streaming", "decoupled", "eager", "sparse", "local_sgd"]),
        Entry("gradientmail_core.Isotropic"),
        Entry("gradientmail_core.FactoredGossip", ["global_m1", "global_m1_local_m2", "local_m1_local_m2", "noloco"]),
    ],
    "Mailboxes": [Entry("gradientmail_core.open_mailbox")],
}


def render_api() -> str:
    """Return the page's sections as Markdown."""
    loader = griffe.GriffeLoader(search_paths=[ROOT / "core", ROOT], allow_inspection=False)
    for package in PACKAGES:
        loader.load(package)

    links = [f"[{title}](#{title.lower().replace(' ', '-')})" for title in (*SECTIONS, "Exceptions")]
    parts = [" · ".join(links)]
    for title, entries in SECTIONS.items():
        parts.append(f"## {title}")
        for entry in entries:
            parts.extend(_describe(entry, loader.modules_collection[entry.path]))
    return "\n\n".join([*parts, "## Exceptions", _list_exceptions(loader.modules_collection[ERRORS])])


def _describe(entry: Entry, definition: griffe.Class | griffe.Function) -> Iterator[str]:
    """Yield the paragraphs of an entry and its members."""
    yield f"### `{definition.name}`"
    if entry.shows_call:
        yield _format_call(entry.path, definition)
    yield format_docstring(_get_docstring(definition))

    for name in _list_user_members(definition) if entry.members is None else entry.members:
        member = definition[name]
        yield f"#### `{definition.name}.{name}`"
        if member.is_function:
            yield _format_call(name, member)
        yield format_docstring(_get_docstring(member))


def _list_user_members(definition: griffe.Object) -> list[str]:
    docstrings = {name: _get_docstring(member) for name, member in definition.members.items() if name[0] != "_"}
    return [name for name, docstring in docstrings.items() if docstring and not docstring.startswith(FOR_PLUGINS)]


def _get_docstring(definition: griffe.Object | griffe.Alias) -> str:
    return definition.docstring.value if definition.docstring else ""


def _format_call(name: str, definition: griffe.Class | griffe.Function) -> str:
    """Return a code block with the arguments and their defaults. Annotations would name internal types."""
    words: list[str] = []
    for parameter in definition.parameters:
        if parameter.name in ("self", "cls") or parameter.name.startswith("_"):
            continue
        if parameter.kind is griffe.ParameterKind.keyword_only and not any(word[0] == "*" for word in words):
            words.append("*")
        words.append(_format_parameter(parameter, definition.modules_collection))

    call = f"{name}({', '.join(words)})"
    if len(call) > LINE_LENGTH:
        lines = ["   "]
        for word in words:
            if len(f"{lines[-1]} {word},") > LINE_LENGTH:
                lines.append("   ")
            lines[-1] += f" {word},"
        call = "\n".join([f"{name}(", *lines, ")"])
    return f"```text\n{call}\n```"  # a block of Python would be run by the tests, and reformatted by ruff


def _format_parameter(parameter: griffe.Parameter, modules: griffe.ModulesCollection) -> str:
    if parameter.kind is griffe.ParameterKind.var_positional:
        return f"*{parameter.name}"
    if parameter.kind is griffe.ParameterKind.var_keyword:
        return f"**{parameter.name}"
    default = parameter.default
    if isinstance(default, griffe.ExprName) and default.canonical_path.startswith(PACKAGES):
        constant = modules[default.canonical_path]
        default = constant.value if constant.is_attribute else default
    return parameter.name if default is None else f"{parameter.name}={default}"


def _list_exceptions(errors: griffe.Module) -> str:
    classes = [error for error in errors.classes.values() if not error.is_alias]
    rows = [f"| `{error.name}` | {summarize(_get_docstring(error))} |" for error in classes]
    introduction = f"Import them from `{ERRORS}`. Each message says what to do."
    return "\n".join([introduction, "", "| exception | meaning |", "|---|---|", *rows])
