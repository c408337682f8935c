"""Rules that hold for every source file of the repository. Each test lists the places that break its rule."""

import ast
import functools
import gc
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

pytestmark = pytest.mark.essential

ROOT = Path(__file__).resolve().parent.parent
CORE = "core/gradientmail_core"
PLUGINS = ("gradientmail_lightning", "gradientmail_hf", "gradientmail_mlx")
LIBRARY = (CORE, *PLUGINS)
SIMULATOR = "tests/simulator"
"""Its own files follow the rules of the core, unlike the tests in its folder."""


# Dataclasses that aren't frozen, and why.
MUTABLE_DATACLASSES = {
    "SimulatedGossipNode": "a simulated process, which starts, fails and restarts",
    "SimulatedNode": "a simulated process, which starts, fails and restarts",
    "SimulatedProcess": "a simulated process, which starts, fails and restarts",
    "Traffic": "counters of one simulated connection",
    "RoundState": "a node's view of an open round, replaced with each commit",
    "RunView": "a node's view of the run, written only by the engine's thread",
}

# Layers of the core that measure time with the clock they are given.
INJECTED_CLOCK = ("membership", "node", "modes/gossip", "protocol", "algorithms")

FORBIDDEN_IMPORTS = {"pickle", "cPickle", "cloudpickle", "dill", "marshal", "shelve", "joblib"}
FORBIDDEN_CALLS = {"eval", "exec", "__import__", "torch.load", "yaml.load", "numpy.load", "np.load", "os.system"}


@dataclass(frozen=True)
class Source:
    """A tracked Python file. ``path`` is relative to the repository."""

    path: str
    text: str
    tree: ast.Module

    def is_in(self, *folders: str) -> bool:
        return self.path.startswith(tuple(f"{folder}/" for folder in folders))

    @property
    def is_simulator(self) -> bool:
        return self.path.rpartition("/")[0] == SIMULATOR


@functools.cache
def tracked_files() -> tuple[str, ...]:
    """Paths of all files that git tracks, or of all files if this isn't a git repository."""
    listing = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=False)
    names = (
        listing.stdout.split("\0") if listing.returncode == 0 else [str(p.relative_to(ROOT)) for p in ROOT.rglob("*")]
    )
    return tuple(name for name in names if name and (ROOT / name).is_file())


@functools.cache
def sources() -> tuple[Source, ...]:
    paths = [name for name in tracked_files() if name.endswith(".py")]
    texts = [(path, (ROOT / path).read_text(encoding="utf-8")) for path in paths]
    gc.disable()  # the trees have millions of objects and no garbage, and searching them takes longer than parsing
    try:
        return tuple(Source(path, text, ast.parse(text, path)) for path, text in texts)
    finally:
        gc.freeze()
        gc.enable()


def library() -> list[Source]:
    return [source for source in sources() if source.is_in(*LIBRARY) or source.is_simulator]


def core() -> list[Source]:
    return [source for source in sources() if source.is_in(CORE) or source.is_simulator]


def classes(source: Source) -> Iterator[ast.ClassDef]:
    return (node for node in ast.walk(source.tree) if isinstance(node, ast.ClassDef))


def dotted_name(node: ast.expr) -> str:
    """``a.b.c`` for a name, an attribute or a call of one; empty for other expressions."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(value=value, attr=name):
            return f"{dotted_name(value)}.{name}"
        case ast.Call(func=function):
            return dotted_name(function)
        case _:
            return ""


def fail_if_any(violations: list[str], rule: str) -> None:
    assert not violations, "\n  ".join([f"{rule}:", *violations])


def text_lines() -> Iterator[tuple[str, int, str]]:
    """Path, line number and text of every line of every tracked text file."""
    for name in tracked_files():
        try:
            lines = (ROOT / name).read_text(encoding="utf-8").splitlines()
        except UnicodeDecodeError:
            continue
        yield from ((name, number, line) for number, line in enumerate(lines, 1))


def test_dataclasses_are_frozen() -> None:
    violations = [
        f"{source.path}:{definition.lineno} {definition.name}"
        for source in core()
        for definition in classes(source)
        for decorator in definition.decorator_list
        if dotted_name(decorator).rpartition(".")[2] == "dataclass"
        and "frozen=True" not in ast.unparse(decorator)
        and definition.name not in MUTABLE_DATACLASSES
    ]
    fail_if_any(violations, "mutable dataclasses; freeze them, or add them to MUTABLE_DATACLASSES with a reason")


def imports(source: Source) -> Iterator[tuple[int, str]]:
    """Line number and full name of every imported module."""
    for node in ast.walk(source.tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.lineno, node.module


def test_no_input_is_executed() -> None:
    forbidden_imports = [
        f"{source.path}:{line} import {name}"
        for source in library()
        for line, name in imports(source)
        if name.partition(".")[0] in FORBIDDEN_IMPORTS
    ]
    forbidden_calls = [
        f"{source.path}:{node.lineno} {dotted_name(node.func)}"
        for source in library()
        for node in ast.walk(source.tree)
        if isinstance(node, ast.Call) and dotted_name(node.func) in FORBIDDEN_CALLS
    ]
    fail_if_any(forbidden_imports + forbidden_calls, "functions that can execute code from their input")


def test_time_comes_from_the_injected_clock() -> None:
    violations = [
        f"{source.path}:{node.lineno} {dotted_name(node.func)}"
        for source in core()
        if source.is_in(*(f"{CORE}/{layer}" for layer in INJECTED_CLOCK))
        for node in ast.walk(source.tree)
        if isinstance(node, ast.Call)
        and dotted_name(node.func) in {"time.sleep", "asyncio.sleep", "time.time", "time.monotonic"}
    ]
    fail_if_any(violations, "calls that can't run on virtual time; use the injected clock")


def test_no_private_paths() -> None:
    private = re.compile(r"(?<![\w.])/(" + "wo" + "rk|ro" + "ot|ho" + r"me/\w+)/" + r"|\." + r"library\b")
    violations = [f"{name}:{number} {line.strip()[:80]}" for name, number, line in text_lines() if private.search(line)]
    fail_if_any(violations, "paths that exist on one machine only")


def test_exemptions_are_needed() -> None:
    dataclasses = {definition.name for source in core() for definition in classes(source)}
    fail_if_any([name for name in MUTABLE_DATACLASSES if name not in dataclasses], "unused exemptions")
