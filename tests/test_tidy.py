"""Rules that hold for every source file of the repository. Each test lists the places that break its rule."""

import ast
import functools
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
CORE = "core/gradientmail_core"
PLUGINS = ("gradientmail_lightning", "gradientmail_hf", "gradientmail_mlx")
LIBRARY = (CORE, *PLUGINS)

MAX_ANY_PER_THOUSAND_LINES = 1.0

# Dataclasses that aren't frozen, and why.
MUTABLE_DATACLASSES = {
    "SimulatedGossipNode": "a simulated process, which starts, fails and restarts",
    "SimulatedNode": "a simulated process, which starts, fails and restarts",
    "Traffic": "counters of one simulated connection",
    "RoundState": "a node's view of an open round, replaced with each commit",
    "RunView": "a node's view of the run, written only by the engine's thread",
}

# Modules without a test file of their own, and where they are tested.
TESTED_ELSEWHERE = {
    f"{CORE}/session/state.py": "every test of a session uses it",
    f"{CORE}/session/progress_bar_metrics.py": "tests/core/session/test_session.py reads the metrics of real runs",
    f"{CORE}/algorithms/stored_precision.py": "tests/core/algorithms/test_diloco.py",
    f"{CORE}/adapters/mlx_selftest_models.py": "tests/core/cli/test_selftest_checks.py runs the checks with it",
    f"{CORE}/adapters/torch_deepspeed.py": "tests/zero trains with the real DeepSpeed",
    f"{CORE}/adapters/torch_selftest_models.py": "tests/core/cli/test_selftest_checks.py runs the checks with it",
    f"{CORE}/adapters/selftest_models.py": "protocols; tests/core/cli/test_selftest_checks.py uses them",
    "gradientmail_mlx/late_join.py": "tests/test_plugin_behavior.py lets a node join late",
    "gradientmail_lightning/deepspeed_steps.py": "tests/zero trains with the real DeepSpeed",
    f"{CORE}/diloco/collector.py": "tests/core/diloco/test_aggregator.py aggregates rounds with it",
    f"{CORE}/diloco/counters.py": "tests/core/diloco/test_learner.py",
    f"{CORE}/diloco/estimates.py": "tests/core/diloco/test_collected_snapshots.py",
    f"{CORE}/diloco/straggler_grace.py": "tests/core/diloco/test_collected_snapshots.py",
    f"{CORE}/algorithms/max_cost.py": "tests/core/diloco/test_merge_cost.py",
    f"{CORE}/algorithms/setting_conflicts.py": "tests/scenarios/test_run_settings.py",
    f"{CORE}/algorithms/fragment_count.py": "tests/core/algorithms/test_diloco.py",
    f"{CORE}/diloco/finishing_together.py": "tests/core/diloco/test_node.py",
    f"{CORE}/engine/diverged_nodes.py": "tests/core/session/test_session.py",
    f"{CORE}/engine/min_nodes.py": "tests/core/engine/test_presence.py",
    f"{CORE}/engine/run_creation.py": "tests/core/engine/test_run_lookup.py",
    f"{CORE}/engine/run_opening.py": "tests/core/engine/test_run_lookup.py",
    f"{CORE}/session/evaluation_weights.py": "tests/core/session/test_session.py",
    f"{CORE}/session/program_end.py": "tests/core/session/test_session.py",
    f"{CORE}/tensors/batchnorm_buffers.py": "tests/scenarios/test_run_settings.py",
    f"{CORE}/diloco/messages.py": "declarations only",
    f"{CORE}/diloco/merge_weights.py": "tests/core/diloco/test_collected_snapshots.py",
    f"{CORE}/sim/computing.py": "tests/core/sim/test_job_timing.py",
    f"{CORE}/errors.py": "declarations only; the tests of each module check the errors that it raises",
    f"{CORE}/mailbox/base.py": "a protocol; tests/core/mailbox/test_contract.py checks every mailbox",
    f"{CORE}/mailbox/store_info.py": "a protocol; the tests of bucket_info.py and directory.py check mailboxes",
    f"{CORE}/session/end_summary.py": "tests/core/session/test_session.py reads the summaries of real runs",
    f"{CORE}/session/wiring.py": "every test of a session or a syncer uses it",
    f"{CORE}/tensors/codec_base.py": "a protocol; tests/core/tensors/test_codecs.py checks every codec",
    f"{CORE}/tensors/model.py": "a protocol; tests/core/adapters checks every adapter",
}

# Layers of the core that measure time with the clock they are given.
INJECTED_CLOCK = ("engine", "diloco", "gossip", "protocol", "algorithms")

FORBIDDEN_IMPORTS = {"pickle", "cPickle", "cloudpickle", "dill", "marshal", "shelve", "joblib"}
FORBIDDEN_CALLS = {"eval", "exec", "__import__", "torch.load", "yaml.load", "numpy.load", "np.load", "os.system"}

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Source:
    """A tracked Python file. ``path`` is relative to the repository."""

    path: str
    text: str
    tree: ast.Module

    def is_in(self, *folders: str) -> bool:
        return self.path.startswith(tuple(f"{folder}/" for folder in folders))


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
    return tuple(Source(path, text, ast.parse(text, path)) for path, text in texts)


def library() -> list[Source]:
    return [source for source in sources() if source.is_in(*LIBRARY)]


def core() -> list[Source]:
    return [source for source in sources() if source.is_in(CORE)]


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


def test_modules_have_docstrings() -> None:
    # Tutorials start with a text instead.
    violations = [
        source.path
        for source in sources()
        if source.text.strip()
        and not source.is_in("tests")
        and not source.text.startswith("# %% [markdown]")
        and ast.get_docstring(source.tree) is None
    ]
    fail_if_any(violations, "modules without a docstring")


def test_public_functions_and_classes_have_docstrings() -> None:
    # Methods and properties need none if their name says it all.
    violations = [
        f"{source.path}:{node.lineno} {node.name}"
        for source in library()
        for node in source.tree.body
        if isinstance(node, Function | ast.ClassDef)
        and not node.name.startswith("_")
        and ast.get_docstring(node) is None
        and not any(dotted_name(decorator).endswith("overload") for decorator in node.decorator_list)
    ]
    fail_if_any(violations, "public functions and classes without a docstring")


def test_any_is_rare() -> None:
    uses = [
        f"{source.path}:{node.lineno}"
        for source in library()
        for node in ast.walk(source.tree)
        if isinstance(node, ast.Name) and node.id == "Any"
    ]
    thousands = sum(len(source.text.splitlines()) for source in library()) / 1000
    assert len(uses) <= MAX_ANY_PER_THOUSAND_LINES * max(thousands, 1), uses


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


def test_names_are_specific() -> None:
    vague = re.compile("(?i)manager|helper|utils?$|utils?_")
    names = [
        f"{source.path}:{node.lineno} {node.name}"
        for source in sources()
        for node in ast.walk(source.tree)
        if isinstance(node, Function | ast.ClassDef) and vague.search(node.name)
    ]
    files = [source.path for source in sources() if vague.search(Path(source.path).stem)]
    fail_if_any(names + files, "names that don't say what a thing is")


def test_no_unfinished_work() -> None:
    # The words are written in two parts so that this file doesn't break its own rule.
    marks = re.compile(r"\b(" + "TO" + "DO|FIX" + "ME|X" + "XX)" + r"\b")
    fail_if_any([f"{name}:{number}" for name, number, line in text_lines() if marks.search(line)], "unfinished work")


def test_no_private_paths() -> None:
    private = re.compile(r"(?<![\w.])/(" + "wo" + "rk|ro" + "ot|ho" + r"me/\w+)/" + r"|\." + r"library\b")
    violations = [f"{name}:{number} {line.strip()[:80]}" for name, number, line in text_lines() if private.search(line)]
    fail_if_any(violations, "paths that exist on one machine only")


def matching_test(path: str) -> str:
    """The test file that belongs to a module of the library."""
    folders = path.replace(CORE, "core", 1) if path.startswith(CORE) else path.replace("gradientmail_", "", 1)
    module = Path(folders)
    return str(Path("tests") / module.parent / f"test_{module.stem}.py")


@pytest.mark.parametrize("package", LIBRARY)
def test_every_module_has_a_test_file(package: str) -> None:
    untested = [
        f"{source.path}: there is no {matching_test(source.path)}"
        for source in library()
        if source.is_in(package)
        and any(isinstance(node, Function | ast.ClassDef) for node in source.tree.body)
        and source.path not in TESTED_ELSEWHERE
        and matching_test(source.path) not in tracked_files()
    ]
    fail_if_any(untested, "modules without a test file")


def test_exemptions_are_needed() -> None:
    dataclasses = {definition.name for source in core() for definition in classes(source)}
    stale = [path for path in TESTED_ELSEWHERE if not (ROOT / path).exists() or matching_test(path) in tracked_files()]
    fail_if_any(stale + [name for name in MUTABLE_DATACLASSES if name not in dataclasses], "unused exemptions")
